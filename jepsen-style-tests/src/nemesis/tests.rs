use std::collections::BTreeSet;
use std::mem::discriminant;
use std::net::Ipv4Addr;
use std::time::Duration;

use proptest::prelude::*;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::cluster::{Node, Role};
use crate::history::Recorder;
use crate::run::RunDir;
use crate::testing::StubCluster;

const RUN_DURATION: Duration = Duration::from_secs(60);

fn nodes() -> Vec<Node> {
    let node = |name: &str, role, zone: Option<&str>| Node {
        name: name.to_owned(),
        role,
        zone: zone.map(str::to_owned),
        address: Ipv4Addr::LOCALHOST.into(),
    };
    let mut nodes: Vec<_> =
        (1..=3).map(|n| node(&format!("global-{n}"), Role::Global, None)).collect();
    for (zone, workload) in [("east", "web"), ("west", "billing")] {
        nodes.push(node(zone, Role::Remote, Some(zone)));
        nodes.push(node(&format!("{zone}-ingress"), Role::Ingress, Some(zone)));
        nodes.push(node(workload, Role::Workload, Some(zone)));
    }
    nodes
}

proptest! {
    #[test]
    fn schedules_are_valid_and_deterministic(
        seed: u64,
        seconds in 5u64..120,
        nemesis in prop::sample::select(names()),
        globals_only: bool,
    ) {
        let mut nodes = nodes();
        if globals_only {
            nodes.truncate(3);
        }
        let duration = Duration::from_secs(seconds);
        let faults = schedule(seed, nemesis, duration, &nodes).unwrap();
        prop_assert_eq!(&faults, &schedule(seed, nemesis, duration, &nodes).unwrap());
        prop_assert!(faults.is_sorted_by_key(|fault| fault.at));
        for ScheduledFault { at, until, fault } in &faults {
            prop_assert!(*at > Duration::from_secs(1) && at < until);
            prop_assert!(*until <= duration - (duration / 5).min(Duration::from_secs(5)));
            let named = fault.nodes();
            prop_assert!(named.len() == named.iter().collect::<BTreeSet<_>>().len());
            for name in named {
                prop_assert!(nodes.iter().any(|node| node.name == name), "{name}");
            }
        }
    }
}

#[test]
fn schedules_vary_by_seed_and_cover_all_kinds() {
    let nodes = nodes();
    let mixed = |seed| schedule(seed, "mixed", RUN_DURATION, &nodes).unwrap();
    assert_ne!(mixed(1), mixed(2));
    assert!(schedule(1, "none", Duration::ZERO, &nodes).unwrap().is_empty());
    let kinds = |name| {
        let faults = (0..100).flat_map(|seed| schedule(seed, name, RUN_DURATION, &nodes).unwrap());
        let mut kinds = Vec::new();
        for fault in faults.map(|planned| planned.fault) {
            if !kinds.contains(&discriminant(&fault)) {
                kinds.push(discriminant(&fault));
            }
        }
        kinds.len()
    };
    let counts: Vec<_> = names().into_iter().map(|name| (name, kinds(name))).collect();
    assert_eq!(
        counts,
        [
            ("none", 0),
            ("kill", 1),
            ("pause", 1),
            ("power", 1),
            ("partition", 3),
            ("slow", 2),
            ("disk", 1),
            ("torn", 1),
            ("flip", 1),
            ("wipe", 1),
            ("sync-error", 1),
            ("slow-sync", 1),
            ("rollback", 1),
            ("empty", 1),
            ("old-backup", 1),
            ("lost-zone", 1),
            ("clock", 1),
            ("restart-all", 1),
            ("power-one", 1),
            ("power-all", 1),
            ("wan", 4),
            ("slow-disk", 3),
            ("mixed", 9),
            ("everything", 9),
        ]
    );
}

#[test]
fn mixed_overlaps_faults_and_spares_proxies() {
    let nodes = nodes();
    let (mut overlapping, mut all_globals) = (0, 0);
    for seed in 0..50 {
        let faults = schedule(seed, "mixed", RUN_DURATION, &nodes).unwrap();
        assert!(faults.len() > 10, "{}", faults.len());
        overlapping += faults.windows(2).filter(|pair| pair[1].at < pair[0].until).count();
        for ScheduledFault { fault, .. } in faults {
            let targets = fault.nodes();
            assert!(!targets.iter().any(|name| name.contains("ingress") || *name == "web"));
            all_globals += usize::from(matches!(fault, Fault::Kill { nodes } if nodes.len() == 3));
        }
    }
    assert!(overlapping > 100 && all_globals > 1, "{overlapping} {all_globals}");
}

#[test]
fn rejects_invalid_arguments() {
    let error = schedule(1, "earthquake", RUN_DURATION, &nodes()).unwrap_err().to_string();
    assert!(error.starts_with("unknown nemesis \"earthquake\"; expected one of none, kill, pause"));
    let error = schedule(1, "kill", Duration::from_secs(4), &nodes()).unwrap_err().to_string();
    assert_eq!(error, "nemesis kill needs at least 5 s, got 4s");
    let error = schedule(1, "kill", RUN_DURATION, &nodes()[..1]).unwrap_err().to_string();
    assert_eq!(error, "a nemesis needs at least 2 global nodes, got 1");
}

#[tokio::test]
async fn records_install_failure() {
    let dir = tempfile::tempdir().unwrap();
    let dir = RunDir::create(&dir.path().join("run")).unwrap();
    let recorder = Recorder::create(&dir.history()).unwrap();
    let cluster = StubCluster::new((Ipv4Addr::LOCALHOST, 1).into());
    let fault = Fault::Kill { nodes: vec!["global-1".to_owned()] };
    let planned = |at, until| ScheduledFault {
        at: Duration::from_millis(at),
        until: Duration::from_millis(until),
        fault: fault.clone(),
    };
    let schedule = [planned(1, 3), planned(2, 3_600_000)];
    let stop = CancellationToken::new();
    let driver = async {
        let events = drive(&cluster, &schedule, &recorder, &dir, stop.clone()).await.unwrap();
        assert_eq!(events.len(), 2);
        for event in &events {
            assert!(event.installed.is_none() && event.healing.is_none());
            let failure = event.failure.as_deref().unwrap();
            assert!(failure.starts_with("failed to install: unsupported fault"), "{failure}");
        }
        assert_eq!(dir.faults().unwrap().len(), 2);
    };
    let stopper = async {
        while dir.faults().map_or(0, |faults| faults.len()) < 2 {
            tokio::task::yield_now().await;
        }
        stop.cancel();
    };
    tokio::join!(driver, stopper);
}
