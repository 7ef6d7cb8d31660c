//! A minimal test control plane that serves delta ADS over TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3 as pb;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_server as server;
use higuma_model::spec::{Dataplane, SERVICE_TAG};
use higuma_model::{Key, Kind, Loopback, Snapshot};
use higuma_xds::{Identity, Proxy, ResourceType, Session, World};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The acknowledged local version and the NACKs of each node.
type Progress = BTreeMap<String, (u64, Vec<String>)>;

pub(crate) struct ControlPlane {
    pub(crate) port: u16,
    /// While false, streams block before sending an RDS response.
    pub(crate) routes: watch::Sender<bool>,
    state: watch::Sender<State>,
    progress: watch::Receiver<Progress>,
    _tasks: JoinSet<()>,
}

/// The state that all streams serve.
struct State {
    snapshot: Snapshot,
    world: World,
    restarts: u32,
}

/// A test CA for both control plane and workload certificates.
pub(crate) struct Authority {
    pub(crate) pem: String,
    /// The roots that its proxies trust.
    pub(crate) trusted: String,
    /// The CRLs that its proxies enforce.
    pub(crate) revoked: String,
    /// Appended to each leaf certificate.
    intermediate_pem: String,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        Self::named("test mesh")
    }

    /// Creates a root CA. Roots that are trusted together need distinct names.
    pub(crate) fn named(name: &str) -> Self {
        // Path length 0, like Kuma's roots and early Higuma roots.
        let params = Self::params(name);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        let (trusted, revoked, intermediate_pem) = (pem.clone(), String::new(), String::new());
        Self { trusted, pem, revoked, intermediate_pem, issuer: rcgen::Issuer::new(params, key) }
    }

    fn params(name: &str) -> rcgen::CertificateParams {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        params.key_usages =
            vec![rcgen::KeyUsagePurpose::KeyCertSign, rcgen::KeyUsagePurpose::CrlSign];
        params
    }

    /// Issues an intermediate CA for a zone.
    pub(crate) fn zone_ca(&self, zone: &str) -> Self {
        let params = Self::params(zone);
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let intermediate_pem = params.signed_by(&key, &self.issuer).unwrap().pem();
        let (pem, trusted, revoked) = (self.pem.clone(), self.pem.clone(), String::new());
        Self { pem, trusted, revoked, intermediate_pem, issuer: rcgen::Issuer::new(params, key) }
    }

    /// Returns a CRL that revokes these zone CAs.
    pub(crate) fn revoke(&self, zones: &[&Self]) -> String {
        let now = time::OffsetDateTime::now_utc();
        let revoked = |zone: &&Self| {
            let (_, pem) =
                x509_parser::pem::parse_x509_pem(zone.intermediate_pem.as_bytes()).unwrap();
            let serial = pem.parse_x509().unwrap().serial.to_bytes_be();
            let (serial_number, reason_code) = (rcgen::SerialNumber::from(serial), None);
            let (revocation_time, invalidity_date) = (now, None);
            rcgen::RevokedCertParams {
                serial_number,
                revocation_time,
                reason_code,
                invalidity_date,
            }
        };
        let crl = rcgen::CertificateRevocationListParams {
            this_update: now - time::Duration::HOUR,
            next_update: now + time::Duration::DAY,
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: zones.iter().map(revoked).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        crl.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    pub(crate) fn identity(&self, names: Vec<rcgen::SanType>) -> Identity {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.subject_alt_names = names;
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Identity {
            cert_chain_pem: format!("{}{}", certificate.pem(), self.intermediate_pem)
                .as_bytes()
                .into(),
            key_pem: key.serialize_pem().as_bytes().into(),
            ca_pem: self.trusted.as_bytes().into(),
            crl_pem: self.revoked.as_bytes().into(),
        }
    }
}

impl ControlPlane {
    pub(crate) async fn start(zone: &str, snapshot: Snapshot, authority: &Arc<Authority>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let identity = authority.identity(vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())]);
        let identity =
            tonic::transport::Identity::from_pem(identity.cert_chain_pem, identity.key_pem);
        let world = World::new(zone, Loopback::Allowed, &snapshot);
        let (state, state_rx) = watch::channel(State { snapshot, world, restarts: 0 });
        let (progress_tx, progress) = watch::channel(Progress::new());
        let (routes, routes_rx) = watch::channel(true);
        let service = AdsService {
            state: state_rx,
            routes: routes_rx,
            progress_tx,
            authority: authority.clone(),
            streams: Mutex::new(JoinSet::new()),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            Server::builder()
                .tls_config(ServerTlsConfig::new().identity(identity))
                .unwrap()
                .add_service(server::AggregatedDiscoveryServiceServer::new(service))
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap();
        });
        Self { port, routes, state, progress, _tasks: tasks }
    }

    /// Updates incrementally to `snapshot`.
    pub(crate) fn set(&self, snapshot: Snapshot) {
        self.state.send_modify(|state| {
            state.world.update(&snapshot, &snapshot.since(&state.snapshot));
            state.snapshot = snapshot;
        });
    }

    /// Ends all streams and starts over from a snapshot. Proxies get new certificates when they reconnect.
    pub(crate) fn restart(&self, snapshot: Snapshot) {
        self.state.send_modify(|state| {
            let world = World::new(state.world.zone(), Loopback::Allowed, &snapshot);
            *state = State { snapshot, world, restarts: state.restarts + 1 };
        });
    }

    /// Waits until the nodes have acknowledged the current version.
    pub(crate) async fn wait_converged(&self, nodes: &[&str]) {
        let version = self.state.borrow().snapshot.version();
        let is_synced = |progress: &Progress| {
            nodes.iter().all(|node| progress.get(*node).is_some_and(|(acked, _)| *acked >= version))
        };
        let mut progress = self.progress.clone();
        let result = tokio::time::timeout(TIMEOUT, progress.wait_for(is_synced)).await;
        let last = self.progress.borrow().clone();
        assert!(result.is_ok(), "{nodes:?} did not acknowledge version {version}: {last:?}");
    }
}

struct AdsService {
    state: watch::Receiver<State>,
    routes: watch::Receiver<bool>,
    progress_tx: watch::Sender<Progress>,
    authority: Arc<Authority>,
    streams: Mutex<JoinSet<()>>,
}

#[tonic::async_trait]
impl server::AggregatedDiscoveryService for AdsService {
    type StreamAggregatedResourcesStream = ReceiverStream<Result<pb::DiscoveryResponse, Status>>;
    type DeltaAggregatedResourcesStream =
        ReceiverStream<Result<pb::DeltaDiscoveryResponse, Status>>;

    async fn stream_aggregated_resources(
        &self,
        _: Request<Streaming<pb::DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        Err(Status::unimplemented("only the delta variant is served"))
    }

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<pb::DeltaDiscoveryRequest>>,
    ) -> Result<Response<Self::DeltaAggregatedResourcesStream>, Status> {
        let (sender, receiver) = mpsc::channel(16);
        let stream = Stream {
            state: self.state.clone(),
            routes: self.routes.clone(),
            progress_tx: self.progress_tx.clone(),
            authority: self.authority.clone(),
            requests: request.into_inner(),
            responses: sender,
        };
        self.streams.lock().unwrap().spawn(stream.serve());
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

struct Stream {
    state: watch::Receiver<State>,
    routes: watch::Receiver<bool>,
    progress_tx: watch::Sender<Progress>,
    authority: Arc<Authority>,
    requests: Streaming<pb::DeltaDiscoveryRequest>,
    responses: mpsc::Sender<Result<pb::DeltaDiscoveryResponse, Status>>,
}

impl Stream {
    /// Runs until the stream closes.
    async fn serve(mut self) {
        let Ok(Some(first)) = self.requests.message().await else { return };
        let node = first.node.as_ref().expect("first request has a node").id.clone();
        let (proxy, identity) = self.identify(&node);
        let restarts = self.state.borrow().restarts;
        let mut session = Session::new();
        let generate = |State { world, .. }: &State| {
            (higuma_xds::configure(world, &proxy, &identity).config, world.versions())
        };
        let (config, versions) = generate(&self.state.borrow_and_update());
        session.on_config(config, versions);
        let mut next = session.on_request(&first).expect("valid request");
        loop {
            self.report_progress(&node, &session);
            for response in next {
                if response.type_url == ResourceType::Route.url()
                    && self.routes.wait_for(|enabled| *enabled).await.is_err()
                {
                    return;
                }
                if self.responses.send(Ok(response)).await.is_err() {
                    return;
                }
            }
            next = tokio::select! {
                request = self.requests.message() => match request {
                    Ok(Some(request)) => session.on_request(&request).expect("valid request"),
                    _ => return,
                },
                changed = self.state.changed() => {
                    if changed.is_err() || self.state.borrow().restarts != restarts {
                        return;
                    }
                    let (config, versions) = generate(&self.state.borrow_and_update());
                    session.on_config(config, versions)
                }
            };
        }
    }

    fn identify(&self, node: &str) -> (Proxy, Identity) {
        let (mesh, name) = node.split_once('.').expect("mesh.name");
        let state = self.state.borrow();
        let zone: Arc<str> = state.world.zone().into();
        if mesh.is_empty() {
            let key = Key::new(Kind::ZoneIngress, "", name);
            return (Proxy::new(key, zone), Identity::default());
        }
        let key = Key::new(Kind::Dataplane, mesh, name);
        let dataplane = state.snapshot.get(&key).expect("Dataplane exists");
        let dataplane: Dataplane = dataplane.decode().expect("valid Dataplane");
        let tags = dataplane.networking.inbound.iter().flat_map(|inbound| &inbound.tags);
        let uri = |(tag, value): (&String, &String)| match tag.as_str() {
            SERVICE_TAG => format!("spiffe://{mesh}/{value}"),
            tag => format!("kuma://{tag}/{value}"),
        };
        let uris: BTreeSet<String> = tags.map(uri).collect();
        let uri = |uri: String| rcgen::SanType::URI(uri.try_into().unwrap());
        let identity = self.authority.identity(uris.into_iter().map(uri).collect());
        (Proxy::new(key, zone), identity)
    }

    fn report_progress(&self, node: &str, session: &Session) {
        let acked = session.acked_version().map_or(0, |versions| versions.local);
        let nacks = session.nacks().iter().map(|nack| format!("{nack:?}")).collect();
        self.progress_tx.send_modify(|progress| {
            progress.insert(node.to_owned(), (acked, nacks));
        });
    }
}
