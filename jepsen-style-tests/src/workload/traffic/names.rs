//! DNS checks: in each zone, a service name must always resolve to the same address.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::bail;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::client::dns::{self, Resolved, Transport};
use crate::cluster::Node;
use crate::history::{Operation, Outcome};
use crate::rng::Rng;
use crate::run::FaultEvent;
use crate::verdict::{CheckResult, Verdict};
use crate::workload::requests::check::seconds;
use crate::workload::requests::path::{Exemptions, Topology};
use crate::workload::requests::sleep_or_stop;
use crate::workload::{Context, PREPARE_TIMEOUT};

const NAMES: [&str; 2] = ["billing.mesh", "backend.mesh"];
const QUERY_INTERVAL_MS: (u64, u64) = (400, 800);
/// Further violations are only counted.
const MAX_REPORTED: usize = 10;

/// Operation classes of DNS queries.
pub(super) const CLASSES: [&str; 2] = ["dns over udp", "dns over tcp"];

/// A DNS query. The operation's node is the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Query {
    pub(super) name: String,
    pub(super) transport: Transport,
}

pub(super) type QueryOp = Operation<Query, Resolved>;

/// A DNS client in one workload's network.
pub(super) struct Resolver {
    /// The workload that sends the queries.
    node: String,
    replica: String,
    rng: Rng,
    next: usize,
}

impl Resolver {
    pub(super) fn new(context: &Context, node: &str, remote: &Node) -> Self {
        let rng = Rng::new(context.seed, &format!("resolver {node}"));
        Self { node: node.to_owned(), replica: remote.name.clone(), rng, next: 0 }
    }

    pub(super) async fn run(
        mut self,
        context: Context,
        stop: CancellationToken,
    ) -> anyhow::Result<()> {
        while !stop.is_cancelled() {
            self.resolve_next(&context).await?;
            sleep_or_stop(self.rng.between(QUERY_INTERVAL_MS.0, QUERY_INTERVAL_MS.1), &stop).await;
        }
        Ok(())
    }

    /// Waits during setup until every name resolves over both transports. A name appears shortly
    /// after the service's first instance.
    pub(super) async fn wait_ready(&mut self, context: &Context) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut resolved = 0;
        while resolved < NAMES.len() * CLASSES.len() {
            let query = self.resolve_next(context).await?;
            let is_resolved = query.outcome.response().is_some_and(Resolved::is_one_address);
            resolved = if is_resolved { resolved + 1 } else { 0 };
            if started.elapsed() > PREPARE_TIMEOUT {
                bail!("failed to resolve {} on {}", query.call.name, self.node);
            }
        }
        Ok(())
    }

    /// Sends the next query, cycling through names and transports.
    pub(super) async fn resolve_next(&mut self, context: &Context) -> anyhow::Result<QueryOp> {
        let name = NAMES[self.next / 2 % 2];
        let transport = [Transport::Udp, Transport::Tcp][self.next % 2];
        let class = CLASSES[self.next % 2];
        self.next += 1;
        let client = format!("resolver on {}", self.node);
        let call = Query { name: name.to_owned(), transport };
        let pending = context.recorder.begin(&client, &self.node, class, call);
        let id = u16::try_from(self.rng.below(1 << 16))?;
        let (cluster, server) = (&context.cluster, context.cluster.dns_server(&self.replica)?);
        let result = dns::resolve(cluster, &self.node, server, transport, (name, id)).await;
        let outcome = match result {
            Ok(answer) => Outcome::Done { response: answer },
            Err(reason) => Outcome::Rejected { reason: format!("{reason:#}") },
        };
        context.recorder.end(pending, outcome)
    }
}

/// Checks that each name keeps its address within a zone, and resolves whenever the zone control
/// plane is reachable.
pub(super) fn verdict(queries: &[QueryOp], topology: &Topology, faults: &[FaultEvent]) -> Verdict {
    let mut exemptions: BTreeMap<&str, Exemptions> = BTreeMap::new();
    let mut first_seen: BTreeMap<(Option<&str>, &str), &QueryOp> = BTreeMap::new();
    let mut violations: Vec<(String, Vec<u64>)> = Vec::new();
    let (mut resolved, mut exempt) = (0, 0);
    for query in queries {
        let (node, name) = (query.node.as_str(), query.call.name.as_str());
        let reason = match &query.outcome {
            Outcome::Done { response: answer } if answer.is_one_address() => {
                resolved += 1;
                let first = *first_seen.entry((topology.zone(node), name)).or_insert(query);
                if let Some(before) = first.outcome.response()
                    && before.addresses != answer.addresses
                {
                    let (old, new) = (&before.addresses, &answer.addresses);
                    let reason = format!("{name} on {node} changed from {old:?} to {new:?}");
                    violations.push((reason, vec![first.id, query.id]));
                }
                continue;
            }
            Outcome::Done { response: answer } => {
                format!("code {}, addresses {:?}", answer.code, answer.addresses)
            }
            Outcome::Rejected { reason } | Outcome::Unknown { reason } => reason.clone(),
        };
        let exemptions = exemptions
            .entry(node)
            .or_insert_with(|| topology.exemptions(&topology.control_path(node), faults));
        if exemptions.cover(query.start, query.end) {
            exempt += 1;
        } else {
            let reason =
                format!("failed to resolve {name} on {node} at {}: {reason}", seconds(query.start));
            violations.push((reason, vec![query.id]));
        }
    }
    let stats = vec![
        ("queries resolved".to_owned(), resolved.to_string()),
        ("failed during zone control plane faults".to_owned(), exempt.to_string()),
    ];
    Verdict { checker: "names resolve".to_owned(), result: to_result(&violations, resolved), stats }
}

fn to_result(violations: &[(String, Vec<u64>)], resolved: usize) -> CheckResult {
    match violations {
        [] if resolved < 10 => {
            CheckResult::Undecided { reason: format!("only {resolved} queries were resolved") }
        }
        [] => CheckResult::Held,
        [(reason, _), ..] => {
            let operations =
                violations.iter().flat_map(|(_, ids)| ids.iter().copied()).take(MAX_REPORTED);
            let reason = format!("{} violations; first: {reason}", violations.len());
            CheckResult::Violated { reason, operations: operations.collect() }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::workload::requests::path::tests::{both_zones, kill};

    fn query(id: u64, node: &str, last: u8) -> QueryOp {
        let answer = Resolved { code: 0, addresses: vec![Ipv4Addr::new(240, 0, 0, last)] };
        Operation {
            id,
            client: format!("resolver on {node}"),
            node: node.to_owned(),
            class: CLASSES[0].to_owned(),
            start: id * 1_000_000,
            end: id * 1_000_000 + 1000,
            call: Query { name: "billing.mesh".to_owned(), transport: Transport::Udp },
            outcome: Outcome::Done { response: answer },
        }
    }

    /// Checks 20 successful queries per zone, with a different address in each zone, plus `extra`.
    fn check(extra: QueryOp, faults: &[FaultEvent]) -> CheckResult {
        let mut all: Vec<_> =
            (0..20).flat_map(|n| [query(n, "web", 1), query(n, "billing", 2)]).collect();
        all.push(extra);
        verdict(&all, &both_zones(), faults).result
    }

    #[test]
    fn accepts_stable_address() {
        assert_eq!(check(query(30, "web", 1), &[]), CheckResult::Held);
    }

    #[test]
    fn address_change_is_never_exempt() {
        let moved = check(query(30, "web", 9), &[kill(&["east"], 29, 31)]);
        assert!(matches!(moved, CheckResult::Violated { operations, .. } if operations == [0, 30]));
    }

    #[test]
    fn only_local_control_plane_fault_exempts_failure() {
        let mut nxdomain = query(30, "web", 1);
        nxdomain.outcome = Outcome::Done { response: Resolved { code: 3, addresses: Vec::new() } };
        let mut timed_out = query(30, "web", 1);
        timed_out.outcome = Outcome::Rejected { reason: "no answer".to_owned() };
        for failed in [nxdomain, timed_out] {
            assert_eq!(check(failed.clone(), &[kill(&["east"], 29, 31)]), CheckResult::Held);
            for other in ["west", "global-1"] {
                let result = check(failed.clone(), &[kill(&[other], 29, 31)]);
                assert!(
                    matches!(&result, CheckResult::Violated { operations, .. } if operations == &[30]),
                    "{other}: {result:?}"
                );
            }
        }
    }
}
