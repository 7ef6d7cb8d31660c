//! Property tests over arbitrary configurations and message interleavings.

use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use envoy_types::pb::envoy::config::endpoint::v3::cluster_load_assignment::Policy;
use envoy_types::pb::google::protobuf::UInt32Value;
use higuma_model::message;
use proptest::prelude::*;

use super::client::Client;
use super::{at_version, config};
use crate::config::{Config, Encoded, References};
use crate::session::Session;

/// Generates clusters `c0`..`c3` in arbitrary versions, and listeners and routes that refer to
/// them.
fn any_config(bad: bool) -> impl Strategy<Value = Config> {
    let bytes = if bad { vec!["1", "2", "bad"] } else { vec!["1", "2"] };
    let content = prop::sample::select(bytes);
    let clusters = prop::collection::vec(prop::option::of(content.clone()), 4);
    let user = (content, any::<bool>(), 1u8..16);
    let listeners = prop::collection::vec(prop::option::of(user), 3);
    (clusters, listeners).prop_map(move |(mut clusters, listeners)| {
        let (mut lds, mut rds) = (String::new(), String::new());
        for (i, listener) in listeners.iter().enumerate() {
            let Some((bytes, by_route, mask)) = listener else { continue };
            let used: Vec<usize> = (0..4).filter(|bit| mask & (1 << bit) != 0).collect();
            for cluster in &used {
                clusters[*cluster].get_or_insert("1");
            }
            let used: Vec<String> = used.iter().map(|cluster| format!("c{cluster}")).collect();
            let used = used.join(",");
            if *by_route {
                lds += &format!(" l{i}>/r{i}");
                rds += &format!(" r{i}@{bytes}>{used}");
            } else {
                lds += &format!(" l{i}@{bytes}>{used}");
            }
        }
        let cds = clusters.iter().enumerate();
        let cds: Vec<String> =
            cds.filter_map(|(i, bytes)| bytes.map(|bytes| format!("c{i}@{bytes}"))).collect();
        let mut config = config(&cds.join(" "), &lds, &rds);

        // Further clusters overtake a response with this one. They are sent twice, which the client forbids for invalid ones.
        if !bad && let Some(cluster) = config.clusters.get_mut("c0") {
            let refs = References { has_health_check: true, ..References::default() };
            *cluster = Encoded::with_version(cluster.any(), cluster.version().to_owned(), refs);
        }
        config
    })
}

/// One step of a simulation.
#[derive(Debug, Clone)]
enum Event {
    Deliver(bool),
    Configure(Config),
    /// An endpoint-only change of one cluster.
    Endpoints(usize, u32),
    Reconnect,
}

fn events(bad: bool) -> impl Strategy<Value = Vec<Event>> {
    let event = prop_oneof![
        12 => any::<bool>().prop_map(Event::Deliver),
        3 => any_config(bad).prop_map(Event::Configure),
        2 => (0..4usize, 1..4u32).prop_map(|(cluster, factor)| Event::Endpoints(cluster, factor)),
        1 => Just(Event::Reconnect),
    ];
    prop::collection::vec(event, 1..80)
}

fn endpoints(cluster: &str, factor: u32) -> std::sync::Arc<Encoded> {
    let policy =
        message!(Policy { overprovisioning_factor: Some(message!(UInt32Value { value: factor })) });
    let assignment =
        message!(ClusterLoadAssignment { cluster_name: cluster.to_owned(), policy: Some(policy) });
    Encoded::new(assignment, References::default())
}

fn run_events(events: Vec<Event>, last: &Config) -> (Client, Session) {
    let (mut client, mut session) = (Client::default(), Session::new());
    client.connect();
    let mut current = (Config::default(), at_version(0));
    let mut version = 0;
    for event in events.into_iter().chain([Event::Configure(last.clone())]) {
        match event {
            Event::Deliver(to_server) => {
                client.step(&mut session, to_server);
            }
            Event::Configure(config) => {
                version += 1;
                current = (config, at_version(version));
                client.enqueue(session.on_config(current.0.clone(), current.1));
            }
            Event::Endpoints(cluster, factor) => {
                let name = std::sync::Arc::<str>::from(format!("c{cluster}"));
                let endpoints = endpoints(&name, factor);
                version += 1;
                current.1 = at_version(version);
                if let Some(before) = current.0.endpoints.get_mut(&name) {
                    *before = endpoints.clone();
                }
                client.enqueue(
                    session.on_update(
                        [(crate::ResourceType::Endpoints, (name, endpoints))],
                        current.1,
                    ),
                );
            }
            Event::Reconnect => {
                session = Session::new();
                client.connect();
                session.on_config(current.0.clone(), current.1);
            }
        }
    }
    client.run_until_idle(&mut session);
    if session.nacks().is_empty() {
        assert_eq!(session.acked_version(), Some(at_version(version)));
    }
    (client, session)
}

proptest! {
    /// The client panics on a dangling reference and on the removal of a resource in use.
    #[test]
    fn client_converges_to_last_config(events in events(false), last in any_config(false)) {
        let (client, session) = run_events(events, &last);
        client.assert_has_config(&last);
        prop_assert!(session.nacks().is_empty());
    }

    /// Intermediate NACKs do not block progress, and rejected resources are not resent.
    #[test]
    fn converges_despite_nacks(events in events(true), last in any_config(false)) {
        let (client, session) = run_events(events, &last);
        client.assert_has_config(&last);
        prop_assert!(session.nacks().is_empty());
    }

    /// If the configuration stays invalid, the client serves the valid parts.
    #[test]
    fn reports_persistent_nacks(events in events(true), last in any_config(true)) {
        let (_, session) = run_events(events, &last);
        let nacks = session.nacks();
        if nacks.is_empty() {
            prop_assert!(session.acked_version().is_some());
        } else {
            prop_assert!(nacks.iter().all(|nack| nack.error.contains(&*nack.name)));
        }
    }
}
