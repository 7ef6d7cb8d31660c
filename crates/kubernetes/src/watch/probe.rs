//! Finds out when the watches of pods and Services are current.
//!
//! A silent watch may be idle, or the API server may be minutes behind etcd, and most clusters offer no way to ask. So
//! the control plane annotates its own pod and Service, and waits until those changes arrive after all earlier ones.

use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{REQUEST_TIMEOUT, Watcher, backoff};
use crate::CONTROL_PLANE_SERVICE;
use crate::api::Type;
use crate::collection::{Collection, RequestError};

const PROBE_ANNOTATION: &str = "higuma.io/watch-probe";

/// A kind of which the control plane has an object of its own.
#[derive(Clone, Copy)]
pub(super) enum Probed {
    Pod,
    Service,
}

impl Probed {
    fn kind(self) -> &'static str {
        match self {
            Self::Pod => "Pod",
            Self::Service => "Service",
        }
    }
}

/// Kubernetes 1.35 guarantees that resource versions are increasing integers, as they have always been with etcd.
pub(super) fn has_reached(position: &str, wanted: &str) -> bool {
    match (position.parse::<u128>(), wanted.parse::<u128>()) {
        (Ok(position), Ok(wanted)) => position >= wanted,
        _ => true,
    }
}

impl Watcher {
    /// Waits until all earlier changes of pods and Services have arrived.
    ///
    /// Returns early if the API server is unavailable, because a zone does not depend on it, or if it refuses the probe,
    /// which [`problem`](Self::problem) then reports. Only one call may be in progress.
    pub async fn catch_up(&self) {
        self.lags().catching_up_since = Some(Instant::now());
        self.lags().probe_refusal = None;

        let both = async {
            tokio::join!(self.catch_up_with(Probed::Pod), self.catch_up_with(Probed::Service));
        };
        tokio::select! {
            () = self.wait_for_outage() => {}
            () = both => {}
        }
        self.lags().catching_up_since = None;
    }

    /// Asks `/livez`, which is exempt from the API server's flow control, so that being throttled does not count.
    async fn wait_for_outage(&self) {
        let mut delays = backoff();
        loop {
            sleep(delays.next_delay()).await;
            let request = http::Request::get("/livez").body(Vec::new());
            let request = request.expect("invariant: the path is valid");
            match timeout(REQUEST_TIMEOUT, self.client.request_text(request)).await {
                Ok(Ok(_)) => {}
                Ok(Err(kube::Error::Api(status))) if status.code < 500 => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }

    async fn catch_up_with(&self, probed: Probed) {
        let mut delays = backoff();
        let wanted = loop {
            match self.probe(probed).await {
                Ok(Some(version)) => break version,
                Ok(None) => return,
                Err(error) => tracing::debug!(kind = probed.kind(), %error, "probe failed"),
            }
            sleep(delays.next_delay()).await;
        };

        let mut positions = self.positions.subscribe();
        let reached = positions.wait_for(|positions| {
            positions.get(probed.kind()).is_some_and(|position| has_reached(position, &wanted))
        });
        // It cannot fail, because `self` has the sender.
        drop(reached.await);
    }

    /// Changes the control plane's own object, and returns the resource version of that change. Returns `None` if it has
    /// no such object, or may not change it.
    pub(super) async fn probe(&self, probed: Probed) -> Result<Option<String>, RequestError> {
        let Some(pod_name) = &self.placement.pod_name else { return Ok(None) };
        let name = match probed {
            Probed::Pod => pod_name,
            Probed::Service => CONTROL_PLANE_SERVICE,
        };

        // Through the status, the permission allows no change of the spec.
        let nonce = format!("{:016x}", getrandom::u64().unwrap_or_default());
        let patch = json!({"metadata": {"annotations": {PROBE_ANNOTATION: nonce}}});
        let own =
            Collection::new(&self.client, Type::core(probed.kind()), &self.placement.namespace);
        match own.patch_status(name, patch).await {
            Ok(object) => Ok(object.metadata.resource_version),
            Err(error @ RequestError::Status { code: 400 | 403 | 404 | 422, .. }) => {
                self.lags().probe_refusal = Some(error.to_string());
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
