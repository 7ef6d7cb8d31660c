use serde_json::json;

use super::*;

const SECOND: Micros = 1_000_000;

fn observation(node: &str, at: Micros, overrides: serde_json::Value) -> Observation {
    let mut view = json!({"leader": null, "missing": [], "offline": [], "syncState": null});
    view.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    serde_json::from_value(json!({
        "id": 0, "client": "observer", "node": node, "class": CLASS, "start": at, "end": at,
        "call": null, "outcome": {"is": "done", "response": view},
    }))
    .unwrap()
}

/// Returns the initial observations: three global nodes led by the first, and a synced zone.
fn healthy() -> Vec<Observation> {
    let globals = ["global-1", "global-2", "global-3"];
    let mut observations: Vec<Observation> =
        globals.iter().map(|node| observation(node, 0, json!({"leader": "global-1"}))).collect();
    observations.push(observation("remote-east", 0, json!({"syncState": "Synced"})));
    observations
}

fn event(fault: Fault, healed: Micros) -> FaultEvent {
    FaultEvent {
        fault,
        installing: SECOND,
        installed: Some(SECOND),
        healing: Some(healed),
        healed: Some(healed),
        failure: None,
        fail_stop: None,
    }
}

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn symptoms(event: &FaultEvent, extra: Vec<Observation>) -> Vec<Symptom> {
    let mut observations = healthy();
    observations.extend(extra);
    Nodes::new(&observations).symptoms(event, &observations)
}

#[test]
fn detects_dead_leader_and_new_election() {
    let killed = event(Fault::Kill { nodes: names(&["global-1"]) }, 9 * SECOND);
    let extra = vec![
        // Reports from the killed node are ignored.
        observation("global-1", SECOND + 1, json!({"leader": "global-3"})),
        observation("global-2", 2 * SECOND, json!({"leader": null, "missing": ["global-1"]})),
        observation("global-3", 3 * SECOND, json!({"leader": "global-3", "missing": ["global-1"]})),
    ];
    let expected =
        vec![("reported unreachable", Some(SECOND)), ("new leader elected", Some(2 * SECOND))];
    assert_eq!(symptoms(&killed, extra), expected);
}

#[test]
fn ignores_symptoms_after_healing() {
    let killed = event(Fault::Pause { nodes: names(&["global-2"]) }, 2 * SECOND);
    let extra = vec![observation(
        "global-1",
        3 * SECOND,
        json!({"leader": "global-1", "missing": ["global-2"]}),
    )];
    assert_eq!(symptoms(&killed, extra), [("reported unreachable", None)]);
}

#[test]
fn detects_quorum_loss_and_global_outage() {
    let two = event(Fault::PowerCut { nodes: names(&["global-1", "global-3"]) }, 9 * SECOND);
    let extra =
        vec![observation("global-2", 4 * SECOND, json!({"missing": ["global-1", "global-3"]}))];
    let expected =
        vec![("reported unreachable", Some(3 * SECOND)), ("no leader", Some(3 * SECOND))];
    assert_eq!(symptoms(&two, extra), expected);
    let all =
        event(Fault::Kill { nodes: names(&["global-1", "global-2", "global-3"]) }, 9 * SECOND);
    let extra = vec![observation("remote-east", 2 * SECOND, json!({"syncState": "Connecting"}))];
    assert_eq!(symptoms(&all, extra), [("zone reports not synced", Some(SECOND))]);
}

#[test]
fn full_disk_only_changes_leader() {
    let full = event(Fault::DiskFull { node: "global-1".to_owned() }, 9 * SECOND);
    let extra = vec![observation("global-2", 3 * SECOND, json!({"leader": "global-2"}))];
    assert_eq!(symptoms(&full, extra), [("new leader elected", Some(2 * SECOND))]);
    let follower = event(Fault::DiskFull { node: "global-3".to_owned() }, 9 * SECOND);
    assert_eq!(symptoms(&follower, Vec::new()), []);
}

#[test]
fn killed_or_partitioned_zone_is_offline() {
    let (east, all) = (names(&["remote-east"]), names(&["global-1", "global-2", "global-3"]));
    let partition = Fault::Partition { left: all, right: east.clone() };
    for fault in [Fault::Kill { nodes: east }, partition] {
        let lost = event(fault, 9 * SECOND);
        let offline = json!({"leader": "global-1", "offline": ["east"]});
        let extra = vec![observation("global-3", 6 * SECOND, offline)];
        assert_eq!(symptoms(&lost, extra), [("zone reported offline", Some(5 * SECOND))]);
    }
    let one_global =
        Fault::Partition { left: names(&["global-1"]), right: names(&["remote-east"]) };
    assert_eq!(symptoms(&event(one_global, 9 * SECOND), Vec::new()), []);
}

#[test]
fn fencing_is_measured_from_global_restart() {
    let all = names(&["global-1", "global-2", "global-3"]);
    let emptied = event(Fault::Empty { nodes: all }, 5 * SECOND);
    let extra = vec![observation("remote-east", 7 * SECOND, json!({"syncState": "Fenced"}))];
    assert_eq!(symptoms(&emptied, extra), [("zone fenced after global restart", Some(2 * SECOND))]);
}

#[test]
fn summary_includes_sample_size() {
    assert_eq!(
        summarize(&[Some(SECOND), None, Some(3 * SECOND)]),
        "2 of 3, median 3.00 s, max 3.00 s"
    );
    assert_eq!(summarize(&[None]), "0 of 1");
}
