//! A control plane of a few lines for tests: the world, the generator and the session over a real
//! stream, with TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use envoy_types::pb::envoy::service::discovery::v3 as pb;
use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_server as server;
use higuma_model::spec::{Dataplane, SERVICE_TAG};
use higuma_model::{Key, Kind, Loopback, Snapshot};
use higuma_xds::{Identity, Proxy, ProxyKind, ResourceType, Session, World};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Server, ServerTlsConfig};
use tonic::{Request, Response, Status, Streaming};

/// Far longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// By node: the local version that it runs in full, and what it refused.
type Progress = BTreeMap<String, (u64, Vec<String>)>;

pub(crate) struct ControlPlane {
    pub(crate) port: u16,
    /// While it is false, streams wait before a response with routes.
    pub(crate) routes: watch::Sender<bool>,
    state: watch::Sender<State>,
    progress: watch::Receiver<Progress>,
    _tasks: JoinSet<()>,
}

/// What its streams are about.
struct State {
    snapshot: Snapshot,
    world: World,
    restarts: u32,
}

/// Certificates of this test: the control plane's, and those of the mesh.
pub(crate) struct Authority {
    pub(crate) pem: String,
    /// What its proxies take from others: certificates of these.
    pub(crate) trusted: String,
    /// And none that these lists name.
    pub(crate) revoked: String,
    /// What its proxies show after their own certificate.
    above: String,
    issuer: rcgen::Issuer<'static, rcgen::KeyPair>,
}

impl Authority {
    pub(crate) fn new() -> Self {
        Self::named("a mesh")
    }

    /// Two of one name cannot be told apart where both are trusted.
    pub(crate) fn named(name: &str) -> Self {
        // As Kuma's roots, and the first ones here: no CA below them, by the letter.
        let params = Self::params(name);
        let key = rcgen::KeyPair::generate().unwrap();
        let pem = params.self_signed(&key).unwrap().pem();
        let (trusted, revoked, above) = (pem.clone(), String::new(), String::new());
        Self { trusted, pem, revoked, above, issuer: rcgen::Issuer::new(params, key) }
    }

    fn params(name: &str) -> rcgen::CertificateParams {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        params.key_usages =
            vec![rcgen::KeyUsagePurpose::KeyCertSign, rcgen::KeyUsagePurpose::CrlSign];
        params
    }

    /// A zone's CA, which this one vouches for.
    pub(crate) fn of_zone(&self, zone: &str) -> Self {
        let params = Self::params(zone);
        let key = rcgen::KeyPair::generate().unwrap();
        let above = params.signed_by(&key, &self.issuer).unwrap().pem();
        let (pem, trusted, revoked) = (self.pem.clone(), self.pem.clone(), String::new());
        Self { pem, trusted, revoked, above, issuer: rcgen::Issuer::new(params, key) }
    }

    /// The list of what this CA revoked: the CAs of these zones.
    pub(crate) fn revoke(&self, zones: &[&Self]) -> String {
        let now = time::OffsetDateTime::now_utc();
        let revoked = |zone: &&Self| {
            let (_, pem) = x509_parser::pem::parse_x509_pem(zone.above.as_bytes()).unwrap();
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
        let list = rcgen::CertificateRevocationListParams {
            this_update: now - time::Duration::HOUR,
            next_update: now + time::Duration::DAY,
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: zones.iter().map(revoked).collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    pub(crate) fn identity(&self, names: Vec<rcgen::SanType>) -> Identity {
        let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.subject_alt_names = names;
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Identity {
            cert_chain_pem: format!("{}{}", certificate.pem(), self.above).as_bytes().into(),
            key_pem: key.serialize_pem().as_bytes().into(),
            ca_pem: self.trusted.as_bytes().into(),
            revoked_pem: self.revoked.as_bytes().into(),
        }
    }
}

impl ControlPlane {
    pub(crate) async fn start(zone: &str, snapshot: Snapshot, authority: &Arc<Authority>) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let own = authority.identity(vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())]);
        let own = tonic::transport::Identity::from_pem(own.cert_chain_pem, own.key_pem);
        let world = World::new(zone, Loopback::Allowed, &snapshot);
        let (state, seen) = watch::channel(State { snapshot, world, restarts: 0 });
        let (told, progress) = watch::channel(Progress::new());
        let (routes, may_send) = watch::channel(true);
        let service = Streams {
            state: seen,
            routes: may_send,
            told,
            authority: authority.clone(),
            streams: Mutex::new(JoinSet::new()),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            Server::builder()
                .tls_config(ServerTlsConfig::new().identity(own))
                .unwrap()
                .add_service(server::AggregatedDiscoveryServiceServer::new(service))
                .serve_with_incoming(TcpListenerStream::new(listener))
                .await
                .unwrap();
        });
        Self { port, routes, state, progress, _tasks: tasks }
    }

    /// Follows to another snapshot by its difference.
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

    /// Waits until the nodes run the current version in full.
    pub(crate) async fn converged(&self, nodes: &[&str]) {
        let version = self.state.borrow().snapshot.version();
        let runs = |progress: &Progress| {
            nodes.iter().all(|node| progress.get(*node).is_some_and(|(acked, _)| *acked >= version))
        };
        let mut progress = self.progress.clone();
        let waited = tokio::time::timeout(PATIENCE, progress.wait_for(runs)).await;
        let last = self.progress.borrow().clone();
        assert!(waited.is_ok(), "{nodes:?} do not run version {version}: {last:?}");
    }
}

struct Streams {
    state: watch::Receiver<State>,
    routes: watch::Receiver<bool>,
    told: watch::Sender<Progress>,
    authority: Arc<Authority>,
    streams: Mutex<JoinSet<()>>,
}

#[tonic::async_trait]
impl server::AggregatedDiscoveryService for Streams {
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
            told: self.told.clone(),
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
    told: watch::Sender<Progress>,
    authority: Arc<Authority>,
    requests: Streaming<pb::DeltaDiscoveryRequest>,
    responses: mpsc::Sender<Result<pb::DeltaDiscoveryResponse, Status>>,
}

impl Stream {
    /// Ends with the stream.
    async fn serve(mut self) {
        let Ok(Some(first)) = self.requests.message().await else { return };
        let node = first.node.as_ref().expect("the first request names its node").id.clone();
        let (proxy, identity) = self.who(&node);
        let restarts = self.state.borrow().restarts;
        let mut session = Session::new();
        let generate = |State { world, .. }: &State| {
            (higuma_xds::configure(world, &proxy, &identity).config, world.versions())
        };
        let (config, versions) = generate(&self.state.borrow_and_update());
        session.on_config(config, versions);
        let mut next = session.on_request(&first).expect("a request that is served");
        loop {
            self.tell(&node, &session);
            for response in next {
                if response.type_url == ResourceType::Route.url()
                    && self.routes.wait_for(|may| *may).await.is_err()
                {
                    return;
                }
                if self.responses.send(Ok(response)).await.is_err() {
                    return;
                }
            }
            next = tokio::select! {
                request = self.requests.message() => match request {
                    Ok(Some(request)) => session.on_request(&request).expect("it is served"),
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

    fn who(&self, node: &str) -> (Proxy, Identity) {
        let (mesh, name) = node.split_once('.').expect("mesh.name");
        let state = self.state.borrow();
        let zone: Arc<str> = state.world.zone().into();
        if mesh.is_empty() {
            let key = Key::new(Kind::ZoneIngress, "", name);
            let kind = ProxyKind::Ingress;
            return (
                Proxy { key, kind, zone, bind_outbounds: false, metrics: None },
                Identity::default(),
            );
        }
        let key = Key::new(Kind::Dataplane, mesh, name);
        let dataplane = state.snapshot.get(&key).expect("a Dataplane for each proxy");
        let dataplane: Dataplane = dataplane.decode().expect("a Dataplane");
        let tags = dataplane.networking.inbound.iter().flat_map(|inbound| &inbound.tags);
        let uri = |(tag, value): (&String, &String)| match tag.as_str() {
            SERVICE_TAG => format!("spiffe://{mesh}/{value}"),
            tag => format!("kuma://{tag}/{value}"),
        };
        let uris: BTreeSet<String> = tags.map(uri).collect();
        let uri = |uri: String| rcgen::SanType::URI(uri.try_into().unwrap());
        let identity = self.authority.identity(uris.into_iter().map(uri).collect());
        (
            Proxy { key, kind: ProxyKind::Sidecar, zone, bind_outbounds: false, metrics: None },
            identity,
        )
    }

    fn tell(&self, node: &str, session: &Session) {
        let acked = session.acked_version().map_or(0, |versions| versions.local);
        let nacks = session.nacks().iter().map(|nack| format!("{nack:?}")).collect();
        self.told.send_modify(|progress| {
            progress.insert(node.to_owned(), (acked, nacks));
        });
    }
}
