//! Tracks which resources Envoy has acknowledged, by observing both directions of its stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use higuma_dns::NameTable;
use higuma_model::hostname::TYPE_URL as HOSTNAME;
use higuma_model::vip::MAX_VIPS;
use prost::{DecodeError, Message as _};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::wire::{self, LISTENER, Request, Resource, Response};
use crate::expiry::{self, Expiry, Kind};

const SECRET: &str = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret";
/// A service takes a few KiB. A larger configuration is relayed but not cached.
const MAX_BYTES: usize = 32 << 20;

/// Encoded `Resource` messages by type URL and name. Includes private keys.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Resources(BTreeMap<String, BTreeMap<String, Arc<[u8]>>>);

impl Resources {
    /// Returns the earliest expiry in each workload certificate chain.
    pub(crate) fn certificates(&self) -> Vec<Expiry> {
        let secrets = self.0.get(SECRET).into_iter().flatten();
        let expiries = secrets.filter_map(|(name, resource)| {
            let chain = wire::certificate_chain(resource)?;
            let validity =
                expiry::certificate_validities(&chain).min_by_key(|validity| validity.end)?;
            Some(Expiry { kind: Kind::WorkloadCertificate, name: name.clone(), validity })
        });
        expiries.collect()
    }

    /// Returns the response to a request, if it needs one. `first` marks the first request of its
    /// type.
    pub(super) fn respond(&self, request: Request, first: bool) -> Option<Response> {
        let Request { type_url, subscribe: mut names, .. } = request;
        if names.is_empty() && !first {
            return None;
        }
        let empty = BTreeMap::new();
        let stored = self.0.get(&type_url).unwrap_or(&empty);
        if names.is_empty() || names.iter().any(|name| name == "*") {
            names = stored.keys().cloned().collect();
        }
        let mut response = Response { type_url, ..Response::default() };
        for name in names {
            match stored.get(&name) {
                Some(resource) => response.resources.push(Bytes::from_owner(resource.clone())),
                None => response.removed.push(name),
            }
        }
        Some(response)
    }
}

/// One resource type on the current stream.
#[derive(Default)]
struct Subscription {
    /// `None` for a wildcard subscription.
    names: Option<BTreeSet<String>>,
    /// Unacknowledged responses by nonce, with their size in bytes.
    pending: BTreeMap<String, (Response, usize)>,
}

#[derive(Default)]
pub(crate) struct AckTracker {
    /// Without a cache, only secrets are tracked, for their expiry.
    caching: bool,
    resources: Resources,
    subscriptions: BTreeMap<String, Subscription>,
    /// Set if the agent subscribes to host names.
    names: Option<watch::Sender<Arc<NameTable>>>,
    /// Increases whenever [`Self::snapshot`] may have changed.
    pub(crate) revision: u64,
}

impl AckTracker {
    pub(crate) fn new(caching: bool) -> Self {
        Self { caching, ..Self::default() }
    }

    /// Returns the configuration to cache, or `None` if it is too large or Envoy has accepted no
    /// listeners yet.
    pub(crate) fn snapshot(&self) -> Option<Resources> {
        self.resources.0.contains_key(LISTENER).then(|| self.resources.clone())
    }

    /// Starts tracking host names. Those of an earlier run are served until the zone responds.
    pub(crate) fn track_names(&mut self, cached: Option<&Resources>) {
        self.names = Some(watch::Sender::new(Arc::new(NameTable::unloaded())));
        if let Some(names) = cached.and_then(|cached| cached.0.get(HOSTNAME)) {
            self.resources.0.insert(HOSTNAME.to_owned(), names.clone());
            self.publish_names();
        }
    }

    pub(crate) fn names(&self) -> watch::Receiver<Arc<NameTable>> {
        self.names.clone().unwrap_or_default().subscribe()
    }

    /// Returns the agent's own request for host names on a new stream, if it needs them.
    pub(super) fn request_names(&self) -> Option<Bytes> {
        let stored = self.resources.0.get(HOSTNAME).into_iter().flatten();
        let stored = stored.filter_map(|(_, resource)| Resource::decode(&**resource).ok());
        let initial_versions = stored.map(|Resource { name, version }| (name, version)).collect();
        let request =
            Request { type_url: HOSTNAME.to_owned(), initial_versions, ..Request::default() };
        self.names.is_some().then(|| request.encode_to_vec().into())
    }

    /// Stores the host names in a response, and returns the ACK.
    pub(super) fn accept_names(&mut self, response: Response) -> Result<Bytes, DecodeError> {
        let stored = self.resources.0.entry(HOSTNAME.to_owned()).or_default();
        response.removed.iter().for_each(|name| drop(stored.remove(name)));
        for resource in response.resources.iter().take(MAX_VIPS.saturating_sub(stored.len())) {
            stored.insert(Resource::decode(&**resource)?.name, Arc::from(&**resource));
        }
        self.revision += 1;
        self.publish_names();
        let Response { type_url, nonce, .. } = response;
        Ok(Request { type_url, nonce, ..Request::default() }.encode_to_vec().into())
    }

    fn publish_names(&self) {
        let stored = self.resources.0.get(HOSTNAME).into_iter().flatten();
        let names = stored.filter_map(|(name, resource)| Some((&**name, wire::address(resource)?)));
        if let Some(sender) = &self.names {
            sender.send_replace(Arc::new(NameTable::from_addresses(names)));
        }
    }

    pub(super) fn start_stream(&mut self) {
        self.subscriptions.clear();
    }

    pub(super) fn on_response(&mut self, message: &Bytes) -> Result<(), DecodeError> {
        let response = Response::decode(message.clone())?;
        let Some(subscription) = self.subscriptions.get_mut(&response.type_url) else {
            return Ok(());
        };
        subscription.pending.insert(response.nonce.clone(), (response, message.len()));
        let pending = self.subscriptions.values().flat_map(|sub| sub.pending.values());
        let stored = self.resources.0.values().flatten().map(|(_, resource)| resource.len());
        if pending.map(|(_, size)| *size).chain(stored).sum::<usize>() > MAX_BYTES {
            tracing::warn!("the configuration exceeds {MAX_BYTES} bytes and is no longer cached");
            if !std::mem::take(&mut self.caching) {
                self.resources.0.remove(SECRET);
                self.subscriptions.clear();
            }
            self.resources.0.retain(|type_url, _| type_url == SECRET || type_url == HOSTNAME);
            self.subscriptions.retain(|type_url, _| type_url == SECRET);
            self.revision += 1;
        }
        Ok(())
    }

    /// Observes a request, and may amend it. Returns the certificates if they may have changed.
    pub(super) fn on_request(
        &mut self,
        message: &mut Bytes,
    ) -> Result<Option<Vec<Expiry>>, DecodeError> {
        let request = Request::decode(message.clone())?;
        let is_secret = request.type_url == SECRET;
        if !self.caching && !is_secret {
            return Ok(None);
        }
        if !self.subscriptions.contains_key(&request.type_url) {
            self.resume(&request, message);
        }
        let Subscription { names, pending } =
            self.subscriptions.entry(request.type_url.clone()).or_default();
        if !request.subscribe.is_empty() {
            names.get_or_insert_default().extend(request.subscribe);
        }
        for name in &request.unsubscribe {
            names.get_or_insert_default().remove(name);
            if let Some(stored) = self.resources.0.get_mut(&request.type_url) {
                stored.remove(name);
            }
        }
        if let Some((response, _)) = pending.remove(&request.nonce)
            && request.error.is_none()
        {
            let stored = self.resources.0.entry(request.type_url).or_default();
            for resource in response.resources {
                let Resource { name, .. } = Resource::decode(&*resource)?;
                if names.as_ref().is_none_or(|names| names.contains(&name) || names.contains("*")) {
                    // Copied, so that one resource does not keep a whole response in memory.
                    stored.insert(name, Arc::from(&*resource));
                }
            }
            for name in &response.removed {
                stored.remove(name);
            }
        }
        self.revision += 1;
        Ok(is_secret.then(|| self.resources.certificates()))
    }

    /// Catches up with acknowledgements that were lost with the previous stream. Versions that
    /// Envoy has and the agent lacks are masked in the request, so that the zone sends them again.
    fn resume(&mut self, request: &Request, message: &mut Bytes) {
        let mut empty = BTreeMap::new();
        let stored = self.resources.0.get_mut(&request.type_url).unwrap_or(&mut empty);
        stored.retain(|name, _| request.initial_versions.contains_key(name));
        let mut mask = Request::default();
        for (name, version) in &request.initial_versions {
            let known = stored.get(name).and_then(|resource| Resource::decode(&**resource).ok());
            if known.is_none_or(|known| known.version != *version) {
                mask.initial_versions.insert(name.clone(), "unknown".to_owned());
            }
        }
        // Concatenated protobuf messages are merged, and the last value of a map key wins.
        *message = [&message[..], &mask.encode_to_vec()].concat().into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Resources {
        /// Creates one SDS secret with this certificate chain.
        pub(crate) fn with_certificate(pem: &str) -> Self {
            let resource =
                [2, 1, 2, 2, 2].into_iter().fold(pem.as_bytes().to_vec(), |inner, tag| {
                    let mut outer = Vec::new();
                    prost::encoding::bytes::encode(tag, &inner, &mut outer);
                    outer
                });
            Self([(SECRET.into(), [("identity".into(), resource.into())].into())].into())
        }
    }

    const TYPE: &str = "example.com/UnknownToTheAgent";

    fn request(accepted: &mut AckTracker, edit: impl FnOnce(&mut Request)) -> Request {
        let mut request = Request { type_url: TYPE.to_owned(), ..Request::default() };
        edit(&mut request);
        let mut message = request.encode_to_vec().into();
        accepted.on_request(&mut message).unwrap();
        Request::decode(message).unwrap()
    }

    /// Sends `version` of each name, with the version as the nonce.
    fn send(accepted: &mut AckTracker, version: &str, names: &[&str]) {
        let resource = |name: &&str| Resource { version: version.into(), name: (*name).into() };
        let resources = names.iter().map(|name| resource(name).encode_to_vec().into()).collect();
        let response =
            Response { resources, type_url: TYPE.into(), nonce: version.into(), removed: vec![] };
        accepted.on_response(&response.encode_to_vec().into()).unwrap();
    }

    fn replayed(accepted: &AckTracker) -> String {
        let all = Request { type_url: TYPE.to_owned(), ..Request::default() };
        let resources = accepted.resources.respond(all, true).unwrap().resources.into_iter();
        resources
            .map(|resource| Resource::decode(resource).unwrap())
            .map(|resource| resource.name + &resource.version)
            .collect()
    }

    #[test]
    fn keeps_only_acked_and_subscribed_resources() {
        let accepted = &mut AckTracker::new(true);
        request(accepted, |request| request.subscribe = vec!["a".into(), "b".into()]);
        send(accepted, "1", &["a", "b"]);
        assert_eq!(replayed(accepted), "");
        request(accepted, |ack| ack.nonce = "1".into());
        send(accepted, "2", &["a"]);
        request(accepted, |nack| (nack.nonce, nack.error) = ("2".into(), Some(Bytes::new())));
        assert_eq!(replayed(accepted), "a1b1");
        request(accepted, |request| request.unsubscribe = vec!["b".into()]);
        send(accepted, "3", &["a", "b"]);
        request(accepted, |ack| ack.nonce = "3".into());
        assert_eq!(replayed(accepted), "a3");
    }

    #[test]
    fn requests_resource_again_after_lost_ack() {
        let accepted = &mut AckTracker::new(true);
        request(accepted, |_| {});
        send(accepted, "1", &["a", "b", "removed"]);
        request(accepted, |ack| ack.nonce = "1".into());
        send(accepted, "2", &["b"]);
        accepted.start_stream();
        let versions = |b: &str| BTreeMap::from([("a".into(), "1".into()), ("b".into(), b.into())]);
        let forwarded = request(accepted, |request| request.initial_versions = versions("2"));
        assert_eq!(forwarded.initial_versions, versions("unknown"));
        assert_eq!(replayed(accepted), "a1b1");
    }

    #[test]
    fn drops_oversized_configuration() {
        let accepted = &mut AckTracker::new(true);
        request(accepted, |_| {});
        send(accepted, "1", &[&"a".repeat(MAX_BYTES)]);
        request(accepted, |ack| ack.nonce = "1".into());
        assert!(replayed(accepted).is_empty());
    }
}
