//! Protocol tests, both step by step and against a simulated Envoy.

mod client;
mod property;

use envoy_types::pb::envoy::config::cluster::v3::Cluster;
use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener, filter};
use envoy_types::pb::envoy::config::route::v3::{
    Route, RouteAction, RouteConfiguration, VirtualHost, route, route_action,
};
use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as http;
use envoy_types::pb::envoy::extensions::filters::network::tcp_proxy::v3::{TcpProxy, tcp_proxy};
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::Secret;
use envoy_types::pb::google::rpc::Status;
use envoy_types::util::pack_any;
use higuma_api::enforcement::Enforcement;
use higuma_model::message;
use higuma_policy::plan::Access;

use super::*;
use crate::config::{References, Resources};
use crate::plan::{Authorization, EgressChain};
use ResourceType::{
    Cluster as Cds, Endpoints as Eds, Listener as Lds, Route as Rds, Secret as Sds,
};

/// Builds a configuration from `name@content` or `name@content>cluster,cluster` entries. For
/// listeners, `>/route` refers to a route and `>!` marks a placeholder.
pub(super) fn config(clusters: &str, listeners: &str, routes: &str) -> Config {
    let mut config = Config::default();
    for (name, bytes, _) in parse_specs(clusters) {
        let cluster = message!(Cluster {
            name: name.into(),
            alt_stat_name: bytes.into(),
            eds_cluster_config: Some(Default::default()),
        });
        config.clusters.insert(name.into(), Encoded::new(cluster, References::default()));
        let endpoints = message!(ClusterLoadAssignment { cluster_name: name.into() });
        config.endpoints.insert(name.into(), Encoded::new(endpoints, References::default()));
    }
    for (name, bytes, used) in parse_specs(listeners) {
        let filters = used.iter().filter(|name| **name != "!").copied().map(filter_to).collect();
        let filter_chains = vec![message!(FilterChain { filters })];
        let uses = match used.first().and_then(|name| name.strip_prefix('/')) {
            Some(route) => References { routes: vec![route.into()], ..References::default() },
            None if used == ["!"] => References { is_placeholder: true, ..References::default() },
            None => References::clusters(used.iter().map(|name| (*name).into())),
        };
        let listener =
            message!(Listener { name: name.into(), stat_prefix: bytes.into(), filter_chains });
        config.listeners.insert(name.into(), Encoded::new(listener, uses));
    }
    for (name, bytes, used) in parse_specs(routes) {
        let routes = used.iter().copied().map(route_to).collect();
        let virtual_hosts = vec![message!(VirtualHost { name: bytes.into(), routes })];
        let uses = References::clusters(used.iter().map(|name| (*name).into()));
        let route = message!(RouteConfiguration { name: name.into(), virtual_hosts });
        config.routes.insert(name.into(), Encoded::new(route, uses));
    }
    config
}

/// Builds a network filter that refers to a cluster or a `/route`.
fn filter_to(target: &str) -> Filter {
    let config = if let Some(route) = target.strip_prefix('/') {
        let rds = message!(http::Rds { route_config_name: route.into() });
        let route_specifier = Some(http::http_connection_manager::RouteSpecifier::Rds(rds));
        pack_any(message!(http::HttpConnectionManager { route_specifier }))
    } else {
        let cluster_specifier = Some(tcp_proxy::ClusterSpecifier::Cluster(target.into()));
        pack_any(message!(TcpProxy { cluster_specifier }))
    };
    message!(Filter { config_type: Some(filter::ConfigType::TypedConfig(config)) })
}

fn route_to(cluster: &str) -> Route {
    let cluster_specifier = Some(route_action::ClusterSpecifier::Cluster(cluster.into()));
    let action = message!(RouteAction { cluster_specifier });
    message!(Route { action: Some(route::Action::Route(action)) })
}

fn parse_specs(text: &str) -> Vec<(&str, &str, Vec<&str>)> {
    text.split_whitespace()
        .map(|spec| {
            let (head, used) = spec.split_once('>').unwrap_or((spec, ""));
            let (name, bytes) = head.split_once('@').unwrap_or((head, ""));
            (name, bytes, used.split(',').filter(|name| !name.is_empty()).collect())
        })
        .collect()
}

fn secrets(names: &[&str]) -> Resources {
    let secret = |name: &&str| {
        let secret = message!(Secret { name: (*name).into() });
        (Arc::<str>::from(*name), Encoded::new(secret, References::default()))
    };
    names.iter().map(secret).collect()
}

fn at_version(local: u64) -> Versions {
    Versions { local, ..Versions::default() }
}

fn subscribe(kind: ResourceType, names: &[&str]) -> DeltaDiscoveryRequest {
    message!(DeltaDiscoveryRequest {
        type_url: kind.url(),
        resource_names_subscribe: names.iter().map(|name| (*name).to_owned()).collect(),
    })
}

fn ack(response: &DeltaDiscoveryResponse) -> DeltaDiscoveryRequest {
    message!(DeltaDiscoveryRequest {
        type_url: response.type_url.clone(),
        response_nonce: response.nonce.clone(),
    })
}

fn nack(response: &DeltaDiscoveryResponse, message: &str) -> DeltaDiscoveryRequest {
    let error = message!(Status { message: message.to_owned() });
    message!(DeltaDiscoveryRequest { error_detail: Some(error), ..ack(response) })
}

/// Summarizes each response as `Cluster +a +b -c`.
fn summarize(responses: &[DeltaDiscoveryResponse]) -> Vec<String> {
    let describe = |response: &DeltaDiscoveryResponse| {
        let mut text = format!("{:?}", ResourceType::from_url(&response.type_url).unwrap());
        for resource in &response.resources {
            text += &format!(" +{}", resource.name);
        }
        for name in &response.removed_resources {
            text += &format!(" -{name}");
        }
        text
    };
    responses.iter().map(describe).collect()
}

impl Session {
    fn request(&mut self, request: DeltaDiscoveryRequest) -> Vec<DeltaDiscoveryResponse> {
        self.on_request(&request).expect("valid request")
    }
}

/// Returns a session whose client has acknowledged `config` at version 1.
fn synced_session(config: &Config) -> Session {
    let mut session = Session::new();
    let mut client = client::Client::default();
    session.on_config(config.clone(), at_version(1));
    client.connect();
    client.run_until_idle(&mut session);
    assert_eq!(session.acked_version(), Some(at_version(1)));
    session
}

#[test]
fn initial_sync() {
    let mut config = config("a", "l>a m>/r", "r>a");
    config.secrets = secrets(&["identity"]);
    let mut session = Session::new();
    assert_eq!(
        summarize(&session.on_config(config.clone(), at_version(7))),
        Vec::<String>::new(),
        "no subscriptions yet"
    );
    let cds = session.request(subscribe(Cds, &[]));
    assert_eq!(summarize(&cds), ["Cluster +a"]);
    assert_eq!(cds[0].system_version_info, "0/7");
    let eds = session.request(subscribe(Eds, &["a"]));
    assert_eq!(summarize(&eds), ["Endpoints +a"]);
    let sds = session.request(subscribe(Sds, &["identity"]));
    assert_eq!(summarize(&sds), ["Secret +identity"]);
    assert_eq!(summarize(&session.request(ack(&sds[0]))), [""; 0]);
    assert_eq!(summarize(&session.request(ack(&cds[0]))), [""; 0]);
    assert_eq!(
        summarize(&session.request(subscribe(Lds, &[]))),
        [""; 0],
        "listeners wait for endpoints"
    );
    let lds = session.request(ack(&eds[0]));
    assert_eq!(summarize(&lds), ["Listener +l +m"]);
    let rds = session.request(subscribe(Rds, &["r"]));
    assert_eq!(summarize(&rds), ["Route +r"]);
    session.request(ack(&lds[0]));
    assert_eq!(session.acked_version(), None);
    session.request(ack(&rds[0]));
    assert_eq!(session.acked_version(), Some(at_version(7)));
}

#[test]
fn plaintext_cluster_never_gets_the_endpoints_that_need_mtls() {
    let plaintext = config("a", "l>a", "");
    let mut session = synced_session(&plaintext);

    let mut secured = plaintext.clone();
    let cluster = message!(Cluster { name: "a".into(), alt_stat_name: "mtls".into() });
    let refs = References { has_mtls: true, ..References::default() };
    secured.clusters.insert("a".into(), Encoded::new(cluster, refs));
    let with_ingress = message!(ClusterLoadAssignment {
        cluster_name: "a".into(),
        endpoints: vec![Default::default()],
    });
    secured.endpoints.insert("a".into(), Encoded::new(with_ingress, References::default()));

    let warming = session.on_config(secured.clone(), at_version(2));
    assert_eq!(summarize(&warming), ["Cluster +a", "Endpoints +a"]);
    assert_eq!(warming[1].resources[0].version, plaintext.endpoints["a"].version());
    assert_eq!(summarize(&session.request(ack(&warming[1]))), [""; 0]);

    let warm = session.request(ack(&warming[0]));
    assert_eq!(summarize(&warm), ["Endpoints +a"]);
    assert_eq!(warm[0].resources[0].version, secured.endpoints["a"].version());
    assert_eq!(session.acked_version(), Some(at_version(1)));
    session.request(ack(&warm[0]));
    assert_eq!(session.acked_version(), Some(at_version(2)));
}

#[test]
fn listeners_are_warm_after_the_responses_to_their_routes_and_secrets() {
    let mut config = config("", "l>/r", "r");
    config.secrets = secrets(&["identity"]);
    let mut session = Session::new();
    session.on_config(config, at_version(1));
    let cds = session.request(subscribe(Cds, &[]));
    session.request(ack(&cds[0]));
    assert!(!session.are_listeners_warm(), "the listeners were not requested");

    // Envoy subscribes to the dependencies of a listener before it acknowledges the listener.
    let lds = session.request(subscribe(Lds, &[]));
    assert!(!session.are_listeners_warm(), "the listeners are in flight");
    let rds = session.request(subscribe(Rds, &["r"]));
    let sds = session.request(subscribe(Sds, &["identity"]));
    session.request(ack(&lds[0]));
    assert!(!session.are_listeners_warm(), "the route is in flight");
    session.request(nack(&rds[0], "invalid"));
    assert!(!session.are_listeners_warm(), "the secret is in flight");

    session.request(ack(&sds[0]));
    assert!(session.are_listeners_warm(), "a rejection also ends the warming");
}

#[test]
fn responds_to_empty_wildcard_and_missing_name() {
    let mut session = Session::new();
    session.on_config(Config::default(), at_version(1));
    let cds = session.request(subscribe(Cds, &[]));
    assert_eq!(summarize(&cds), ["Cluster"]);
    assert_eq!(session.request(ack(&cds[0])), []);
    let eds = session.request(subscribe(Eds, &["gone"]));
    assert_eq!(summarize(&eds), ["Endpoints -gone"]);
    assert_eq!(session.request(ack(&eds[0])), [], "reported only once");
    assert_eq!(
        summarize(&session.request(subscribe(Eds, &["gone"]))),
        ["Endpoints -gone"],
        "reported on resubscribe"
    );
    let lds = session.request(subscribe(Lds, &[]));
    assert_eq!(session.acked_version(), None, "the last ACK is outstanding");
    session.request(ack(&lds[0]));
    assert_eq!(session.acked_version(), Some(at_version(1)));
}

/// An empty name list means a wildcard only in the first request of a type.
#[test]
fn later_empty_request_is_not_wildcard() {
    let mut session = Session::new();
    session.on_config(config("a b", "", ""), at_version(1));
    let cds = session.request(subscribe(Cds, &["a"]));
    assert_eq!(summarize(&cds), ["Cluster +a"]);
    assert_eq!(session.request(ack(&cds[0])), []);
    assert_eq!(summarize(&session.request(subscribe(Cds, &["*"]))), ["Cluster +b"]);
    assert_eq!(summarize(&session.request(subscribe(Eds, &[]))), [""; 0]);
}

#[test]
fn noop_versions_need_no_ack() {
    let same = config("a", "l>a", "");
    let mut session = synced_session(&same);
    assert_eq!(session.on_config(same.clone(), at_version(2)), []);
    assert_eq!(session.acked_version(), Some(at_version(2)));
    let changed = session.on_config(config("a@2", "l>a", ""), at_version(3));
    let expected = ["Cluster +a", "Endpoints +a"];
    assert_eq!(summarize(&changed), expected, "Envoy needs the endpoints before it ACKs clusters");
    session.on_config(config("a@2", "l>a", ""), at_version(4));
    session.request(ack(&changed[0]));
    assert_eq!(session.acked_version(), Some(at_version(2)), "version 3 is not fully acknowledged");
    session.request(ack(&changed[1]));
    assert_eq!(session.acked_version(), Some(at_version(4)));
}

/// Invariant 13: additions before removals.
#[test]
fn additions_before_removals() {
    let mut session = synced_session(&config("old", "l>old m>/r", "r>old"));
    let cds = session.on_config(config("new", "l>new m>/r", "r>new"), at_version(2));
    assert_eq!(summarize(&cds), ["Cluster +new"]);
    assert_eq!(session.request(ack(&cds[0])), []);
    let eds = session.request(subscribe(Eds, &["new"]));
    let both = session.request(ack(&eds[0]));
    assert_eq!(summarize(&both), ["Listener +l", "Route +r"]);
    assert_eq!(session.request(ack(&both[0])), [], "the route still uses the old cluster");
    assert_eq!(summarize(&session.request(ack(&both[1]))), ["Cluster -old"]);
}

#[test]
fn keeps_cluster_while_removed_listener_drains() {
    let mut session = synced_session(&config("a b", "l>/r m>b", "r>a"));
    let lds = session.on_config(config("b", "m>b", ""), at_version(2));
    assert_eq!(summarize(&lds), ["Listener -l"]);
    assert_eq!(session.request(ack(&lds[0])), [], "the route still uses the cluster");
    assert_eq!(session.acked_version(), Some(at_version(2)));
    let mut drained = subscribe(Rds, &[]);
    drained.resource_names_unsubscribe = vec!["r".to_owned()];
    assert_eq!(summarize(&session.request(drained)), ["Cluster -a"]);
}

#[test]
fn keeps_listener_while_service_has_no_instances() {
    let (present, absent) = (config("a", "l>/r", "r>a"), config("a", "l@closed>!", ""));
    let mut session = synced_session(&present);
    assert_eq!(session.on_config(absent.clone(), at_version(2)), []);
    assert_eq!(session.acked_version(), Some(at_version(2)));
    assert_eq!(session.on_config(present.clone(), at_version(3)), [], "the listener is unchanged");
    session.on_config(absent.clone(), at_version(4));
    let other = session.on_config(config("a", "l@tcp>a", ""), at_version(5));
    assert_eq!(summarize(&other), ["Listener +l"], "the protocol changed");
    // A new client gets the placeholder first, then the real listener.
    let mut session = synced_session(&absent);
    assert_eq!(summarize(&session.on_config(present.clone(), at_version(2))), ["Listener +l"]);
}

/// Invariant 12: a rejected resource is not resent, and the previous version stays in effect.
#[test]
fn nack_keeps_last_acked_config() {
    let mut session = synced_session(&config("a", "l>a", ""));
    let lds = session.on_config(config("b", "l@bad>b", ""), at_version(2));
    assert_eq!(summarize(&lds), ["Cluster +b"]);
    session.request(ack(&lds[0]));
    let eds = session.request(subscribe(Eds, &["b"]));
    let bad = session.request(ack(&eds[0]));
    assert_eq!(summarize(&bad), ["Listener +l"]);
    assert_eq!(session.request(nack(&bad[0], "no such filter")), [], "cluster a is still used");
    let nacks = session.nacks();
    assert_eq!((nacks.len(), nacks[0].kind, &*nacks[0].name), (1, Lds, "l"));
    assert_eq!(nacks[0].error, "no such filter");
    assert_eq!(
        session.on_config(config("b", "l@bad>b", ""), at_version(3)),
        [],
        "content is unchanged"
    );
    assert_eq!(session.acked_version(), Some(at_version(1)));
    let good = session.on_config(config("b", "l@good>b", ""), at_version(4));
    assert_eq!(summarize(&good), ["Listener +l"]);
    assert_eq!(summarize(&session.request(ack(&good[0]))), ["Cluster -a"]);
    assert_eq!((session.nacks(), session.acked_version()), (Vec::new(), Some(at_version(4))));
}

#[test]
fn does_not_resend_earlier_rejected_version() {
    let mut session = synced_session(&config("a", "l>a", ""));
    for (local, bytes) in [(2, "bad"), (3, "worse")] {
        let sent = session.on_config(config("a", &format!("l@{bytes}>a"), ""), at_version(local));
        assert_eq!(summarize(&sent), ["Listener +l"]);
        assert_eq!(session.request(nack(&sent[0], bytes)), []);
    }
    assert_eq!(session.on_config(config("a", "l@bad>a", ""), at_version(4)), []);
    let nacks = session.nacks();
    assert_eq!((nacks.len(), &*nacks[0].error), (1, "bad"), "the original error");
    assert_eq!(session.acked_version(), Some(at_version(1)));
}

/// Repeated NACKs of new versions must not exhaust the server's memory.
#[test]
fn bounds_nacks_and_keeps_current_one() {
    let mut session = synced_session(&config("a", "l>a", ""));
    for local in 2..3000 {
        let sent = session.on_config(config("a", &format!("l@{local}>a"), ""), at_version(local));
        assert_eq!(summarize(&sent), ["Listener +l"]);
        assert_eq!(session.request(nack(&sent[0], "no")), []);
        assert!(
            session.subscription(Lds).rejected_count() <= subscription::MAX_REJECTED + 1,
            "at {local}"
        );
    }
    assert_eq!(
        session.on_config(config("a", "l@2999>a", ""), at_version(3000)),
        [],
        "the latest NACK is kept"
    );
}

#[test]
fn isolates_invalid_resource() {
    let mut session = Session::new();
    session.on_config(config("a bad c d", "l>a m>bad", ""), at_version(1));
    let mut sent = session.request(subscribe(Cds, &[]));
    let mut steps = Vec::new();
    while let Some(response) = sent.pop() {
        steps.extend(summarize(std::slice::from_ref(&response)));
        let is_invalid = response.resources.iter().any(|resource| resource.name == "bad");
        let reply = if is_invalid { nack(&response, "bad") } else { ack(&response) };
        sent = session.request(reply);
    }
    let expected =
        ["Cluster +a +bad +c +d", "Cluster +a +bad", "Cluster +a", "Cluster +bad", "Cluster +c +d"];
    assert_eq!(steps, expected);
    let eds = session.request(subscribe(Eds, &["a", "c", "d"]));
    session.request(ack(&eds[0]));
    let lds = session.request(subscribe(Lds, &[]));
    assert_eq!(summarize(&lds), ["Listener +l"], "m refers to the rejected cluster");
}

/// Sends an egress the clusters `MESH-NAME`. It rejects those with `bad` in their name, with the error that `describe`
/// returns for them. Returns how often it was sent such a cluster.
fn load_at_egress(
    session: &mut Session,
    names: &[String],
    describe: impl Fn(&[&str]) -> String,
) -> usize {
    let mut config = Config::default();
    for name in names {
        let (mesh, _) = name.trim_start_matches("external|").split_once('-').unwrap();
        let cluster = message!(Cluster { name: name.clone() });
        let refs = References { mesh: Some(mesh.into()), ..References::default() };
        config.clusters.insert(name.as_str().into(), Encoded::new(cluster, refs));
    }
    session.on_config(config, at_version(1));

    let mut failed_loads = 0;
    let mut sent = session.request(subscribe(Cds, &[]));
    while let Some(response) = sent.pop() {
        let names = response.resources.iter().map(|resource| resource.name.as_str());
        let invalid = Vec::from_iter(names.filter(|name| name.contains("bad")));
        failed_loads += invalid.len();
        let reply =
            if invalid.is_empty() { ack(&response) } else { nack(&response, &describe(&invalid)) };
        sent = session.request(reply);
    }
    failed_loads
}

/// Returns Envoy's error for these clusters, with room for about ten.
fn truncated_error(invalid: &[&str]) -> String {
    let reasons = Vec::from_iter(invalid.iter().map(|name| format!("{name}: {:x<400}", "")));
    let error = format!("Error adding/updating cluster(s) {}", reasons.join(", "));
    error.chars().take(4096).collect()
}

#[test]
fn few_invalid_clusters_cost_only_themselves() {
    let mut names = Vec::from_iter((0..15).map(|number| format!("a-{number:03}bad")));
    names.extend(["a-007good", "a-good", "b-good"].map(str::to_owned));

    let mut session = Session::new();
    load_at_egress(&mut session, &names, truncated_error);

    let nacks = session.nacks();
    assert_eq!(Vec::from_iter(nacks.iter().map(|nack| &*nack.name)), names[..15]);
    assert_eq!(nacks[1].error, format!("a-001bad: {:x<400}", ""));
    assert!(names[15..].iter().all(|name| session.subscription(Cds).has(name)));
}

#[test]
fn many_invalid_clusters_are_not_all_loaded_again() {
    let mut names = Vec::from_iter((0..1000).map(|number| format!("external|a-{number:03}bad|")));
    names.extend(('b'..='z').map(|mesh| format!("external|{mesh}-good|")));
    names.push("a-other-zone".to_owned());

    let mut session = Session::new();
    let failed_loads = load_at_egress(&mut session, &names, truncated_error);
    assert!(failed_loads < 2000, "{failed_loads}");

    let nacks = session.nacks();
    assert_eq!(Vec::from_iter(nacks.iter().map(|nack| &*nack.name)), names[..1000]);
    assert_eq!(nacks[999].certainty, Certainty::Suspected);
    assert!(names[1000..].iter().all(|name| session.subscription(Cds).has(name)));
}

#[test]
fn error_cannot_blame_the_cluster_of_another_mesh() {
    let names = ["a-bad", "a-good", "b-good"].map(str::to_owned);
    let describe = |_: &[&str]| "Error adding/updating cluster(s) a-bad: x, b-good: y".to_owned();

    let mut session = Session::new();
    load_at_egress(&mut session, &names, describe);
    assert_eq!(Vec::from_iter(session.nacks().iter().map(|nack| &*nack.name)), ["a-bad"]);
    assert!(session.subscription(Cds).has("b-good"));
}

#[test]
fn reconnect_resumes_from_initial_versions() {
    let config = config("a b@2", "l>a", "");
    let known = |pairs: &[(&str, &str)]| -> std::collections::HashMap<String, String> {
        pairs.iter().map(|(name, version)| ((*name).to_owned(), (*version).to_owned())).collect()
    };
    let mut session = Session::new();
    session.on_config(config.clone(), at_version(5));
    let mut cds = subscribe(Cds, &[]);
    let same = config.clusters["a"].version();
    cds.initial_resource_versions = known(&[("a", same), ("b", "old"), ("c", "old")]);
    let sent = session.request(cds);
    assert_eq!(summarize(&sent), ["Cluster +b"]);
    assert_eq!(session.request(ack(&sent[0])), [], "unknown listeners may still use c");
    let mut eds = subscribe(Eds, &["a", "b"]);
    let version = |name: &str| config.endpoints[name].version().to_owned();
    eds.initial_resource_versions = known(&[("a", &version("a")), ("b", &version("b"))]);
    let warm = session.request(eds);
    assert_eq!(summarize(&warm), ["Endpoints +b"], "the changed cluster needs its endpoints");
    assert_eq!(session.request(ack(&warm[0])), []);
    let mut lds = subscribe(Lds, &[]);
    let same = config.listeners["l"].version();
    lds.initial_resource_versions = known(&[("l", same), ("gone", "old")]);
    let removed = session.request(lds);
    assert_eq!(summarize(&removed), ["Listener"], "the initial response");
    let removed = session.request(ack(&removed[0]));
    assert_eq!(summarize(&removed), ["Listener -gone"]);
    assert_eq!(summarize(&session.request(ack(&removed[0]))), ["Cluster -c"]);
    assert_eq!(session.acked_version(), Some(at_version(5)));
}

#[test]
fn ignores_stale_nonce() {
    let mut session = Session::new();
    session.on_config(config("a", "", ""), at_version(1));
    let cds = session.request(subscribe(Cds, &[]));
    let mut stale = nack(&cds[0], "from another stream");
    stale.response_nonce = "77".to_owned();
    assert_eq!(session.request(stale), []);
    assert_eq!(session.nacks(), []);
    session.request(ack(&cds[0]));
    assert_eq!(session.on_config(config("a", "", ""), at_version(2)), []);
}

#[test]
fn rejects_unknown_type_and_too_many_names() {
    let mut session = Session::new();
    let mut request = subscribe(Cds, &[]);
    request.type_url = "type.googleapis.com/envoy.service.runtime.v3.Runtime".to_owned();
    let error = session.on_request(&request).unwrap_err().to_string();
    assert!(error.contains("Runtime") && error.contains("not served"), "{error}");
    let names: Vec<String> = (0..=MAX_NAMES).map(|name| name.to_string()).collect();
    let mut request = subscribe(Eds, &[]);
    request.resource_names_subscribe = names;
    assert_eq!(session.on_request(&request), Err(RequestError::TooManyNames(Eds.url())));
}

#[test]
fn rejects_oversized_names() {
    let long = |n: usize| format!("{n}{}", "x".repeat(MAX_NAMES_BYTES / 4));
    let mut session = Session::new();
    assert_eq!(session.on_request(&subscribe(Eds, &[&long(1), &long(2), &long(3)])), Ok(vec![]));
    let error = session.on_request(&subscribe(Eds, &[&long(4)])).unwrap_err();
    assert_eq!(error, RequestError::TooManyNames(Eds.url()), "the limit is cumulative");

    let mut session = Session::new();
    let mut request = subscribe(Eds, &["a"]);
    let versions = (1..=8).map(|n| (long(n), "1".to_owned()));
    request.initial_resource_versions = versions.collect();
    request.resource_names_subscribe.extend(request.initial_resource_versions.keys().cloned());
    assert!(session.on_request(&request).is_err());
}

#[test]
fn responses_are_bounded() {
    let mut config = Config::default();
    let long = "x".repeat(MAX_RESPONSE_BYTES / 3);
    for name in ["a", "b", "c", "d"] {
        let cluster = message!(Cluster { name: name.into(), alt_stat_name: long.clone() });
        config.clusters.insert(name.into(), Encoded::new(cluster, References::default()));
    }
    let mut session = Session::new();
    session.on_config(config.clone(), at_version(1));
    let first = session.request(subscribe(Cds, &[]));
    assert_eq!(summarize(&first), ["Cluster +a +b"]);
    assert_eq!(summarize(&session.request(ack(&first[0]))), ["Cluster +c +d"]);
}

/// If a cluster or listener changed during a reconnect, Envoy needs its unchanged endpoints or
/// routes again. Until then the cluster is empty and the listener denies everything.
#[test]
fn resends_dependents_after_reconnect() {
    let known = |kind: ResourceType, names: &[&str], config: &Config| {
        let versions = config.resources(kind).iter();
        let versions =
            versions.map(|(name, encoded)| (name.to_string(), encoded.version().to_owned()));
        message!(DeltaDiscoveryRequest {
            initial_resource_versions: versions.collect(),
            ..subscribe(kind, names)
        })
    };
    let (before, after) = (config("a", "l>/r", "r>a"), config("a@2", "l@2>/r", "r>a"));
    let mut session = Session::new();
    session.on_config(after, at_version(1));
    let cds = session.request(known(Cds, &[], &before));
    assert_eq!(summarize(&cds), ["Cluster +a"]);
    assert_eq!(summarize(&session.request(ack(&cds[0]))), [""; 0]);
    let eds = session.request(known(Eds, &["a"], &before));
    assert_eq!(summarize(&eds), ["Endpoints +a"], "the cluster changed");
    assert_eq!(summarize(&session.request(ack(&eds[0]))), [""; 0]);
    let lds = session.request(known(Lds, &[], &before));
    assert_eq!(summarize(&lds), ["Listener +l"]);
    assert_eq!(summarize(&session.request(ack(&lds[0]))), [""; 0]);
    let rds = session.request(known(Rds, &["r"], &before));
    assert_eq!(summarize(&rds), ["Route +r"], "the listener changed");
    session.request(ack(&rds[0]));
    assert_eq!(session.acked_version(), Some(at_version(1)));
}

#[test]
fn resumed_client_gets_updates_before_a_whole_configuration() {
    let resume = |kind: ResourceType, names: &[&str]| {
        let subscribed = if matches!(kind, Cds | Lds) { &[] } else { names };
        let versions = names.iter().map(|name| ((*name).to_owned(), "old".to_owned()));
        message!(DeltaDiscoveryRequest {
            initial_resource_versions: versions.collect(),
            ..subscribe(kind, subscribed)
        })
    };
    let mut session = Session::new();
    assert!(session.request(resume(Cds, &["app", "other"])).is_empty());
    assert!(session.request(resume(Lds, &["in", "out"])).is_empty());
    assert!(session.request(resume(Rds, &["in", "moved", "out"])).is_empty());

    let routes = config("", "", "in>app moved>unknown new>app").routes;
    let updates = || routes.clone().into_iter().map(|route| (Rds, route));
    assert!(session.on_update(updates(), at_version(1)).is_empty(), "it has no certificate");

    session.request(resume(Sds, &["identity"]));
    let sent = session.on_update(updates(), at_version(1));
    assert_eq!(summarize(&sent), ["Route +in"]);
    assert!(session.request(ack(&sent[0])).is_empty(), "nothing is removed");
    assert_eq!(session.acked_version(), None);
}

#[test]
fn partial_changes_are_limited_for_each_owner() {
    let owners = || BTreeMap::from(["evil", "shop"].map(|name| (name.into(), vec![name.into()])));
    let revision = |evil: usize, shop: usize| {
        config(
            &format!("e{evil} s{shop}"),
            &format!("evil>e{evil} shop>/route"),
            &format!("route>s{shop}"),
        )
    };
    let allowed = partial::MAX_CHANGES_PER_OWNER / partial::MIN_CHANGES;

    let mut session = listening(config("", "listener", ""));
    for _ in 0..2 {
        session.on_config(revision(0, 0), at_version(1));
        for evil in 1..100 {
            session.on_partial_config(&revision(evil, 0), owners());
        }
        session.on_partial_config(&revision(100, 1), owners());

        let endpoints = session.subscription(Eds).table();
        assert!(endpoints.is_desired("s1"));
        assert!(endpoints.is_desired(&format!("e{allowed}")));
        assert!(!endpoints.is_desired(&format!("e{}", allowed + 1)));
    }
}

/// Returns a session whose client has accepted the listeners of `config`, but not yet its clusters.
fn listening(config: Config) -> Session {
    let mut session = Session::new();
    session.on_config(config, at_version(1));
    session.on_request(&subscribe(Cds, &[])).unwrap();
    let response_nonce = session.on_request(&subscribe(Lds, &[])).unwrap().remove(0).nonce;
    session
        .on_request(&message!(DeltaDiscoveryRequest { response_nonce, ..subscribe(Lds, &[]) }))
        .unwrap();
    session
}

/// Returns the configuration of an egress with a checked cluster for each `mesh@content>servers`.
fn with_health_checks(specs: &str) -> Config {
    let mut config = config("", "listener", "");
    for (mesh, content, servers) in parse_specs(specs) {
        let load_assignment =
            Some(message!(ClusterLoadAssignment { cluster_name: servers.concat() }));
        let cluster = message!(Cluster { alt_stat_name: content.into(), load_assignment });
        let refs =
            References { has_health_check: true, mesh: Some(mesh.into()), ..References::default() };
        config.clusters.insert(names::at_egress(mesh).into(), Encoded::new(cluster, refs));
    }
    config
}

fn upserted(responses: &[DeltaDiscoveryResponse]) -> Vec<&str> {
    responses
        .iter()
        .flat_map(|response| &response.resources)
        .map(|resource| &*resource.name)
        .collect()
}

#[test]
fn health_check_at_an_egress_delays_only_its_own_mesh() {
    let mut session = listening(with_health_checks("slow@1"));
    let responses = session.on_partial_egress_config(with_health_checks("slow@2 other@1"));
    assert_eq!(upserted(&responses), ["external|other|"]);
    assert!(session.take_started_health_checks());

    // The mesh that overtook cannot prolong the wait either.
    assert_eq!(session.on_partial_egress_config(with_health_checks("slow@3 other@2")), []);

    // New servers get their calls at once, and their checks later.
    for specs in ["slow@4 other@2>moved", "slow@4 other@1"] {
        let responses = session.on_partial_egress_config(with_health_checks(specs));
        assert_eq!(upserted(&responses), ["external|other|"]);
        assert!(!session.take_started_health_checks());
    }

    let responses = session.on_partial_egress_config(with_health_checks("slow@5"));
    assert_eq!(responses[0].removed_resources, ["external|other|"]);
    assert_eq!(session.acked_version(), None);
}

#[test]
fn loading_excludes_health_checks_once_the_client_listens() {
    let mut starting = Session::new();
    starting.on_config(with_health_checks("slow"), at_version(1));
    assert!(!starting.is_loading());
    starting.on_request(&subscribe(Cds, &[])).unwrap();
    assert!(starting.is_loading());

    let mut session = listening(with_health_checks("slow"));
    assert!(!session.is_loading());
    session.on_partial_egress_config(config("remote", "listener>remote", ""));
    assert!(session.is_loading(), "the listener waits for endpoints");
}

#[test]
fn constant_changes_of_early_names_do_not_starve_later_ones() {
    let revision =
        |content: &str| config(&format!("a@{} z", content.repeat(MAX_RESPONSE_BYTES)), "", "");
    let mut session = Session::new();
    session.on_config(revision("1"), at_version(1));
    let first = session.on_request(&subscribe(Cds, &[])).unwrap();
    assert_eq!(upserted(&first), ["a"]);

    session.on_config(revision("2"), at_version(2));
    let ack = message!(DeltaDiscoveryRequest {
        response_nonce: first[0].nonce.clone(),
        ..subscribe(Cds, &[])
    });
    assert_eq!(upserted(&session.on_request(&ack).unwrap()), ["z"]);
}

#[test]
fn route_of_an_egress_does_not_overtake_its_new_servers() {
    let revision = |clusters: &str, rules: &str| Config {
        routes: config("", "", &format!("external|shop|@{rules}")).routes,
        ..with_health_checks(clusters)
    };
    let mut session = listening(revision("shop>old", "deny"));
    let response_nonce =
        session.on_request(&subscribe(Rds, &["external|shop|"])).unwrap().remove(0).nonce;
    session
        .on_request(&message!(DeltaDiscoveryRequest { response_nonce, ..subscribe(Rds, &[]) }))
        .unwrap();

    assert_eq!(session.on_partial_egress_routes(&revision("shop>new", "allow")), []);
    assert_eq!(session.on_partial_egress_routes(&revision("shop>old", "allow")).len(), 1);
}

#[test]
fn new_servers_of_an_egress_wait_for_its_permissions() {
    let mut session = listening(with_health_checks("shop>old"));
    let listeners = config("", "listener@deny", "").listeners;
    let next = Config { listeners, ..with_health_checks("shop>new") };

    let responses = session.on_config(next, at_version(2));
    assert_eq!(upserted(&responses), ["listener"]);

    let ack = message!(DeltaDiscoveryRequest {
        response_nonce: responses[0].nonce.clone(),
        ..subscribe(Lds, &[])
    });
    assert_eq!(upserted(&session.on_request(&ack).unwrap()), ["external|shop|"]);
}

#[test]
fn new_servers_of_an_egress_wait_for_handshakes_with_earlier_permissions() {
    let revision = |servers: &str, access: Access| {
        let listener = message!(Listener { stat_prefix: format!("{access:?}") });
        let permissions = Authorization {
            mesh: "shop".into(),
            access: Arc::new(access),
            previous_access: Vec::new(),
            trust_domains: BTreeSet::new(),
            enforcement: Enforcement::Handshake,
            exceeds_handshake_limit: false,
        };
        let handshake_checks = [("external|shop|".into(), permissions)].into();
        let refs = References { handshake_checks, ..References::default() };
        let listeners = [("listener".into(), Encoded::new(listener, refs))].into();
        Config { listeners, ..config(&format!("external|shop|@{servers}"), "", "") }
    };
    let sends_cluster = |session: &mut Session, config: Config| {
        let mut responses =
            session.on_config(Config { endpoints: Resources::new(), ..config }, at_version(2));
        let mut names = Vec::new();
        while let Some(response) = responses.pop() {
            responses.extend(session.request(ack(&response)));
            names.extend(response.resources.into_iter().map(|resource| resource.name));
        }
        names.iter().any(|name| name == "external|shop|")
    };

    let denial = revision("second", Access::default());
    let deletion = config("", "listener", "");
    for change in [denial, deletion] {
        let mut session = synced_session(&config("", "listener", ""));
        assert!(sends_cluster(&mut session, revision("first", Access::allow_all())));
        assert!(sends_cluster(&mut session, revision("second", Access::allow_all())));

        assert!(!sends_cluster(&mut session, change));
        assert!(!sends_cluster(&mut session, revision("private", Access::default())));

        #[expect(clippy::disallowed_methods, reason = "only the clock can create an Instant")]
        let now = std::time::Instant::now();
        let deadline = now + EgressChain::HANDSHAKE_TIMEOUT;
        assert_eq!(session.on_time(now), []);
        assert_eq!(session.deadline(), Some(deadline));
        assert_eq!(upserted(&session.on_time(deadline)), ["external|shop|"]);
        assert_eq!(session.deadline(), None);
    }
}

#[test]
fn reconnecting_egress_drops_previous_servers_only_if_its_rules_change() {
    let name = names::at_egress("shop");
    let mut desired = config("", &format!("listener>{name}"), "");
    let cluster = message!(Cluster { name: name.clone() });
    let cluster = crate::envoy::finish_cluster(cluster, References::default());
    desired.clusters.insert(name.as_str().into(), cluster.clone());
    let listener = desired.listeners["listener"].version();

    let versions_sent = |previous_listener: &str| {
        let resume = |kind, name: &str, version: &str| {
            message!(DeltaDiscoveryRequest {
                initial_resource_versions: [(name.to_owned(), version.to_owned())].into(),
                ..subscribe(kind, &[])
            })
        };
        let mut session = Session::new();
        session.on_config(desired.clone(), at_version(1));
        let mut responses = session.request(resume(Cds, &name, "previous@servers"));
        responses.extend(session.request(resume(Lds, "listener", previous_listener)));

        let mut versions = Vec::new();
        while !responses.is_empty() {
            let response = responses.remove(0);
            responses.extend(session.request(ack(&response)));
            versions.extend(response.resources.into_iter().map(|resource| resource.version));
        }
        assert!(session.is_current());
        versions
    };

    assert_eq!(versions_sent(listener), [cluster.version()]);
    assert_eq!(versions_sent("previous")[1..], [listener, cluster.version()]);
}

#[test]
fn egress_keeps_warming_although_a_mesh_has_no_certificate() {
    let mut session = listening(with_health_checks("slow"));
    session.on_request(&subscribe(Sds, &["expired"])).unwrap();
    assert!(session.is_warming());
}

#[test]
fn new_inbound_overtakes_a_health_check() {
    let mut session = listening(with_health_checks("slow"));
    let mut next = with_health_checks("slow");
    next.clusters.extend(config("application", "", "").clusters);
    next.listeners.extend(config("", "inbound>application", "").listeners);

    assert_eq!(upserted(&session.on_config(next, at_version(2))), ["application", "inbound"]);
    assert_eq!(session.acked_version(), None);
}

#[test]
fn listener_waits_for_the_acknowledgment_of_a_new_patched_cluster() {
    let mut session = listening(with_health_checks("slow"));
    let mut next = with_health_checks("slow");
    let refs = References { is_patched: true, ..References::default() };
    next.clusters.insert("partner".into(), Encoded::new(Cluster::default(), refs));
    next.listeners.extend(config("", "outbound>partner", "").listeners);

    assert_eq!(session.on_config(next, at_version(2)), []);
}

#[test]
fn partial_change_can_make_a_cluster_static() {
    let mut first = config("pay@eds", "listener", "");
    first.clusters.extend(with_health_checks("slow").clusters);
    let mut session = listening(first);

    let mut next = config("pay@static", "outbound>pay", "");
    next.endpoints.clear();
    let responses =
        session.on_partial_config(&next, [("shop".into(), vec!["outbound".into()])].into());
    assert_eq!(upserted(&responses), ["pay", "outbound"]);
}
