//! The operator's view of each host.

use std::collections::BTreeMap;

use super::NodeId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HostState {
    /// Available for a new node. `previous_id` is the node last removed from it, if any.
    Free {
        previous_id: Option<NodeId>,
    },
    /// The node may already be a member, or may become one.
    Joining(NodeId),
    Voter(NodeId),
    /// The node was removed and must exit on its own.
    Leaving(NodeId),
}

#[derive(Debug, Default)]
pub(super) struct Hosts {
    states: BTreeMap<String, HostState>,
    max_id: NodeId,
    /// The member whose disk was lost, until its replacement is promoted.
    pub(super) lost: Option<LostNode>,
}

#[derive(Debug, Clone)]
pub(super) struct LostNode {
    pub(super) host: String,
    pub(super) old: NodeId,
    pub(super) new: NodeId,
}

impl Hosts {
    /// Creates the initial state, in which the first three hosts are voters.
    pub(super) fn new(names: &[String]) -> Self {
        const INITIAL_MEMBERS: NodeId = 3;
        let states = names.iter().cloned().zip(1..).map(|(name, id)| match id {
            ..=INITIAL_MEMBERS => (name, HostState::Voter(id)),
            _ => (name, HostState::Free { previous_id: None }),
        });
        Self { states: states.collect(), max_id: INITIAL_MEMBERS, lost: None }
    }

    /// Allocates an unused node ID.
    pub(super) fn next_id(&mut self) -> NodeId {
        self.max_id += 1;
        self.max_id
    }

    pub(super) fn set(&mut self, host: &str, state: HostState) {
        self.states.insert(host.to_owned(), state);
    }

    /// Returns the hosts for which `filter` yields a value.
    pub(super) fn select<T>(&self, filter: impl Fn(HostState) -> Option<T>) -> Vec<(String, T)> {
        let selected = self.states.iter().filter_map(|(host, state)| Some((host, filter(*state)?)));
        selected.map(|(host, value)| (host.clone(), value)).collect()
    }

    pub(super) fn voters(&self) -> Vec<(String, NodeId)> {
        self.select(|state| match state {
            HostState::Voter(id) => Some(id),
            _ => None,
        })
    }

    pub(super) fn free(&self) -> Vec<(String, Option<NodeId>)> {
        self.select(|state| match state {
            HostState::Free { previous_id } => Some(previous_id),
            _ => None,
        })
    }

    pub(super) fn leaving(&self) -> Vec<(String, NodeId)> {
        self.select(|state| match state {
            HostState::Leaving(id) => Some(id),
            _ => None,
        })
    }

    pub(super) fn joining(&self) -> Vec<(String, NodeId)> {
        self.select(|state| match state {
            HostState::Joining(id) => Some(id),
            _ => None,
        })
    }

    /// Returns the host of voter `id`.
    pub(super) fn voter_host(&self, id: NodeId) -> Option<String> {
        self.voters().into_iter().find(|(_, other)| *other == id).map(|(host, _)| host)
    }
}
