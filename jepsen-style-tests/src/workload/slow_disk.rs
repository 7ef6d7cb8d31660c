//! Checks that one slow disk does not delay writes on other nodes, which form a quorum without it.

use crate::history::{self, Micros, Operation, Outcome};
use crate::nemesis::Fault;
use crate::run::{FaultEvent, RunDir};
use crate::verdict::{CheckResult, Verdict};
use crate::workload::recovery;

/// Writes of `register`, `membership` and `set`.
const WRITE_CLASSES: [&str; 4] = ["write", "swap", "add", "remove"];

/// Shorter delays are indistinguishable from write latency on a busy machine.
const MIN_DELAY: Micros = 150_000;

/// Minimum sample size for a meaningful median.
const MIN_WRITES: usize = 10;

/// Checks each period of slow fsync. Returns `None` if none could be measured.
pub(crate) fn verdict(dir: &RunDir) -> anyhow::Result<Option<Verdict>> {
    let writes: Vec<Operation> = history::read_classes(&dir.history(), &WRITE_CLASSES)?;
    let faults = dir.faults()?;
    let samples: Vec<Sample> = faults.iter().filter_map(|event| measure(event, &writes)).collect();
    let Some(worst) = samples.iter().max_by_key(|sample| sample.median * 1000 / sample.delay)
    else {
        return Ok(None);
    };
    let summary =
        format!("{} ms with a {} ms fsync delay", worst.median / 1000, worst.delay / 1000);
    let result = match (worst.median >= worst.delay, recovery::overload(dir)?) {
        (false, _) => CheckResult::Held,
        (true, Some(load)) => {
            CheckResult::Undecided { reason: format!("writes were slow, but with {load}") }
        }
        (true, None) => CheckResult::Violated {
            reason: format!(
                "half of the writes at other nodes waited for {}: {summary}",
                worst.node
            ),
            operations: worst.slow.clone(),
        },
    };
    Ok(Some(Verdict {
        checker: "slow disk is isolated".to_owned(),
        result,
        stats: vec![("median write latency on other nodes".to_owned(), summary)],
    }))
}

/// Write latency on the other nodes during one fault.
#[derive(Debug, PartialEq, Eq)]
struct Sample {
    node: String,
    delay: Micros,
    median: Micros,
    /// IDs of some writes that took at least `delay`.
    slow: Vec<u64>,
}

fn measure(event: &FaultEvent, writes: &[Operation]) -> Option<Sample> {
    const MAX_REPORTED: usize = 20;
    let Fault::SlowSync { node, delay_ms } = &event.fault else { return None };
    let (from, delay) = (event.installed?, Micros::from(*delay_ms) * 1000);
    let during = from..event.healing.unwrap_or(Micros::MAX);
    let done = |op: &&Operation| matches!(op.outcome, Outcome::Done { .. });
    let elsewhere = writes.iter().filter(|op| op.node != *node && during.contains(&op.start));
    let mut latency: Vec<(Micros, u64)> =
        elsewhere.filter(done).map(|op| (op.end - op.start, op.id)).collect();
    latency.sort_unstable();
    let median = latency.get(latency.len() / 2)?.0;
    let slow = latency.iter().filter(|(latency, _)| *latency >= delay).map(|(_, id)| *id);
    (delay >= MIN_DELAY && latency.len() >= MIN_WRITES).then(|| Sample {
        node: node.clone(),
        delay,
        median,
        slow: slow.take(MAX_REPORTED).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(id: u64, node: &str, start: Micros, latency: Micros) -> Operation {
        Operation {
            id,
            client: format!("{node}/1"),
            node: node.to_owned(),
            class: "write".to_owned(),
            start,
            end: start + latency,
            call: serde_json::Value::Null,
            outcome: Outcome::Done { response: serde_json::Value::Null },
        }
    }

    fn slow(delay_ms: u32) -> FaultEvent {
        FaultEvent {
            fault: Fault::SlowSync { node: "global-1".to_owned(), delay_ms },
            installing: 0,
            installed: Some(1_000),
            healing: Some(9_000_000),
            healed: Some(9_100_000),
            failure: None,
            fail_stop: None,
        }
    }

    #[test]
    fn measures_only_other_nodes_during_fault() {
        let mut writes: Vec<_> =
            (0..10).map(|n| write(n, "global-2", 2_000 + n, 50_000 + n)).collect();
        // Ignored: writes on the slow node, and writes before the fault.
        writes.extend((10..40).map(|n| write(n, "global-1", 2_000, 400_000)));
        writes.extend((40..80).map(|n| write(n, "global-3", 500, 400_000)));
        let sample = measure(&slow(300), &writes).unwrap();
        assert_eq!((sample.median, sample.slow.len()), (50_005, 0));
        assert_eq!(measure(&slow(100), &writes), None, "delay too short to measure");
        assert_eq!(measure(&slow(300), &writes[1..]), None, "too few writes");
        writes.extend((80..100).map(|n| write(n, "global-3", 5_000, 310_000)));
        let sample = measure(&slow(300), &writes).unwrap();
        assert_eq!((sample.median, sample.slow.len()), (310_000, 20));
    }
}
