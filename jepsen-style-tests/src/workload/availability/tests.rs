use serde_json::Value;

use super::*;

const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

fn op(node: &str, end: Micros, done: bool) -> Operation {
    let outcome = match done {
        true => Outcome::Done { response: Value::Null },
        false => Outcome::Rejected { reason: String::new() },
    };
    Operation {
        id: end,
        client: node.to_owned(),
        node: node.to_owned(),
        class: "write".to_owned(),
        start: end.saturating_sub(1000),
        end,
        call: Value::Null,
        outcome,
    }
}

fn event(fault: Fault, installing: Micros, healed: Micros) -> FaultEvent {
    FaultEvent {
        fault,
        installing,
        installed: Some(installing),
        healing: Some(healed),
        healed: Some(healed),
        failure: None,
        fail_stop: None,
    }
}

fn fixed_membership() -> [Epoch; 1] {
    [Epoch {
        from: 0,
        voters: BTreeSet::from([names(&GLOBALS).into_iter().collect()]),
        lost: BTreeSet::new(),
    }]
}

/// Builds a history in which every node serves a call every 100 ms, except during `outages`.
fn serving(outages: &[(&str, Micros, Micros)]) -> Vec<Operation> {
    let mut ops = Vec::new();
    for at in (100_000..20_000_000).step_by(100_000) {
        for node in GLOBALS {
            let missing = outages.iter().any(|(n, from, to)| *n == node && *from < at && at < *to);
            ops.push(op(node, at, !missing));
        }
    }
    ops
}

#[test]
fn ignores_clients_of_paused_node() {
    let pause = Fault::Pause { nodes: names(&["global-1"]) };
    let faults = [event(pause, 5_000_000, 12_000_000)];
    let paused = ("global-1", 5_000_000, 12_000_000);
    let others = [paused, ("global-2", 5_000_000, 6_500_000), ("global-3", 5_000_000, 7_000_000)];
    let gaps = gaps(&serving(&others), &faults, &fixed_membership());
    let longest = gaps.iter().max_by_key(|gap| gap.length()).unwrap();
    assert_eq!(longest.length(), 1_500_000, "{longest}");
    assert_eq!(longest.cause, "after pause");
}

#[test]
fn ignores_time_without_quorum() {
    let kill = Fault::Kill { nodes: names(&["global-1", "global-2"]) };
    let faults = [event(kill, 5_000_000, 12_000_000)];
    // The 800 ms of startup do not count as an outage.
    let dead = GLOBALS.map(|node| (node, 5_000_000, 12_800_000));
    let longest =
        |ops: &[Operation]| gaps(ops, &faults, &fixed_membership()).iter().map(Gap::length).max();
    assert_eq!(longest(&serving(&dead)), Some(100_000));
    // Nodes that never recover do count.
    let forever = GLOBALS.map(|node| (node, 5_000_000, 20_000_000));
    assert_eq!(longest(&serving(&forever)), Some(19_900_000 - 17_000_000));
}

#[test]
fn computes_healthy_majority() {
    let partition =
        |left: &[&str], right: &[&str]| Fault::Partition { left: names(left), right: names(right) };
    let healthy = |faults: &[Fault]| {
        let events: Vec<_> = faults.iter().map(|fault| event(fault.clone(), 0, 9)).collect();
        let effects: Vec<_> =
            events.iter().flat_map(|event| Effect::from_event(event, &[])).collect();
        let healthy = healthy(&GLOBALS, effects.iter().map(|effect| &effect.impact));
        healthy.map(|set| set.into_iter().collect::<Vec<_>>())
    };
    assert_eq!(healthy(&[]).unwrap(), GLOBALS);
    let isolated = partition(&["global-1"], &["global-2", "global-3", "east"]);
    assert_eq!(healthy(std::slice::from_ref(&isolated)).unwrap(), GLOBALS[1..]);
    let kill = Fault::Kill { nodes: names(&["global-2"]) };
    assert_eq!(healthy(&[isolated, kill.clone()]), None);
    assert_eq!(healthy(&[kill]).unwrap(), ["global-1", "global-3"]);
    // Either majority may serve.
    assert_eq!(healthy(&[partition(&["global-1"], &["global-2"])]).unwrap(), GLOBALS);
    let zone = Fault::Lossy { left: names(&["east"]), right: names(&GLOBALS), percent: 10 };
    assert_eq!(healthy(&[zone]).unwrap(), GLOBALS);
    let slow = Fault::Lossy { left: names(&GLOBALS), right: names(&GLOBALS), percent: 10 };
    assert_eq!(healthy(&[slow]), None);
}

#[test]
fn quorum_depends_on_current_voters() {
    let kill = Fault::Kill { nodes: names(&["global-2", "global-3"]) };
    let faults = [event(kill, 5_000_000, 18_000_000)];
    let outages = GLOBALS.map(|node| (node, 6_000_000, 17_000_000));
    let set = |nodes: &[&str]| names(nodes).into_iter().collect::<BTreeSet<_>>();
    let longest = |from, voters: &[&[&str]]| {
        let voters = voters.iter().map(|nodes| set(nodes)).collect();
        let epochs =
            [fixed_membership().to_vec(), vec![Epoch { from, voters, lost: BTreeSet::new() }]]
                .concat();
        let gaps = gaps(&serving(&outages), &faults, &epochs);
        gaps.iter().map(Gap::length).max().unwrap()
    };
    // Two of three are down. The survivor has a quorum once it is the only voter.
    assert_eq!(longest(9_000_000, &[&GLOBALS]), 100_000);
    assert_eq!(longest(9_000_000, &[&["global-1"]]), 8_000_000);
    assert_eq!(
        longest(9_000_000, &[&["global-1"], &GLOBALS]),
        100_000,
        "it may not be the only voter yet"
    );
}

/// Checks a run with a 15 s write outage under the given load average.
fn check_with_load(load: f64) -> CheckResult {
    let parent = tempfile::tempdir().unwrap();
    let dir = RunDir::create(&parent.path().join("run")).unwrap();
    dir.write_faults(&[]).unwrap();
    let outages = GLOBALS.map(|node| (node, 3_000_000, 18_000_000));
    let mut ops = serving(&outages);
    let mut load_op = op("all", 20_000_000, true);
    load_op.class = "load".to_owned();
    load_op.outcome = Outcome::Done { response: serde_json::json!({"load": load, "cores": 2}) };
    ops.push(load_op);
    let lines = ops.iter().map(|op| serde_json::to_string(op).unwrap() + "\n");
    std::fs::write(dir.history(), lines.collect::<String>()).unwrap();
    verdict(&dir, &[("write", &["write"])]).unwrap().result
}

#[test]
fn long_outage_is_violation_unless_overloaded() {
    assert!(
        matches!(check_with_load(5.0), CheckResult::Violated { .. }),
        "{:?}",
        check_with_load(5.0)
    );
    assert!(
        matches!(check_with_load(23.0), CheckResult::Undecided { .. }),
        "{:?}",
        check_with_load(23.0)
    );
}

#[test]
fn undecided_group_does_not_hide_violation() {
    let temp = tempfile::tempdir().unwrap();
    let dir = RunDir::open(temp.path());
    dir.write_faults(&[]).unwrap();
    let ops = serving(&GLOBALS.map(|node| (node, 2_000_000, 18_000_000)));
    let lines = ops.iter().map(|op| serde_json::to_string(op).unwrap() + "\n");
    std::fs::write(dir.history(), lines.collect::<String>()).unwrap();
    let check = |groups| verdict_with_epochs(&dir, groups, &fixed_membership()).unwrap().result;
    let groups: [OpGroup<'_>; 2] = [("write", &["write"]), ("read", &["read"])];
    assert!(matches!(check(&groups[1..]), CheckResult::Undecided { .. }));
    assert!(matches!(check(&groups), CheckResult::Violated { .. }));
}
