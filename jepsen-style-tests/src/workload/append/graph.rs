//! The dependency graph between transactions.

use std::collections::BTreeMap;

use super::lists::{Committed, Orders};
use crate::history::Micros;

/// The reason an edge's source must precede its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Dependency {
    /// The target appended directly after the source's value.
    WriteWrite,
    /// The target read the source's value.
    WriteRead,
    /// The source read the list before the target appended to it.
    ReadWrite,
    /// The source was acknowledged before the target started.
    RealTime,
}

/// A dependency on the list `key`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Edge {
    pub(super) to: usize,
    pub(super) kind: Dependency,
    pub(super) key: String,
}

/// Outgoing edges, indexed by transaction.
pub(super) type Graph = Vec<Vec<Edge>>;

pub(super) fn graph(committed: &[Committed<'_>], orders: &Orders<'_>) -> Graph {
    let mut graph: Graph = vec![Vec::new(); committed.len()];
    let mut writers: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for (index, transaction) in committed.iter().enumerate() {
        writers.extend(transaction.appends.iter().map(|append| (*append, index)));
    }
    let writer = |key: &str, value: Option<&&str>| writers.get(&(key, *value?)).copied();
    let mut add_edge = |from: Option<usize>, to: Option<usize>, kind: Dependency, key: &str| {
        if let (Some(from), Some(to)) = (from, to)
            && from != to
        {
            graph[from].push(Edge { to, kind, key: key.to_owned() });
        }
    };
    for (key, order) in orders {
        for pair in order.windows(2) {
            add_edge(
                writer(key, pair.first()),
                writer(key, pair.last()),
                Dependency::WriteWrite,
                key,
            );
        }
    }
    for (index, transaction) in committed.iter().enumerate() {
        for (key, read) in &transaction.reads {
            let Some(order) = orders.get(key) else { continue };
            let last = read.len().checked_sub(1).and_then(|last| order.get(last));
            add_edge(writer(key, last), Some(index), Dependency::WriteRead, key);
            add_edge(Some(index), writer(key, order.get(read.len())), Dependency::ReadWrite, key);
        }
    }
    add_real_time_edges(committed, &mut graph);
    graph
}

/// Adds edges from each acknowledged transaction to those that started later, omitting edges
/// implied by transitivity.
fn add_real_time_edges(committed: &[Committed<'_>], graph: &mut Graph) {
    let mut events: Vec<(Micros, bool, usize)> = Vec::new();
    for (index, transaction) in committed.iter().enumerate().filter(|(_, txn)| txn.linearizable) {
        events.push((transaction.op.start, false, index));
        if transaction.acknowledged {
            events.push((transaction.op.end, true, index));
        }
    }
    // Starts sort before ends, so equal times count as concurrent.
    events.sort_unstable();
    let mut frontier: Vec<usize> = Vec::new();
    let mut predecessors: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for (_, is_end, index) in events {
        if !is_end {
            for from in &frontier {
                let key = String::new();
                graph[*from].push(Edge { to: index, kind: Dependency::RealTime, key });
            }
            predecessors.insert(index, frontier.clone());
            continue;
        }
        let earlier = predecessors.remove(&index).unwrap_or_default();
        frontier.retain(|txn| !earlier.contains(txn));
        frontier.push(index);
    }
}
