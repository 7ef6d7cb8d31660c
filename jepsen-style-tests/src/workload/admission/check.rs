//! The checker for the `admission` workload, which replays each mesh's calls on a model.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{CLASS, Call, Change, Response};
use crate::history::{self, Operation};
use crate::run::RunDir;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::steady;

/// With fewer decisions, the result is undecided.
const MIN_DECISIONS: usize = 40;

pub(super) fn check(dir: &Path) -> Result<Vec<Verdict>> {
    let dir = RunDir::open(dir);
    let ops: Vec<Operation<Call, Response>> = history::read_classes(&dir.history(), &[CLASS])?;

    let mut counts = BTreeMap::<u16, usize>::new();
    for response in ops.iter().filter_map(|op| op.outcome.response()) {
        *counts.entry(response.status).or_default() += 1;
    }
    let stats = counts.iter().map(|(status, count)| (format!("HTTP {status}"), count.to_string()));

    let mut result = replay(&ops);
    let decisions: usize = counts.values().sum();
    if decisions < MIN_DECISIONS {
        let reason = format!("only {decisions} requests were decided");
        result = result.and(CheckResult::Undecided { reason });
    }

    let checker = "linearizable admission".to_owned();
    let mut verdicts = vec![Verdict { checker, result, stats: stats.collect() }];
    verdicts.extend(steady::verdict(&dir, &[CLASS])?);
    Ok(verdicts)
}

fn replay(ops: &[Operation<Call, Response>]) -> CheckResult {
    let mut meshes = BTreeMap::<&str, Mesh>::new();
    let mut last_changes = BTreeMap::<&str, u64>::new();

    for op in ops {
        let Some(response) = op.outcome.response() else { continue };
        let Call { mesh: name, change } = &op.call;
        let before = meshes.get(name.as_str()).copied().unwrap_or(Mesh::Missing);

        match before.step(*change, *response) {
            Ok(after) if after == before => {}
            Ok(after) => {
                meshes.insert(name, after);
                last_changes.insert(name, op.id);
            }
            Err(error) => {
                let reason = format!("{change:?} at {}, in {name} ({before:?}): {error}", op.node);
                let last_change = last_changes.remove(name.as_str());
                let operations = last_change.into_iter().chain([op.id]).collect();
                return CheckResult::Violated { reason, operations };
            }
        }
    }
    CheckResult::Held
}

/// The state of a client's mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mesh {
    Missing,
    Empty,
    WithResource { value: u64, etag: u64 },
}

impl Mesh {
    /// Returns the state after `change`. Fails if `response` is not the correct one.
    fn step(self, change: Change, response: Response) -> Result<Self> {
        let expected = self.expected_status(change);
        ensure!(response.status == expected, "expected {expected}, got {}", response.status);
        if expected >= 400 {
            return Ok(self);
        }

        match change {
            Change::PutMesh if self != Self::Missing => Ok(self),
            Change::PutMesh | Change::Delete => Ok(Self::Empty),
            Change::DeleteMesh => Ok(Self::Missing),
            Change::Put { value, .. } => {
                let etag = response.etag.context("the response has no ETag")?;
                if let Self::WithResource { value: old_value, etag: old_etag } = self {
                    if value == old_value {
                        ensure!(etag == old_etag, "nothing changed, but the ETag is {etag}");
                    } else {
                        ensure!(etag > old_etag, "the write was skipped: the ETag is {etag}");
                    }
                }
                Ok(Self::WithResource { value, etag })
            }
        }
    }

    fn expected_status(self, change: Change) -> u16 {
        match (self, change) {
            (Self::Missing, Change::PutMesh) => 201,
            (Self::Missing, _) | (Self::Empty, Change::Delete) => 404,
            (Self::Empty, Change::Put { if_match: None, .. }) => 201,
            (Self::Empty, Change::Put { if_match: Some(_), .. }) => 412,
            (Self::WithResource { etag, .. }, Change::Put { if_match: Some(required), .. })
                if required != etag =>
            {
                412
            }
            _ => 200,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CURRENT: Mesh = Mesh::WithResource { value: 1, etag: 9 };

    fn status(status: u16) -> Response {
        Response { status, etag: None }
    }

    fn written(etag: u64) -> Response {
        Response { status: 200, etag: Some(etag) }
    }

    #[test]
    fn detects_stale_rejections() {
        let swap = |etag| Change::Put { value: 0, if_match: Some(etag) };
        assert_eq!(CURRENT.step(swap(8), status(412)).unwrap(), CURRENT);

        assert!(CURRENT.step(swap(9), status(412)).is_err());
        assert!(CURRENT.step(Change::Delete, status(404)).is_err());
        assert!(Mesh::Empty.step(Change::DeleteMesh, status(404)).is_err());
    }

    #[test]
    fn detects_write_mistaken_for_unchanged() {
        let put = |value| Change::Put { value, if_match: None };
        assert_eq!(CURRENT.step(put(1), written(9)).unwrap(), CURRENT);
        assert!(CURRENT.step(put(0), written(10)).is_ok());

        assert!(CURRENT.step(put(0), written(8)).is_err());
        assert!(Mesh::Empty.step(put(0), written(8)).is_err());
    }
}
