//! Startup and shutdown of a global control plane node.

use std::sync::Arc;
use std::time::Duration;

use higuma_model::{Loopback, Quotas, Role};
use higuma_rest::expiry::{self, Credentials};
use higuma_rest::{
    Api, BuiltinAuthority, LocalCredential, Slots, members_tls, roles, stateful_set,
};
use higuma_serve::mutant::uses_small_log;
use higuma_serve::{
    Metrics, Readiness, RestListeners, Tasks, Transport, diagnostics, listen, mutant, transport,
};
use higuma_store::{Consistency, Options, Retention, SecretsKeys, Store};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::divergence;
use crate::flags::RunArgs;
use crate::mutant::Mutant;
use crate::zones::{self, ZoneRegistry, ZonesCollector};
use crate::{kds, kubernetes, zone_cas};

/// Graceful shutdown deadline. Leadership transfer takes up to 1.5 s and request draining up to 3
/// s.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// Interval between the linearizable reads that determine readiness.
const READINESS_INTERVAL: Duration = Duration::from_secs(1);
const NO_QUORUM: &str = "no leader with a quorum confirms this node's reads";

const WAITING_TO_JOIN: &str = "this node has not joined a cluster; run `higuma cluster add`";

const DIAGNOSTICS_FLAGS: &str = "--diagnostics-port or --diagnostics-bind";

/// Runs the node until it receives a signal or fails.
///
/// # Errors
/// Returns any fatal startup or runtime error.
pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    let args = args.with_pod_node()?;
    let (members, timers) = (args.members()?, args.timers.timers()?);
    let mutant = mutant::from_environment(&Mutant::names())?;
    let retention = if uses_small_log()? { Retention::SMALL } else { Retention::default() };
    let transport = args.transport()?;
    let https = args.rest.https(args.bind, transport.as_ref())?;
    let keys = args.secrets.read(SecretsKeys::parse)?;
    let mut tasks = Tasks::new();
    let (ready, readiness) = watch::channel(Readiness::default());
    let reason = if members.is_empty() { WAITING_TO_JOIN } else { "the cluster has not formed" };
    ready.send_modify(|ready| ready.wait("cluster", reason));
    let metrics = Metrics::new();
    let port = listen::bind(args.diagnostics_address(), "diagnostics", DIAGNOSTICS_FLAGS).await?;
    tasks.spawn("diagnostics", diagnostics::run(port, readiness, metrics.clone(), tasks.token()));
    let files = transport.clone().into_iter().chain(https.as_ref().map(|h| h.transport.clone()));
    let credentials = Credentials::new(files.clone());
    transport::spawn_reloaders(files, &metrics, &mut tasks);
    let roles = roles(args.rest.roles.as_deref(), &mut tasks)?;
    let rest = RestListeners::bind(args.rest_address(), https)?;
    let raft = listen::bind(args.raft_address(), "Raft", "--raft-port, --raft-bind").await?;
    let kds = listen::bind(args.kds_address(), "KDS", "--kds-port or --bind").await?;
    tracing::info!(node = args.node_id, members = ?members, "starting");
    listen::notify_ready();

    let tls = transport.as_ref().map(|transport| members_tls(transport, args.member_names()));
    let options = Options {
        data_dir: args.data_dir.clone(),
        node: args.node_id,
        members,
        listener: Some(raft),
        tls,
        timers,
        secrets_keys: keys,
        mutant: mutant.and_then(Mutant::as_store),
    };
    // Opening can block for a long time while waiting for peers or for `higuma cluster add`.
    let Some(store) = tasks.unless_stopped(Store::open_with(options, retention)).await? else {
        return tasks.run_until_signal(SHUTDOWN_TIMEOUT).await;
    };
    let index = args.kubernetes.pod_index;
    let store = store.map_err(|error| stateful_set::on_error(error, index, &args.data_dir))?;
    if let Some(zone) = store.snapshot().standalone_zone() {
        anyhow::bail!(
            "data directory {} belongs to a standalone zone: start it with `higuma remote run --zone {zone}`",
            args.data_dir.display()
        );
    }

    metrics.register(|registry| registry.register_collector(store.collector()));
    tracing::info!(cluster = %store.cluster_id(), rest = %args.rest_address(), "running");

    tasks.spawn("divergence", divergence::monitor(store.clone(), metrics.clone(), tasks.token()));
    let zone_registry = serve_zones(&store, &args, &metrics, (kds, transport), &mut tasks);
    zone_registry.reports.share_credentials(&credentials);
    tasks.spawn("readiness", track_readiness(zone_registry.clone(), ready.clone(), tasks.token()));
    let local_credential = LocalCredential::generate(&args.data_dir, args.rest_address())?;
    let api = Arc::new(Api {
        store: store.clone(),
        role: Role::Global,
        authority: Arc::new(BuiltinAuthority),
        progress: Arc::new(zone_registry.reports.clone()),
        quotas: zone_registry.quotas.clone(),
        safe_mode: args.safe_mode,
        kubernetes: kubernetes::connect(&args.kubernetes, &zone_registry.quotas).await?,
        loopback: Loopback::Denied,
        localhost_is_admin: args.rest.localhost_is_admin,
        local_credential: Some(local_credential.clone()),
        roles,
        version: env!("CARGO_PKG_VERSION"),
        mutant: mutant.and_then(Mutant::as_rest),
        slots: Slots::default(),
        credentials,
    });
    expiry::monitor(&api, &metrics, &mut tasks);
    kubernetes::start(&args.kubernetes, &api, ready, &mut tasks);
    let router = zones::router(api, zone_registry);
    let rest = rest.run(router, tasks.token(), || local_credential.publish());
    tasks.spawn("REST and store", serve_until_shutdown(store, rest, tasks.token()));
    tasks.run_until_signal(SHUTDOWN_TIMEOUT).await
}

/// Starts the KDS server and the zone background tasks.
fn serve_zones(
    store: &Store,
    args: &RunArgs,
    metrics: &Metrics,
    (listener, tls): (TcpListener, Option<Transport>),
    tasks: &mut Tasks,
) -> ZoneRegistry {
    if args.safe_mode {
        tracing::warn!("running in safe mode: zones cannot connect");
        let mut zone_registry = ZoneRegistry::new(store.clone());
        zone_registry.quotas = args.quotas();
        return zone_registry;
    }

    let (zone_registry, routes) = spawn_zone_tasks(store, args.quotas(), metrics, tasks);
    let renewal = kubernetes::renewal(store.clone(), args.ca_dir.clone(), tls.clone());
    let routes = routes.prepare().into_axum_router().merge(renewal).into();
    let authenticator = args.zone_authenticator();
    let server =
        kds::serve(listener, routes, zone_registry.clone(), tls, authenticator, tasks.token());
    tasks.spawn("KDS", server);
    zone_registry
}

/// Starts the zone background tasks and returns the KDS routes.
pub(crate) fn spawn_zone_tasks(
    store: &Store,
    quotas: Arc<Quotas>,
    metrics: &Metrics,
    tasks: &mut Tasks,
) -> (ZoneRegistry, Routes) {
    let mut zone_registry = ZoneRegistry::new(store.clone());
    zone_registry.quotas = quotas;
    let collector = ZonesCollector(zone_registry.clone());
    metrics.register(|registry| registry.register_collector(Box::new(collector)));
    let insights = zones::run_insights(zone_registry.clone(), tasks.token());
    tasks.spawn("zone insights", insights);
    tasks.spawn("zone leases", zones::run_leases(zone_registry.clone(), tasks.token()));
    tasks.spawn("zone CAs", zone_cas::run(zone_registry.clone(), tasks.token()));
    tasks.spawn("Secrets", crate::secrets::run(store.clone(), tasks.token()));
    let routes = higuma_kds::server(store.watch(), Arc::new(zone_registry.clone()), tasks.token());
    (zone_registry, routes)
}

/// Serves REST until `stop` or a store failure. On shutdown, transfers leadership and drains
/// requests before closing the store, so that a planned restart causes no failed writes.
async fn serve_until_shutdown(
    store: Store,
    rest: impl Future<Output = anyhow::Result<()>>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let transfer = async {
        stop.cancelled().await;
        store.step_down().await;
        anyhow::Ok(())
    };
    tokio::select! {
        reason = store.failed() => anyhow::bail!("store failed: {reason}"),
        served = async { tokio::try_join!(rest, transfer) } => drop(served?),
    };
    store.shutdown().await;
    Ok(())
}

/// Reports the node as ready, and lets it serve zones, while a leader with a quorum confirms its
/// reads.
async fn track_readiness(
    zones: ZoneRegistry,
    ready: watch::Sender<Readiness>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let store = &zones.store;
    let confirm_reads = async {
        loop {
            match store.read(Consistency::Linearizable).await {
                Ok(_) => {
                    ready.send_modify(|ready| ready.done("cluster"));
                    tokio::time::sleep(READINESS_INTERVAL).await;
                }
                // The read has already waited for a leader.
                Err(_) => {
                    ready.send_modify(|ready| ready.wait("cluster", NO_QUORUM));
                    zones.report_quorum_lost();
                }
            }
        }
    };
    let log_leaders = async {
        let mut leader = None;
        // If Raft stops, the store task reports the error.
        while let Ok(current) = store.leader_changed(leader).await {
            leader = current;
            tracing::info!(leader, "leader changed");
        }
    };
    stop.run_until_cancelled(async { tokio::join!(confirm_reads, log_leaders) }).await;
    Ok(())
}
