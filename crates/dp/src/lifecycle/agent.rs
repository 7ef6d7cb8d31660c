//! The agent's communication with the zone on Envoy's behalf.

use std::sync::{Arc, Mutex, OnceLock};

use higuma_dns::NameTable;
use higuma_model::Kind;
use higuma_serve::{Metrics, Readiness};
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::bootstrap::{self, Progress, Rejection, Request};
use crate::ports::Ports;
use crate::redirect::Inbounds;
use crate::relay::{AckTracker, Relay, Resources, Sockets};
use crate::scrape::IssuedConfigs;
use crate::settings::Settings;
use crate::state::{Cache, StateDir};
use crate::status::{Link, Status};
use crate::upstream_limit::{SharedProxy, UpstreamLimiter};
use crate::{AdminAddress, ControlPlane, ProxyArgs, ProxyDocument, Sidecar, expiry, lock, reload};

pub(super) struct Agent {
    pub(super) admin: AdminAddress,
    pub(super) status: Status,
    pub(super) scrapes: Arc<IssuedConfigs>,
    /// Set for an ingress or an egress.
    pub(super) upstreams: Option<UpstreamLimiter>,
    /// Set for a transparent proxy outside a pod.
    pub(super) inbounds: Option<Inbounds>,
    control_plane: ControlPlane,
    sockets: Sockets,
    state: Option<StateDir>,
    /// See [`Cache::inputs`].
    inputs: String,
    /// The cache from a previous run, held until Envoy starts.
    cache: Mutex<Option<Cache>>,
    /// The bootstrap that Envoy was started with, as JSON.
    bootstrap: OnceLock<String>,
    accepted: Mutex<AckTracker>,
}

impl Agent {
    /// Binds the ADS socket and loads the state directory.
    pub(super) fn new(
        args: &ProxyArgs,
        settings: &Settings,
        document: &ProxyDocument,
        sidecar: &Sidecar,
    ) -> anyhow::Result<Self> {
        let control_plane = settings.control_plane.clone();
        let sockets = Sockets::bind(args.work_dir.as_deref())?;
        let state = args.state_dir.as_deref().map(StateDir::open).transpose()?;
        let mut inputs =
            serde_json::json!([document.value, args.cp, sidecar.outbounds.is_some()]).to_string();
        // Leaving out the default keeps the caches of earlier releases usable.
        if args.capabilities != crate::host::DEFAULT_CAPABILITIES {
            inputs.push_str(&args.capabilities.to_string());
        }
        let cache =
            state.as_ref().and_then(|state| state.load(&inputs, &control_plane, expiry::now()));
        let mut accepted = AckTracker::new(state.is_some());
        if sidecar.dns_port.is_some() {
            accepted.track_names(cache.as_ref().map(|cache| &cache.resources));
        }
        let shared = match document.kind {
            Kind::ZoneIngress => Some(SharedProxy::Ingress),
            Kind::ZoneEgress => Some(SharedProxy::Egress),
            _ => None,
        };
        let shares_host = sidecar.dns_port.is_some() && !sidecar.kubelet.is_in_pod();
        Ok(Self {
            inbounds: shares_host.then(|| Inbounds::new(&document.mesh, &document.name)),
            admin: settings.admin.map_or_else(|| AdminAddress::Socket(sockets.admin()), Into::into),
            status: Status::default(),
            scrapes: Arc::default(),
            upstreams: shared.map(UpstreamLimiter::new),
            cache: Mutex::new(cache),
            bootstrap: OnceLock::new(),
            accepted: Mutex::new(accepted),
            control_plane,
            sockets,
            state,
            inputs,
        })
    }

    /// Subscribes to the host names that the zone has sent.
    pub(super) fn names(&self) -> watch::Receiver<Arc<NameTable>> {
        lock(&self.accepted).names()
    }

    /// Returns the metrics port that the cached configuration refers to.
    pub(super) fn cached_metrics_port(&self) -> Option<u16> {
        Some(lock(&self.cache).as_ref()?.metrics?.port())
    }

    /// Reloads credentials and reports status. Returns only on a failure.
    pub(super) async fn maintain(
        &self,
        request: &Request,
        readiness: &watch::Sender<Readiness>,
        metrics: &Metrics,
    ) -> anyhow::Error {
        tokio::select! {
            never = self.status.report(&self.control_plane, readiness, metrics) => match never {},
            panic = reload::watch_files(&self.control_plane, request, &self.status) => {
                anyhow::Error::from(panic).context("failed to reload credentials")
            }
        }
    }

    /// Updates the state directory until `stop`. From then on a successor may be using it.
    pub(super) async fn persist(&self, request: &Request, stop: &CancellationToken) {
        let Some(state) = &self.state else { return };
        let template = || Cache {
            inputs: self.inputs.clone(),
            bootstrap: self.bootstrap.get().cloned().unwrap_or_default(),
            metrics: request.metrics,
            ..Cache::default()
        };
        state.persist(template, (&self.control_plane, &self.status, &self.accepted), stop).await;
    }

    /// Returns Envoy's bootstrap and any cached resources. The bootstrap comes from the cache only
    /// if no replica accepts or rejects the proxy.
    pub(super) async fn bootstrap(
        &self,
        request: &Request,
        mut progress: impl FnMut(Progress),
    ) -> Result<(Value, Option<Resources>), Rejection> {
        let cache = lock(&self.cache).take();
        let cached = cache.as_ref().and_then(|cache| serde_json::from_str(&cache.bootstrap).ok());
        let (usable, unavailable) = (cached.is_some(), Notify::new());
        let fetch = bootstrap::fetch(&self.control_plane, request, |step| {
            match &step {
                Progress::Rejected(reason) => self.status.set(Link::Rejected(reason.clone())),
                Progress::Waiting(reason) if usable && !self.status.is_rejected() => {
                    self.status.set(Link::Disconnected(reason.clone()));
                    unavailable.notify_one();
                }
                Progress::Waiting(_) | Progress::Requesting => {}
            }
            progress(step);
        });
        let mut config: Value = tokio::select! {
            fetched = fetch => {
                let reject = |rejection: &Rejection| self.status.set(Link::Rejected(rejection.message.clone()));
                let config = fetched.inspect_err(reject)?.config;
                self.control_plane.trust().uris.send_replace(bootstrap::zone_uris(&config));
                config
            }
            () = unavailable.notified() => cached.unwrap_or_default(),
        };
        let mut resources = cache.map(|cache| cache.resources);
        if self.status.is_rejected() {
            // The zone has accepted the proxy since, but the cache predates the rejection.
            resources = None;
            self.status.set(Link::Starting);
        }
        bootstrap::rewrite(&mut config, request, &self.sockets.ads(), &self.admin);
        self.bootstrap.get_or_init(|| config.to_string());
        Ok((config, resources))
    }

    /// Relays ADS. After `leaving` is cancelled, it opens a stream only to leave.
    pub(super) async fn relay(
        &self,
        request: &Request,
        ports: &Ports,
        cached: Option<Resources>,
        leaving: &CancellationToken,
    ) -> std::convert::Infallible {
        let Self { control_plane, status, accepted, scrapes, sockets, admin, .. } = self;
        let upstreams = self.upstreams.as_ref();
        Relay {
            control_plane,
            request,
            status,
            accepted,
            scrapes,
            upstreams,
            inbounds: self.inbounds.as_ref(),
            ports,
            admin,
            leaving,
        }
        .run(sockets, cached)
        .await
    }
}
