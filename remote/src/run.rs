//! Startup and shutdown of a zone replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use higuma_dns::{HostResolver, Sockets};
use higuma_kubernetes::Watcher;
use higuma_migrate::Mirroring;
use higuma_model::spec::CaParams;
use higuma_model::{Role, Snapshot};
use higuma_rest::expiry::{self, Credentials};
use higuma_rest::{
    Api, Authority, AuthorityError, BuiltinAuthority, CaPair, LocalCredential, Roles, Slots,
    members_tls, roles, router, stateful_set,
};
use higuma_serve::axum::{Router, middleware};
use higuma_serve::mutant::uses_small_log;
use higuma_serve::{
    ClientAuth, HttpServer, Metrics, Readiness, RestListeners, Tasks, Transport, diagnostics, http,
    listen, mutant, transport,
};
use higuma_store::{MemberNames, Options, Retention, SecretsKeys, Store, Timers};
use higuma_tokens::OfflineKeys;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::data_dir;
use crate::flags::{self, RunArgs};
use crate::global_access::AccessCache;
use crate::leader::global::{GlobalSync, SyncState};
use crate::leader::{Leader, adopt};
use crate::mutant::Mutant;
use crate::progress::{self, LocalProgress};
use crate::replica::acks::Acks;
use crate::replica::admission::AddressIndex;
use crate::replica::catch_up;
use crate::replica::connected::ConnectedProxies;
use crate::replica::expiries::{self, Expiries};
use crate::replica::fanout::Fanout;
use crate::replica::limits::Limits;
use crate::replica::metrics::XdsMetrics;
use crate::replica::peers::{PeerStatus, Replicas};
use crate::replica::{ads, bootstrap, degraded, dns, hosts, pods, registrar, revoked};
use crate::start::{self, NOT_SYNCED, SAFE_MODE, StartLatch};
use crate::view::{self, View, ViewPublisher};
use crate::zone::{Zone, random};

/// Concurrent requests on a connection to the proxy port. An agent needs a few, and each can hold a read buffer.
const MAX_STREAMS: u32 = 16;
/// Time that tasks have to stop. Streams are closed after three seconds.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Detects a frozen agent, whose kernel still responds. A running agent pings more often, so it gets none.
const PING_INTERVAL: Duration = Duration::from_secs(15);
const PING_TIMEOUT: Duration = Duration::from_secs(10);

const DIAGNOSTICS_FLAGS: &str = "--diagnostics-port or --diagnostics-bind";

/// Runs the zone control plane until a signal or a failure.
///
/// # Errors
/// Fails if the configuration is invalid, or if startup or a task fails.
pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    let args = args.with_pod_node()?;
    args.check_zone()?;
    args.check_auth()?;
    let mutant = mutant::from_environment(&Mutant::names())?;
    let transport = args.tls.transport(&[args.proxy_address()])?.context(
        "connections to proxies and the global require TLS: set --tls-ca, --tls-cert and \
         --tls-key",
    )?;
    let (transport, names) = args.replicas.peer_tls(transport, &args.zone)?;
    let cluster = (args.replicas.members()?, args.timers()?);
    let secrets_keys = args.secrets.read(SecretsKeys::parse)?;
    let offline_keys = args.offline_keys()?;
    let mut tasks = Tasks::new();
    let (ready, readiness) = watch::channel(Readiness::default());
    ready.send_modify(|ready| ready.wait("store", "loading the zone's state"));
    let metrics = Metrics::new();
    let port = listen::bind(args.diagnostics_address(), "diagnostics", DIAGNOSTICS_FLAGS).await?;
    tasks.spawn("diagnostics", diagnostics::run(port, readiness, metrics.clone(), tasks.token()));
    let https = args.rest.https(args.bind, Some(&transport))?;
    let files = [transport.clone()].into_iter().chain(https.as_ref().map(|h| h.transport.clone()));
    let credentials = Credentials::new(files.clone());
    transport::spawn_reloaders(files, &metrics, &mut tasks);
    let roles = roles(args.rest.roles.as_deref(), &mut tasks)?;
    let rest = RestListeners::bind(args.rest_address(), https)?;
    let proxies = listen::bind(args.proxy_address(), "ADS", "--proxy-port or --bind").await?;
    let dns = dns_sockets(args.dns_address()).await?;
    let raft = raft(&args, &transport, names).await?;
    listen::notify_ready();
    let options = options(&args, cluster, raft, secrets_keys, mutant.and_then(Mutant::as_store));
    // This may wait a long time for the other replicas, or for this replica to be added.
    let Some(store) = tasks.unless_stopped(open(options, &args, &ready)).await? else {
        return tasks.run_until_signal(SHUTDOWN_TIMEOUT).await;
    };
    let store = store?;
    data_dir::check(&args.role(), &store.snapshot(), &args.data_dir)?;
    metrics.register(|registry| registry.register_collector(store.collector()));
    let (leader_since_tx, leader_since) = watch::channel(None);
    let watcher = pods::watch(&args, &store, &ready, &mut tasks).await?;
    let inputs = (offline_keys, leader_since, watcher);
    let zone = assemble(&args, &store, inputs, Some(&transport), &mut tasks);
    metrics.register(|registry| zone.metrics.register(registry));
    metrics.register(|registry| registry.register_collector(Box::new(zone.connected.clone())));
    if let Some(status_handler) = spawn_peer_tasks(&zone, &ready, &mut tasks) {
        store.set_query_handler(status_handler);
        crate::query::serve_peers(&zone);
    }
    if args.safe_mode {
        drop((proxies, dns));
    } else {
        hosts::wait_for_initial_lookups(&zone.views).await;
        tasks.spawn("registrar", registrar::run(zone.clone()));
        dns::serve(&zone, dns, args.dns_trusted_meshes.clone(), &metrics, &mut tasks)?;
        tasks.spawn("ADS", proxy_server(&zone, proxies, &transport).run(tasks.token()));
    }
    let (sync_state_tx, sync_state) = watch::channel(None);
    let local_credential = LocalCredential::generate(&args.data_dir, args.rest_address())?;
    let access = ApiAccess { roles, credentials, local_credential: local_credential.clone() };
    let api = api(&zone, sync_state, &args, access, (&metrics, &mut tasks));
    tasks.spawn("REST", rest.run(api, tasks.token(), || local_credential.publish()));
    report_store_ready(&zone, &ready);
    tasks.spawn("certificates", revoked::record_certificates(zone.clone(), transport.clone()));
    let global = GlobalSync {
        nodes: args.global.clone(),
        transport: Some(transport),
        mutant: mutant.and_then(Mutant::as_kds),
        sync_state: sync_state_tx,
        ready,
        access: AccessCache::default(),
    };
    if args.global.is_empty() {
        tracing::info!("running standalone: meshes and policies are managed in this zone");
    } else {
        zone.global.get_or_init(|| global);
    }
    tasks.spawn("leader", Leader { zone, leader_since: leader_since_tx }.run());
    tasks.spawn("store", supervise_store(store, tasks.token()));
    tasks.run_until_signal(SHUTDOWN_TIMEOUT).await
}

fn proxy_server(zone: &Arc<Zone>, listener: TcpListener, transport: &Transport) -> HttpServer {
    let routes = ads::router(zone.clone()).merge(bootstrap::router(zone.clone()));
    let server =
        HttpServer::new(listener, routes).tls(transport.rustls_server(ClientAuth::Optional));
    server
        .http2()
        .max_streams(MAX_STREAMS)
        .primary()
        .small_buffers()
        .turns_by_address()
        .inline_streams()
        .pings(PING_INTERVAL, PING_TIMEOUT)
}

/// Marks the store as ready, and reports whether proxies are being served.
fn report_store_ready(zone: &Zone, ready: &watch::Sender<Readiness>) {
    let is_serving = zone.start.is_open();
    ready.send_modify(|ready| {
        if !is_serving {
            ready.wait("global", NOT_SYNCED);
        }
        ready.done("store");
    });
    if zone.safe_mode {
        tracing::warn!(zone = %zone.name, "{SAFE_MODE}");
    } else if is_serving {
        let version = zone.store.snapshot().version();
        tracing::info!(zone = %zone.name, version, "serving proxies");
    } else {
        tracing::warn!(zone = %zone.name, "{NOT_SYNCED}");
    }
}

/// The roles and credentials of the REST API.
struct ApiAccess {
    roles: watch::Receiver<Arc<Roles>>,
    credentials: Credentials,
    local_credential: LocalCredential,
}

/// Builds the zone's REST API and starts the expiry monitors.
fn api(
    zone: &Arc<Zone>,
    sync_state: SyncState,
    args: &RunArgs,
    ApiAccess { roles, credentials, local_credential }: ApiAccess,
    (metrics, tasks): (&Metrics, &mut Tasks),
) -> Router {
    tasks.spawn("credential notices", expiries::refresh(zone.clone(), credentials.clone()));
    let api = Arc::new(Api {
        store: zone.store.clone(),
        role: zone.role.clone(),
        authority: authority(&zone.role),
        progress: Arc::new(LocalProgress { zone: zone.clone(), sync_state: sync_state.clone() }),
        quotas: zone.quotas.clone(),
        safe_mode: zone.safe_mode,
        kubernetes: zone.kubernetes.clone(),
        loopback: args.loopback(),
        localhost_is_admin: args.rest.localhost_is_admin,
        local_credential: Some(local_credential),
        roles,
        version: env!("CARGO_PKG_VERSION"),
        mutant: None,
        slots: Slots::default(),
        credentials,
    });
    zone.api.get_or_init(|| Arc::downgrade(&api));
    zone.mirroring.register_metrics(metrics);
    expiry::monitor(&api, metrics, tasks);
    let ceilings = watch::Sender::default();
    tasks.spawn("pods", pods::follow(zone.clone(), ceilings.subscribe()));
    if let Some(watcher) = &zone.kubernetes {
        tasks.spawn("catch-up", catch_up::run(zone.clone(), watcher.clone(), ceilings));
    }
    tasks.spawn("importer", pods::import(zone.clone(), api.clone()));
    let kds_routes = match zone.role {
        Role::Standalone(_) => adopt::standalone_router(),
        _ => adopt::router(zone.clone(), sync_state),
    };
    let readiness_layer = middleware::from_fn_with_state(zone.clone(), start::require_ready);
    router(api, kds_routes.merge(zone.mirroring.clone().router())).layer(readiness_layer)
}

async fn dns_sockets(address: SocketAddr) -> Result<Sockets, listen::ListenError> {
    let setting = "--dns-port or --bind";
    let udp = listen::bind_udp(address, "DNS", setting).await?;
    Ok(Sockets { udp, tcp: listen::bind(address, "DNS over TCP", setting).await? })
}

/// The Raft listener and its TLS configuration; `None` for a single replica.
type Raft = Option<(TcpListener, higuma_store::Tls)>;

async fn raft(
    args: &RunArgs,
    transport: &Transport,
    names: Option<MemberNames>,
) -> anyhow::Result<Raft> {
    if !args.replicas.is_replicated() {
        return Ok(None);
    }
    let address = args.replicas.raft_address(args.bind);
    let listener = listen::bind(address, "Raft", "--raft-port, --raft-bind").await?;
    Ok(Some((listener, members_tls(transport, names))))
}

pub(crate) fn options(
    args: &RunArgs,
    (members, timers): (BTreeMap<u64, String>, Timers),
    raft: Raft,
    secrets_keys: SecretsKeys,
    mutant: Option<higuma_store::Mutant>,
) -> Options {
    let (dir, node) = (args.data_dir.clone(), args.replicas.node());
    let members = match raft {
        Some(_) => members,
        None => BTreeMap::from([(node, args.proxy_address().to_string())]),
    };
    let (listener, tls) = raft.unzip();
    Options { data_dir: dir, node, members, listener, tls, timers, secrets_keys, mutant }
}

/// Opens the zone's store. A single replica waits until its state is loaded; in a replicated zone,
/// the replica catches up from its peers.
pub(crate) async fn open(
    options: Options,
    args: &RunArgs,
    ready: &watch::Sender<Readiness>,
) -> anyhow::Result<Store> {
    let retention = if uses_small_log()? { Retention::SMALL } else { Retention::default() };
    let is_single_node = options.listener.is_none();
    if !is_single_node {
        let reason = match options.members.is_empty() {
            true => "waiting to be added to the zone: run `higuma cluster add`",
            false => "waiting for the zone's replicas to form a cluster",
        };
        ready.send_modify(|ready| ready.wait("store", reason));
    }
    let (opened, index) = (Store::open_with(options, retention).await, args.kubernetes.pod_index);
    let store = opened.map_err(|error| stateful_set::on_error(error, index, &args.data_dir))?;
    if is_single_node {
        let read = store.read(higuma_store::Consistency::Linearizable).await;
        read.context("failed to read the zone's store")?;
    }
    Ok(store)
}

/// Starts the tasks of a replicated zone. Returns the handler for status requests from peers.
fn spawn_peer_tasks(
    zone: &Arc<Zone>,
    ready: &watch::Sender<Readiness>,
    tasks: &mut Tasks,
) -> Option<impl Fn(&[u8]) -> prost::bytes::Bytes + Send + Sync + use<>> {
    let quorum = zone.replicas.as_ref()?.quorum();
    ready.send_modify(|ready| ready.wait("quorum", "contacting the other replicas"));
    tasks.spawn("quorum", degraded::report(zone.clone(), quorum, ready.clone()));
    let task_zone = zone.clone();
    tasks.spawn("replicas", async move {
        let Some(replicas) = &task_zone.replicas else { return Ok(()) };
        replicas.run(task_zone.store.clone(), task_zone.stop.clone()).await
    });
    tasks.spawn("start", start::open_after_leader_sync(zone.clone(), ready.clone()));
    let own_address = zone.replicas.as_ref()?.address(&zone.store);
    let own_address = own_address.map(|address| address.to_string()).unwrap_or_default();
    let (instance, role, acks) = (zone.instance.clone(), zone.role.clone(), zone.acks.clone());
    let views = zone.views.clone();
    let notices = zone.expiries.notices();
    Some(move |_: &[u8]| {
        let view = views.borrow().clone();
        let proxies = acks.proxies();
        let mut status = PeerStatus {
            instance: instance.to_string(),
            address: own_address.clone(),
            min_applied: proxies.min_applied(),
            mesh_versions: proxies.mesh_versions(|versions| versions.local).0,
            report: Some(progress::report(&role, &view.snapshot, &proxies)),
            connected: proxies.connected.iter().copied().collect(),
            received_digest: Some(view.proxy_index.received_digest),
        };
        status.report.get_or_insert_default().credentials = notices.borrow().clone();
        status.encode_to_vec().into()
    })
}

/// Builds the shared zone state. Simulations pass no transport, which disables TLS.
pub(crate) fn assemble(
    args: &RunArgs,
    store: &Store,
    (offline_keys, leader_since, kubernetes): (
        OfflineKeys,
        watch::Receiver<Option<Instant>>,
        Option<Watcher>,
    ),
    transport: Option<&Transport>,
    tasks: &mut Tasks,
) -> Arc<Zone> {
    let quotas = args.quotas();
    let mut snapshots = store.watch();
    if args.safe_mode {
        // The view stays empty, so nothing indexes or evaluates the stored resources.
        snapshots = watch::channel(Arc::new(Snapshot::new(store.cluster_id()))).1;
    }
    let snapshot = snapshots.borrow().clone();
    let first = View::new(&args.zone, args.loopback(), snapshot).with_quotas(quotas.clone());
    let (views_tx, views) = watch::channel(Arc::new(first));
    let (answers, hosts) = watch::channel(Arc::default());
    let (fanout, acks) = (Fanout::default(), Acks::new());
    acks.dispatch([], &views.borrow().versions());
    if kubernetes.is_some() {
        acks.set_ceiling(higuma_xds::Versions::default());
    }
    let publisher = ViewPublisher { views: views_tx, fanout: fanout.clone(), acks: acks.clone() };
    tasks.spawn("view", view::run(snapshots, hosts, publisher, tasks.token()));
    let resolver = HostResolver::System;
    let resolver_task =
        hosts::run(resolver, hosts::TTL_BOUNDS, views.clone(), answers, tasks.token());
    tasks.spawn("addresses", resolver_task);
    let instance = Arc::<str>::from(format!("{}-{:016x}", args.zone, random()));
    let is_replicated = args.replicas.is_replicated();
    Arc::new(Zone {
        replicas: is_replicated
            .then(|| Replicas::new(store.node(), instance.clone(), args.proxy_address())),
        addresses: AddressIndex::default(),
        leader_since,
        kubernetes,
        name: args.zone.as_str().into(),
        role: args.role(),
        loopback: args.loopback(),
        auth: args.dataplane_auth,
        offline_keys,
        safe_mode: args.safe_mode,
        start: StartLatch::new(&args.role(), &store.snapshot()),
        store: store.clone(),
        api: OnceLock::new(),
        global: OnceLock::new(),
        mirroring: Mirroring::new(
            store.clone(),
            args.role(),
            args.loopback(),
            quotas.unreserved_total(),
        ),
        quotas,
        views,
        connected: ConnectedProxies::new(http::max_authenticated_connections()),
        limits: Limits::new(http::max_authenticated_connections()),
        expiries: Expiries::default(),
        agents: Default::default(),
        rejected: watch::Sender::default(),
        metrics: XdsMetrics::default(),
        fanout,
        acks,
        uris: transport.map_or_else(Vec::new, |transport| {
            flags::zone_uris(transport.uris(), &args.zone).collect()
        }),
        ca_pem: {
            let transport = transport.cloned();
            Box::new(move || transport.as_ref().map_or_else(String::new, Transport::ca_pem))
        },
        instance,
        stop: tasks.token(),
    })
}

/// Returns an error if the store fails, and shuts it down gracefully on cancellation.
pub(crate) async fn supervise_store(store: Store, stop: CancellationToken) -> anyhow::Result<()> {
    tokio::select! {
        reason = store.failed() => anyhow::bail!("store failed: {reason}"),
        () = stop.cancelled() => {
            store.shutdown().await;
            Ok(())
        }
    }
}

fn authority(role: &Role) -> Arc<dyn Authority> {
    match role {
        Role::Standalone(_) => Arc::new(BuiltinAuthority),
        _ => Arc::new(NoAuthority),
    }
}

/// Authority of a federated zone. It generates no CAs, because the global manages meshes.
struct NoAuthority;

impl Authority for NoAuthority {
    fn builtin_ca(&self, mesh: &str, _: &str, _: CaParams) -> Result<CaPair, AuthorityError> {
        Err(AuthorityError::AtGlobal(mesh.to_owned()))
    }
}
