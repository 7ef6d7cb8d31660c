//! One replica of a zone's control plane, from its flags to its end.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use higuma_dns::{HostResolver, Sockets};
use higuma_model::Role;
use higuma_model::spec::CaTerms;
use higuma_rest::expiry::{self, Credentials};
use higuma_rest::{
    Api, Authority, AuthorityError, BuiltinAuthority, CaPair, Roles, Slots, members_tls, roles,
    router,
};
use higuma_serve::axum::{Router, middleware};
use higuma_serve::mutant::keeps_little;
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

use crate::data_folder;
use crate::flags::{self, RunArgs};
use crate::leader::global::{Following, Global};
use crate::leader::{Leader, adopt};
use crate::mutant::Mutant;
use crate::progress::{self, OwnProgress};
use crate::replica::acks::Acks;
use crate::replica::admission::Places;
use crate::replica::expiries::{self, Expiries};
use crate::replica::fanout::Fanout;
use crate::replica::limits::Limits;
use crate::replica::live::Live;
use crate::replica::metrics::XdsMetrics;
use crate::replica::others::{Replicas, Told};
use crate::replica::{ads, bootstrap, degraded, hosts, names, registrar, revoked};
use crate::start::{self, Start, TOO_EARLY};
use crate::view::{self, Followers, View};
use crate::zone::{Zone, random};

/// How long tasks may take to stop; streams are cut after three seconds.
const DRAIN: Duration = Duration::from_secs(8);

/// Proxies whose hosts are gone are found out by the kernel; pings find those that hang, and cost time for each.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// A store of one member leads itself; as soon as it can.
const ALONE: Timers = Timers {
    heartbeat: Duration::from_millis(50),
    election_min: Duration::from_millis(100),
    election_max: Duration::from_millis(200),
};

const DIAGNOSTICS_FLAGS: &str = "--diagnostics-port or --diagnostics-bind";

/// Runs until a signal or a failure.
///
/// # Errors
/// Whatever keeps the zone's control plane from running, with what to do about it.
pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    args.check_zone()?;
    args.check_auth()?;
    let mutant = mutant::from_environment(&Mutant::names())?;
    let transport = args.tls.transport(&[args.proxy_address()])?.context(
        "proxies and the global are reached with TLS only: give --tls-ca, --tls-cert and --tls-key",
    )?;
    let (transport, names) = args.replicas.named(transport, &args.zone)?;
    let members = args.replicas.members()?;
    let secrets_keys = args.secrets.read(SecretsKeys::parse)?;
    let offline_keys = args.offline_keys()?;
    let mut tasks = Tasks::new();
    let (ready, readiness) = watch::channel(Readiness::default());
    ready.send_modify(|ready| ready.wait("store", "the zone's state is not read yet"));
    let metrics = Metrics::new();
    let port = listen::bind(args.diagnostics_address(), "diagnostics", DIAGNOSTICS_FLAGS).await?;
    tasks.spawn("diagnostics", diagnostics::run(port, readiness, metrics.clone(), tasks.token()));
    let https = args.rest.https(args.bind, Some(&transport))?;
    let files = [transport.clone()].into_iter().chain(https.as_ref().map(|h| h.transport.clone()));
    let credentials = Credentials::new(files.clone());
    transport::follow(files, &metrics, &mut tasks);
    let roles = roles(args.rest.roles.as_deref(), &mut tasks)?;
    let rest = RestListeners::bind(args.rest_address(), https)?;
    let proxies = listen::bind(args.proxy_address(), "ADS", "--proxy-port or --bind").await?;
    let dns = dns_sockets(args.dns_address()).await?;
    let raft = raft(&args, &transport, names).await?;
    listen::all_bound();
    let options = options(&args, members, raft, secrets_keys, mutant.and_then(Mutant::of_store));
    // It may wait for long: for the other replicas, or to be added.
    let Some(store) = tasks.unless_stopped(open(options, &ready)).await? else {
        return tasks.run_until_signal(DRAIN).await;
    };
    let store = store?;
    data_folder::check(&args.role(), &store.snapshot(), &args.data_dir)?;
    metrics.register(|registry| registry.register_collector(store.collector()));
    let (leads_in, leads) = watch::channel(None);
    let zone = assemble(&args, &store, (offline_keys, leads), Some(&transport), &mut tasks);
    metrics.register(|registry| zone.metrics.register(registry));
    metrics.register(|registry| registry.register_collector(Box::new(zone.live.clone())));
    if let Some(answers) = with_others(&zone, &ready, &mut tasks) {
        store.tell(answers);
    }
    hosts::first_answers(&zone.views).await;
    tasks.spawn("registrar", registrar::run(zone.clone()));
    names::serve(&zone, dns, &metrics, &mut tasks)?;
    let routes = ads::router(zone.clone()).merge(bootstrap::router(zone.clone()));
    let server =
        HttpServer::new(proxies, routes).tls(transport.rustls_server(ClientAuth::Optional));
    let server = server.most_connections().small_buffers().pings(PING_INTERVAL, PING_TIMEOUT);
    tasks.spawn("ADS", server.run(tasks.token()));
    let (following_in, following) = watch::channel(None);
    let api = api(&zone, following, &args, (roles, credentials), (&metrics, &mut tasks));
    tasks.spawn("REST", rest.run(api, tasks.token()));
    begin(&zone, &ready);
    tasks.spawn("certificates", revoked::record_certificates(zone.clone(), transport.clone()));
    let global = Global {
        nodes: args.global.clone(),
        transport: Some(transport),
        mutant: mutant.and_then(Mutant::of_kds),
        following: following_in,
        ready,
    };
    let global = (!args.global.is_empty()).then_some(global);
    if global.is_none() {
        tracing::info!("no global: meshes and policies are written here");
    }
    tasks.spawn("leader", Leader { zone, leads: leads_in, global }.run());
    tasks.spawn("store", keep(store, tasks.token()));
    tasks.run_until_signal(DRAIN).await
}

/// The store is read. Whether proxies are served already is for the log and the readiness to say.
fn begin(zone: &Zone, ready: &watch::Sender<Readiness>) {
    let begun = zone.start.has_begun();
    ready.send_modify(|ready| {
        if !begun {
            ready.wait("global", TOO_EARLY);
        }
        ready.done("store");
    });
    if begun {
        let version = zone.store.snapshot().version();
        tracing::info!(zone = %zone.name, version, "serving proxies");
    } else {
        tracing::warn!(zone = %zone.name, "{TOO_EARLY}");
    }
}

/// The zone's REST API. Also starts the tasks that announce expiry.
fn api(
    zone: &Arc<Zone>,
    following: Following,
    args: &RunArgs,
    (roles, credentials): (watch::Receiver<Arc<Roles>>, Credentials),
    (metrics, tasks): (&Metrics, &mut Tasks),
) -> Router {
    tasks.spawn("credential notices", expiries::refresh(zone.clone(), credentials.clone()));
    let api = Arc::new(Api {
        store: zone.store.clone(),
        role: zone.role.clone(),
        authority: authority(&zone.role),
        progress: Arc::new(OwnProgress { zone: zone.clone(), following: following.clone() }),
        quota: args.state_quota,
        loopback: args.loopback(),
        localhost_is_admin: args.rest.localhost_is_admin,
        roles,
        version: env!("CARGO_PKG_VERSION"),
        mutant: None,
        slots: Slots::default(),
        credentials,
    });
    expiry::monitor(&api, metrics, tasks);
    let kds_routes = match zone.role {
        Role::Standalone(_) => adopt::no_global(),
        _ => adopt::router(zone.clone(), following),
    };
    let gate = middleware::from_fn_with_state(zone.clone(), start::gate);
    router(api, kds_routes).layer(gate)
}

async fn dns_sockets(address: SocketAddr) -> Result<Sockets, listen::ListenError> {
    let setting = "--dns-port or --bind";
    let udp = listen::bind_udp(address, "DNS", setting).await?;
    Ok(Sockets { udp, tcp: listen::bind(address, "DNS over TCP", setting).await? })
}

/// Where the other replicas reach this one, and how they are known.
type Raft = Option<(TcpListener, higuma_store::Tls)>;

async fn raft(
    args: &RunArgs,
    transport: &Transport,
    names: Option<MemberNames>,
) -> anyhow::Result<Raft> {
    if !args.replicas.are_several() {
        return Ok(None);
    }
    let address = args.replicas.raft_address(args.bind);
    let listener = listen::bind(address, "Raft", "--raft-port, --raft-bind").await?;
    Ok(Some((listener, members_tls(transport, names))))
}

pub(crate) fn options(
    args: &RunArgs,
    members: BTreeMap<u64, String>,
    raft: Raft,
    secrets_keys: SecretsKeys,
    mutant: Option<higuma_store::Mutant>,
) -> Options {
    let (folder, node) = (args.data_dir.clone(), args.replicas.node());
    let (members, timers) = match raft {
        Some(_) => (members, Timers::default()),
        None => (BTreeMap::from([(node, args.proxy_address().to_string())]), ALONE),
    };
    let (listener, tls) = raft.unzip();
    Options { folder, node, members, listener, tls, timers, secrets_keys, mutant }
}

/// Opens the zone's store. The only replica waits until it has read what it had; one of several learns from the
/// others what it missed.
pub(crate) async fn open(
    options: Options,
    ready: &watch::Sender<Readiness>,
) -> anyhow::Result<Store> {
    let retention = if keeps_little()? { Retention::LITTLE } else { Retention::default() };
    let is_alone = options.listener.is_none();
    if !is_alone {
        let why = match options.members.is_empty() {
            true => "the zone's replicas have not added this one: `higuma cluster add`",
            false => "the zone's replicas have not come together",
        };
        ready.send_modify(|ready| ready.wait("store", why));
    }
    let store = Store::open_with(options, retention).await?;
    if is_alone {
        let read = store.read(higuma_store::Consistency::Linearizable).await;
        read.context("the zone's own store does not answer")?;
    }
    Ok(store)
}

/// Starts what a replica does with the others; what it tells them.
fn with_others(
    zone: &Arc<Zone>,
    ready: &watch::Sender<Readiness>,
    tasks: &mut Tasks,
) -> Option<impl Fn(&[u8]) -> prost::bytes::Bytes + Send + Sync + use<>> {
    let standing = zone.replicas.as_ref()?.standing();
    tasks.spawn("quorum", degraded::report(zone.clone(), standing, ready.clone()));
    let followed = zone.clone();
    tasks.spawn("replicas", async move {
        let Some(replicas) = &followed.replicas else { return Ok(()) };
        replicas.follow(followed.store.clone(), followed.stop.clone()).await
    });
    tasks.spawn("start", start::with_others(zone.clone(), ready.clone()));
    let own = zone.replicas.as_ref()?.address(&zone.store);
    let own = own.map(|address| address.to_string()).unwrap_or_default();
    let (instance, role, acks) = (zone.instance.clone(), zone.role.clone(), zone.acks.clone());
    let views = zone.views.clone();
    let notices = zone.expiries.notices();
    Some(move |_: &[u8]| {
        let view = views.borrow().clone();
        let proxies = acks.proxies();
        let mut told = Told {
            instance: instance.to_string(),
            address: own.clone(),
            all_run: proxies.all_run_up_to(),
            report: Some(progress::report(&role, &view.snapshot, &proxies)),
            connected: proxies.connected.iter().copied().collect(),
            received_digest: Some(view.roster.received_digest),
        };
        told.report.get_or_insert_default().credentials = notices.borrow().clone();
        told.encode_to_vec().into()
    })
}

/// Without a transport there is no TLS, as in a simulation.
pub(crate) fn assemble(
    args: &RunArgs,
    store: &Store,
    (offline_keys, leads): (OfflineKeys, watch::Receiver<Option<Instant>>),
    transport: Option<&Transport>,
    tasks: &mut Tasks,
) -> Arc<Zone> {
    let first = View::new(&args.zone, args.loopback(), store.snapshot());
    let (views_in, views) = watch::channel(Arc::new(first));
    let (answers, hosts) = watch::channel(Arc::default());
    let (fanout, acks) = (Fanout::default(), Acks::new());
    acks.hand_out([], views.borrow().world.versions());
    let followers = Followers { views: views_in, fanout: fanout.clone(), acks: acks.clone() };
    tasks.spawn("view", view::follow(store.watch(), hosts, followers, tasks.token()));
    let resolver = HostResolver::System;
    let followed = hosts::follow(resolver, hosts::PACE, views.clone(), answers, tasks.token());
    tasks.spawn("addresses", followed);
    let instance = Arc::<str>::from(format!("{}-{:016x}", args.zone, random()));
    let several = args.replicas.are_several();
    Arc::new(Zone {
        replicas: several
            .then(|| Replicas::new(store.node(), instance.clone(), args.proxy_address())),
        places: Places::default(),
        leads,
        name: args.zone.as_str().into(),
        role: args.role(),
        loopback: args.loopback(),
        auth: args.dataplane_auth,
        offline_keys,
        quota: args.state_quota,
        start: Start::new(&args.role(), &store.snapshot()),
        store: store.clone(),
        views,
        live: Live::new(http::most_authenticated_connections()),
        limits: Limits::new(http::most_authenticated_connections()),
        expiries: Expiries::default(),
        rejected: watch::Sender::default(),
        metrics: XdsMetrics::default(),
        fanout,
        acks,
        uris: transport.map_or_else(Vec::new, |transport| {
            flags::of_zone(transport.uris(), &args.zone).collect()
        }),
        ca_pem: {
            let transport = transport.cloned();
            Box::new(move || transport.as_ref().map_or_else(String::new, Transport::ca_pem))
        },
        instance,
        stop: tasks.token(),
    })
}

/// Ends with the store's failure, or stops it in order.
pub(crate) async fn keep(store: Store, stop: CancellationToken) -> anyhow::Result<()> {
    tokio::select! {
        reason = store.failed() => anyhow::bail!("the store can't go on: {reason}"),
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

/// A zone that follows a global makes no CA: meshes are written there.
struct NoAuthority;

impl Authority for NoAuthority {
    fn builtin_ca(&self, mesh: &str, _: &str, _: CaTerms) -> Result<CaPair, AuthorityError> {
        Err(AuthorityError::AtGlobal(mesh.to_owned()))
    }
}
