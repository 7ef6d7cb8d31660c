//! Convergence property tests. Under any node and connection failures, the receiver's copy matches
//! the sender's view after each batch, never regresses, and eventually catches up.

mod comparison;
mod interruption;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use higuma_model::{Audience, ClusterId, Key, Kind, MAX_PREDECESSORS, Owner, Snapshot};
use proptest::prelude::*;

use crate::batch::Position;
use crate::messages::{Request, Response};
use crate::testing::{CLUSTER, History, copy, view, write};
use crate::wire::{Direction, entry_name, split_entry_name};
use crate::{Action, Receiver, Sender};

#[derive(Debug, Clone)]
enum Event {
    Put {
        kind: usize,
        name: u8,
        owner: usize,
        audience: usize,
    },
    Delete {
        kind: usize,
        name: u8,
        owner: usize,
    },
    Epoch,
    /// Enables or disables zone east.
    SetEnabled {
        enabled: bool,
    },
    /// Restricts zone west to the mesh that holds all policies, to another mesh, or not at all.
    SetMeshes {
        meshes: usize,
    },
    /// Requests a consistency check of the receiver.
    Compare,
    /// Replaces the cluster with a successor that inherits its state.
    StartSuccessor,
    /// Applies up to `entries` more entries on a sender node.
    CatchUp {
        node: usize,
        entries: usize,
    },
    /// Delivers messages in both directions.
    Deliver {
        responses: usize,
        requests: usize,
    },
    /// Reconnects to a node, optionally after a receiver restart.
    Reopen {
        node: usize,
        restarted: bool,
    },
}

const KINDS: [Kind; 4] = [Kind::Mesh, Kind::TrafficPermission, Kind::ZoneIngress, Kind::Dataplane];
const NODES: usize = 3;

fn owner(n: usize) -> Owner {
    [Owner::Global, Owner::zone("west"), Owner::zone("east")][n % 3].clone()
}

fn audience(n: usize, owner: &Owner) -> Audience {
    [Audience::AllZones, Audience::AllExcept(owner.clone()), Audience::None][n % 3].clone()
}

/// Returns a name that is unique per owner, like a hashed name.
fn name(name: u8, owner: usize) -> String {
    format!("n{}-{}", name % 5, owner % 3)
}

fn event() -> impl Strategy<Value = Event> {
    let kind = 0..KINDS.len();
    prop_oneof![
        4 => (kind.clone(), any::<u8>(), 0..3_usize, 0..3_usize)
            .prop_map(|(kind, name, owner, audience)| Event::Put { kind, name, owner, audience }),
        3 => (kind, any::<u8>(), 0..3_usize)
            .prop_map(|(kind, name, owner)| Event::Delete { kind, name, owner }),
        1 => Just(Event::Epoch),
        1 => any::<bool>().prop_map(|enabled| Event::SetEnabled { enabled }),
        1 => (0..3_usize).prop_map(|meshes| Event::SetMeshes { meshes }),
        1 => Just(Event::StartSuccessor),
        4 => (0..NODES, 0..6_usize).prop_map(|(node, entries)| Event::CatchUp { node, entries }),
        6 => (0..5_usize, 0..5_usize)
            .prop_map(|(responses, requests)| Event::Deliver { responses, requests }),
        1 => Just(Event::Compare),
        2 => (0..NODES, any::<bool>())
            .prop_map(|(node, restarted)| Event::Reopen { node, restarted }),
    ]
}

struct World {
    direction: Direction,
    /// Batch size override in bytes.
    batch_limit: Option<usize>,
    history: History,
    /// Index of the last state that each node has applied.
    nodes: [usize; NODES],
    node: usize,
    sender: Sender,
    receiver: Receiver,
    /// Kinds that the zone process has fully synced.
    synced_kinds: BTreeSet<Kind>,
    responses: VecDeque<Response>,
    requests: VecDeque<Request>,
    local: Snapshot,
    /// Resources of other owners at the receiver. No batch may modify them.
    foreign: Snapshot,
}

impl World {
    fn new(direction: Direction, batch_limit: Option<usize>) -> Self {
        let mut history = History::new(CLUSTER);
        history.policy("n0-0");
        let mut local = History::new(ClusterId(0xfee1));
        match &direction {
            Direction::ToZone(_) => {
                local.put(Kind::Dataplane, "own", Owner::zone("west"), Audience::None);
                local.put(Kind::ZoneIngress, "own", Owner::zone("west"), Audience::None);
            }
            Direction::ToGlobal(_) => {
                local.put(Kind::Dataplane, "n1-2", Owner::zone("east"), Audience::None);
                local.put(Kind::ZoneIngress, "other", Owner::Global, Audience::AllZones);
            }
        }
        let local = crate::testing::upgraded(&local.latest());
        let mut world = Self {
            sender: Sender::new(direction.clone(), history.latest(), None),
            receiver: Receiver::new(direction.clone(), None, None),
            synced_kinds: BTreeSet::new(),
            direction,
            batch_limit,
            nodes: [0; NODES],
            node: 0,
            responses: VecDeque::new(),
            requests: VecDeque::new(),
            foreign: local.clone(),
            local,
            history,
        };
        world.reopen(0, true);
        world
    }

    fn durable(&self) -> Option<Position> {
        match &self.direction {
            Direction::ToZone(_) => self.local.resume_position(),
            Direction::ToGlobal(zone) => self.local.cursor(zone),
        }
    }

    fn state(&self) -> Arc<Snapshot> {
        self.history.states[self.nodes[self.node]].clone()
    }

    fn reopen(&mut self, node: usize, restarted: bool) {
        self.node = node;
        let durable = self.durable();
        let position = if restarted { durable } else { self.receiver.position().or(durable) };
        if restarted {
            self.synced_kinds.clear();
        }
        let is_zone = matches!(self.direction, Direction::ToZone(_));
        let sender = Sender::new(self.direction.clone(), self.state(), position)
            .with_synced_kinds(is_zone.then(|| self.synced_kinds.clone()));
        self.sender = match self.batch_limit {
            Some(batch_limit) => sender.with_batch_limit(batch_limit),
            None => sender,
        };
        self.receiver = Receiver::new(self.direction.clone(), position, None);
        self.responses.clear();
        self.requests = match is_zone {
            true => self.receiver.resume_subscriptions(&self.synced_kinds, &self.local).into(),
            false => self.receiver.subscriptions().into(),
        };
        self.push();
    }

    fn push(&mut self) {
        self.responses.extend(self.sender.advance().unwrap());
    }

    fn apply(&mut self, event: &Event) {
        match *event {
            Event::Put { kind, name: n, owner: o, audience: a } => {
                let owner = owner(o);
                let audience = audience(a, &owner);
                self.history.put(KINDS[kind], &name(n, o), owner, audience);
            }
            Event::Delete { kind, name: n, owner: o } => {
                self.history.delete(KINDS[kind], &name(n, o));
            }
            Event::Epoch => {
                let nonce = 100 + self.history.states.len() as u64;
                self.history.epoch(nonce);
            }
            Event::SetEnabled { enabled } => {
                self.history.zone("east", &format!(r#"{{"enabled":{enabled}}}"#));
            }
            Event::SetMeshes { meshes } => {
                let meshes = [r#"["default"]"#, r#"["n0-0"]"#, "[]"][meshes];
                self.history.zone("west", &format!(r#"{{"meshes":{meshes}}}"#));
            }
            // Comparisons apply only to the global-to-zone direction.
            Event::Compare if matches!(self.direction, Direction::ToGlobal(_)) => {}
            Event::Compare => {
                self.sender.compare();
                self.push();
            }
            Event::StartSuccessor => self.start_successor(),
            Event::CatchUp { node, entries } => {
                let last = self.history.states.len() - 1;
                self.nodes[node] = (self.nodes[node] + entries).min(last);
                self.sender.update(self.state()).unwrap();
                self.push();
            }
            Event::Deliver { responses, requests } => {
                (0..responses).for_each(|_| self.deliver_response());
                (0..requests).for_each(|_| self.deliver_request());
            }
            Event::Reopen { node, restarted } => self.reopen(node, restarted),
        }
    }

    /// Does nothing for zone stores, which have no successors, or at the predecessor limit.
    fn start_successor(&mut self) {
        let predecessors = self.history.latest().predecessors().len();
        if matches!(self.direction, Direction::ToGlobal(_)) || predecessors == MAX_PREDECESSORS {
            return;
        }
        self.history.change(|state| {
            *state = state.to_successor(ClusterId(state.cluster().0 + 1));
        });
        self.nodes = [self.history.states.len() - 1; NODES];
        self.reopen(self.node, false);
    }

    fn deliver_request(&mut self) {
        let Some(request) = self.requests.pop_front() else { return };
        self.sender.receive(&request).unwrap();
        self.push();
    }

    fn deliver_response(&mut self) {
        let Some(response) = self.responses.pop_front() else { return };
        for action in self.receiver.receive(response, &self.local).unwrap() {
            match action {
                Action::Reply(request) => self.requests.push_back(*request),
                Action::Accepted => {}
                Action::Advanced(position) => self.check(position),
                Action::Apply(batch) => {
                    assert_eq!(batch.rejected, [], "unexpected rejection");
                    let before = self.durable();
                    let visible = copy(&self.direction, &self.local);
                    self.local = write(&self.local, &batch);
                    if batch.is_partial {
                        assert_eq!(copy(&self.direction, &self.local), visible);
                    }
                    let position = batch.position;
                    let advances = |before: Position| match batch.replaces {
                        Some(_) => before.version <= position.version,
                        None => before.version < position.version,
                    };
                    assert!(before.is_none_or(advances), "position regressed");
                    self.check(position);
                    self.requests.extend(self.receiver.applied());
                }
                Action::Fenced(fence) => panic!("fenced: {fence}"),
            }
        }
        if self.receiver.is_caught_up() {
            self.synced_kinds.clone_from(self.receiver.sender_kinds());
        }
    }

    /// Asserts that the copy matches the view at `position` and that foreign resources are
    /// unchanged.
    fn check(&self, position: Position) {
        if self.local.has_staged(self.direction.sender()) {
            self.check_part(position.version);
        } else {
            let state = self.history.at(position.version);
            assert_eq!(copy(&self.direction, &self.local), view(&self.direction, &state));
        }
        let others = |state: &Snapshot| -> Vec<_> {
            state.iter().filter(|r| !self.direction.may_write(&r.owner)).cloned().collect()
        };
        assert_eq!(others(&self.local), others(&self.foreign));
    }

    /// Checks a partial sync: resources last changed at or before `version` must be up to date.
    fn check_part(&self, version: u64) {
        let copy = copy(&self.direction, &self.direction.received(&self.local));
        let state = self.history.latest();
        let mut newest = view(&self.direction, &state);
        // Skip resources whose visibility depends on a later change to zone east or west.
        let changed_later = |zone| {
            let zone = state.get(&Key::new(Kind::Zone, "", zone));
            zone.is_some_and(|zone| zone.modified_at > version)
        };
        let (east_changed, west_changed) = (changed_later("east"), changed_later("west"));
        let is_global = |name: &str| name.ends_with("-0") || name.contains("-0-");
        let is_known = |key: &Key| {
            // The meshes of west also limit what it receives from other zones.
            let depends_on_west = is_global(key.name()) || key.owning_mesh().is_some();
            !(east_changed && key.name().ends_with("-2") || west_changed && depends_on_west)
        };
        newest.retain(|key, _| is_known(key));
        for (key, modified_at) in newest.iter().filter(|(_, modified_at)| **modified_at <= version)
        {
            assert_eq!(copy.get(key), Some(modified_at), "{key} at {version}");
        }
        let Ok(later) = state.changes_since(version) else { return };
        let receiver_key = |key: &Key, owner: &Owner| {
            split_entry_name(key.kind(), &entry_name(&self.direction, key, owner)).unwrap()
        };
        let put = later.upserts.iter().map(|resource| receiver_key(&resource.key, &resource.owner));
        let removed =
            later.removed.iter().map(|(key, tombstone)| receiver_key(key, &tombstone.owner));
        let later: BTreeSet<Key> = put.chain(removed).collect();
        for key in copy.keys().filter(|key| is_known(key) && !newest.contains_key(key)) {
            assert!(later.contains(key), "{key} should be deleted at {version}");
        }
    }

    /// Catches up all nodes, delivers all messages and asserts convergence.
    fn heal(&mut self) {
        self.nodes = [self.history.states.len() - 1; NODES];
        self.sender.update(self.state()).unwrap();
        self.push();
        while !(self.responses.is_empty() && self.requests.is_empty()) {
            self.deliver_response();
            self.deliver_request();
        }
        let newest = self.history.latest();
        assert_eq!(copy(&self.direction, &self.local), view(&self.direction, &newest));
        assert_eq!(self.receiver.position(), Some(crate::batch::position_of(&newest)));
    }
}

/// A batch limit that fits two or three entries.
const SMALL_BATCH: Option<usize> = Some(700);

fn run(direction: Direction, batch_limit: Option<usize>, events: &[Event]) {
    let mut world = World::new(direction, batch_limit);
    events.iter().for_each(|event| world.apply(event));
    world.heal();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn zones_converge_to_their_view(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToZone("west".into()), None, &events);
    }

    #[test]
    fn global_converges_to_zone_resources(
        events in prop::collection::vec(event(), 0..120),
    ) {
        run(Direction::ToGlobal("west".into()), None, &events);
    }

    #[test]
    fn zones_converge_with_small_batches(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToZone("west".into()), SMALL_BATCH, &events);
    }

    #[test]
    fn global_converges_with_small_batches(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToGlobal("west".into()), SMALL_BATCH, &events);
    }
}
