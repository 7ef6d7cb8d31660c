//! An in-memory stream between a session and the fake Envoy. It panics on any update that would
//! drop a request, and rejects resources whose content is `bad`.

use std::collections::VecDeque;

use higuma_model::message;
use higuma_testkit::{AdsClient, XdsType};

use super::*;

#[derive(Debug, Default)]
pub(super) struct Client {
    envoy: AdsClient,
    to_server: VecDeque<DeltaDiscoveryRequest>,
    to_client: VecDeque<DeltaDiscoveryResponse>,
}

impl Client {
    /// Opens a stream, dropping the messages in flight.
    pub(super) fn connect(&mut self) {
        self.to_server = self.envoy.connect().into();
        self.to_client.clear();
    }

    pub(super) fn enqueue(&mut self, responses: Vec<DeltaDiscoveryResponse>) {
        self.to_client.extend(responses);
    }

    /// Delivers one message, preferring the direction `to_server`. Returns false if both queues are
    /// empty.
    pub(super) fn step(&mut self, session: &mut Session, to_server: bool) -> bool {
        if (to_server || self.to_client.is_empty())
            && let Some(request) = self.to_server.pop_front()
        {
            let responses = session.on_request(&request).expect("valid request");
            self.enqueue(responses);
            return true;
        }
        match self.to_client.pop_front() {
            Some(response) => {
                self.receive(&response);
                true
            }
            None => false,
        }
    }

    pub(super) fn run_until_idle(&mut self, session: &mut Session) {
        // Every step makes progress, so reaching the bound indicates a loop.
        for _ in 0..10_000 {
            if !self.step(session, true) {
                return;
            }
        }
        panic!("failed to converge: {self:#?}");
    }

    fn receive(&mut self, response: &DeltaDiscoveryResponse) {
        let bad = response.resources.iter().filter(|resource| {
            resource.resource.as_ref().unwrap().value.windows(3).any(|bytes| bytes == b"bad")
        });
        let requests = match &*bad.map(|resource| &*resource.name).collect::<Vec<_>>() {
            [] => self.envoy.accept(response),
            names => self.envoy.reject(response, names.join(", ")),
        };
        for mut request in requests.unwrap() {
            // One request per name allows more interleavings.
            while request.resource_names_subscribe.len() > 1 {
                let kind = ResourceType::from_url(&request.type_url).unwrap();
                let name = request.resource_names_subscribe.remove(0);
                self.to_server.push_back(subscribe(kind, &[&name]));
            }
            self.to_server.push_back(request);
        }
    }

    pub(super) fn assert_has_config(&self, config: &Config) {
        // Envoy does not subscribe to host names.
        for kind in ResourceType::ALL.into_iter().filter(|kind| *kind != ResourceType::Hostname) {
            let actual = self.envoy.resources(XdsType::from_url(&kind.url()).unwrap());
            let actual = actual.iter().map(|(name, applied)| (&**name, &*applied.version));
            let expected = config.resources(kind).iter().map(|(name, e)| (&**name, e.version()));
            assert_eq!(Vec::from_iter(actual), Vec::from_iter(expected), "{kind:?}");
        }
        assert!(self.envoy.warming().is_empty(), "still warming: {:?}", self.envoy.warming());
    }
}

/// The property tests rely on the fake Envoy to detect these errors.
#[test]
fn fake_envoy_detects_unsafe_updates() {
    let config = config("a", "l>a m>/r", "r>a");
    let upsert = |kind: ResourceType, name: &str| {
        message!(DeltaDiscoveryResponse {
            type_url: kind.url(),
            resources: vec![resource(name, &config.resources(kind)[name])],
        })
    };
    let [cluster, endpoints, tcp, http, route] =
        &[(Cds, "a"), (Eds, "a"), (Lds, "l"), (Lds, "m"), (Rds, "r")].map(|(k, n)| upsert(k, n));
    let (type_url, removed_resources) = (Cds.url(), vec!["a".to_owned()]);
    let removal = message!(DeltaDiscoveryResponse { type_url, removed_resources });
    for (responses, expected) in [
        (vec![tcp], "Listener l refers to missing cluster a"),
        (vec![cluster, http, route], "Route r refers to cluster a, which is not warm"),
        (vec![cluster, endpoints, http, route, &removal], "a was removed while in use"),
    ] {
        let mut envoy = AdsClient::default();
        let error = responses.into_iter().find_map(|response| envoy.accept(response).err());
        assert_eq!(error.expect(expected).to_string(), expected);
    }
    let mut envoy = AdsClient::default();
    assert_eq!([(); 2].map(|()| envoy.reject(tcp, String::new()).is_ok()), [true, false]);
}
