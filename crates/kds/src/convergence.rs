//! Property: whatever happens to nodes and connections, the receiver's copy is at every batch
//! exactly the sender's view at that version, never goes back, and in the end is the newest.

mod comparison;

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
    /// An operator disables zone east, or enables it again.
    Switch {
        enabled: bool,
    },
    /// An operator says which meshes zone west may serve: the one of all policies, a Mesh, or any.
    Serve {
        meshes: usize,
    },
    /// An operator has what the receiver has compared.
    Compare,
    /// Another cluster goes on from what there is; the old one's nodes are gone.
    Succeed,
    /// A node of the sender's cluster applies up to some entries more.
    Catch {
        node: usize,
        entries: usize,
    },
    /// Some messages arrive, one way or the other.
    Deliver {
        responses: usize,
        requests: usize,
    },
    /// The stream breaks and is opened to a node, by the same process or a restarted one.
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
    [Audience::AllZones, Audience::AllBut(owner.clone()), Audience::None][n % 3].clone()
}

/// A zone's names are its own, as hashed names are.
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
        1 => any::<bool>().prop_map(|enabled| Event::Switch { enabled }),
        1 => (0..3_usize).prop_map(|meshes| Event::Serve { meshes }),
        1 => Just(Event::Succeed),
        4 => (0..NODES, 0..6_usize).prop_map(|(node, entries)| Event::Catch { node, entries }),
        6 => (0..5_usize, 0..5_usize)
            .prop_map(|(responses, requests)| Event::Deliver { responses, requests }),
        1 => Just(Event::Compare),
        2 => (0..NODES, any::<bool>())
            .prop_map(|(node, restarted)| Event::Reopen { node, restarted }),
    ]
}

struct World {
    direction: Direction,
    /// Bytes of a batch, where what is sent is cut into small ones.
    room: Option<usize>,
    history: History,
    /// How much of the history each node has applied.
    nodes: [usize; NODES],
    node: usize,
    sender: Sender,
    receiver: Receiver,
    /// What a zone's process knows to have followed.
    followed: BTreeSet<Kind>,
    responses: VecDeque<Response>,
    requests: VecDeque<Request>,
    local: Snapshot,
    /// What others own at the receiver, which no batch may touch.
    foreign: Snapshot,
}

impl World {
    fn new(direction: Direction, room: Option<usize>) -> Self {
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
        let local = (*local.now()).clone();
        let mut world = Self {
            sender: Sender::new(direction.clone(), history.now(), None),
            receiver: Receiver::new(direction.clone(), None, None),
            followed: BTreeSet::new(),
            direction,
            room,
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
            Direction::ToZone(_) => self.local.upstream(),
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
            self.followed.clear();
        }
        let is_zone = matches!(self.direction, Direction::ToZone(_));
        let sender = Sender::new(self.direction.clone(), self.state(), position)
            .of_followed(is_zone.then(|| self.followed.clone()));
        self.sender = match self.room {
            Some(room) => sender.with_room(room),
            None => sender,
        };
        self.receiver = Receiver::new(self.direction.clone(), position, None);
        self.responses.clear();
        self.requests = match is_zone {
            true => self.receiver.resuming(&self.followed, &self.local).into(),
            false => self.receiver.subscriptions().into(),
        };
        self.push();
    }

    fn push(&mut self) {
        self.responses.extend(self.sender.advance().unwrap());
    }

    fn happen(&mut self, event: &Event) {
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
            Event::Switch { enabled } => {
                self.history.zone("east", &format!(r#"{{"enabled":{enabled}}}"#));
            }
            Event::Serve { meshes } => {
                let meshes = [r#"["default"]"#, r#"["n0-0"]"#, "[]"][meshes];
                self.history.zone("west", &format!(r#"{{"meshes":{meshes}}}"#));
            }
            // Of what comes up nobody asks it.
            Event::Compare if matches!(self.direction, Direction::ToGlobal(_)) => {}
            Event::Compare => {
                self.sender.compare();
                self.push();
            }
            Event::Succeed => self.succeed(),
            Event::Catch { node, entries } => {
                let last = self.history.states.len() - 1;
                self.nodes[node] = (self.nodes[node] + entries).min(last);
                self.sender.offer(self.state()).unwrap();
                self.push();
            }
            Event::Deliver { responses, requests } => {
                (0..responses).for_each(|_| self.deliver_response());
                (0..requests).for_each(|_| self.deliver_request());
            }
            Event::Reopen { node, restarted } => self.reopen(node, restarted),
        }
    }

    /// Of a zone's store nothing goes on under another id, and no zone sleeps through this many.
    fn succeed(&mut self) {
        let known = self.history.now().predecessors().len();
        if matches!(self.direction, Direction::ToGlobal(_)) || known == MAX_PREDECESSORS {
            return;
        }
        self.history.change(|state| {
            *state = state.succeeded_by(ClusterId(state.cluster().0 + 1));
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
                Action::Moved(position) => self.check(position),
                Action::Apply(batch) => {
                    assert_eq!(batch.refused, [], "nothing here is refused");
                    let before = self.durable();
                    self.local = write(&self.local, &batch);
                    let position = batch.position;
                    let leads_on = |before: Position| match batch.replaces {
                        Some(_) => before.version <= position.version,
                        None => before.version < position.version,
                    };
                    assert!(before.is_none_or(leads_on), "goes back");
                    self.check(position);
                    self.requests.extend(self.receiver.applied());
                }
                Action::Fenced(fence) => panic!("fenced: {fence}"),
            }
        }
        if self.receiver.is_caught_up() {
            self.followed.clone_from(self.receiver.sent());
        }
    }

    /// The copy is the view at that version, and what others own is untouched.
    fn check(&self, position: Position) {
        match self.room {
            None => {
                let state = self.history.at(position.version);
                assert_eq!(copy(&self.direction, &self.local), view(&self.direction, &state));
            }
            Some(_) => self.check_part(position.version),
        }
        let others = |state: &Snapshot| -> Vec<_> {
            state.iter().filter(|r| !self.direction.may_write(&r.owner)).cloned().collect()
        };
        assert_eq!(others(&self.local), others(&self.foreign));
    }

    /// Of a part: what was written last up to its version is as it is now, gone or there.
    fn check_part(&self, version: u64) {
        let (copy, state) = (copy(&self.direction, &self.local), self.history.now());
        let mut newest = view(&self.direction, &state);
        // Whether others get what east owns, and what west gets of the global's, was decided later.
        let decided_later = |zone| {
            let zone = state.get(&Key::new(Kind::Zone, "", zone));
            zone.is_some_and(|zone| zone.modified_at > version)
        };
        let (switched, serves) = (decided_later("east"), decided_later("west"));
        let is_global = |name: &str| name.ends_with("-0") || name.contains("-0-");
        let is_known = |key: &Key| {
            !(switched && key.name().ends_with("-2") || serves && is_global(key.name()))
        };
        newest.retain(|key, _| is_known(key));
        for (key, written) in newest.iter().filter(|(_, written)| **written <= version) {
            assert_eq!(copy.get(key), Some(written), "{key} at {version}");
        }
        let Ok(later) = state.changes_since(version) else { return };
        let there = |key: &Key, owner: &Owner| {
            split_entry_name(key.kind(), &entry_name(&self.direction, key, owner)).unwrap()
        };
        let put = later.upserts.iter().map(|resource| there(&resource.key, &resource.owner));
        let removed = later.removed.iter().map(|(key, gone)| there(key, &gone.owner));
        let later: BTreeSet<Key> = put.chain(removed).collect();
        for key in copy.keys().filter(|key| is_known(key) && !newest.contains_key(key)) {
            assert!(later.contains(key), "{key} was gone at {version}");
        }
    }

    /// All nodes catch up and the network heals.
    fn heal(&mut self) {
        self.nodes = [self.history.states.len() - 1; NODES];
        self.sender.offer(self.state()).unwrap();
        self.push();
        while !(self.responses.is_empty() && self.requests.is_empty()) {
            self.deliver_response();
            self.deliver_request();
        }
        let newest = self.history.now();
        assert_eq!(copy(&self.direction, &self.local), view(&self.direction, &newest));
        assert_eq!(self.receiver.position(), Some(crate::batch::position_of(&newest)));
    }
}

/// Two or three entries.
const SMALL: Option<usize> = Some(700);

fn run(direction: Direction, room: Option<usize>, events: &[Event]) {
    let mut world = World::new(direction, room);
    events.iter().for_each(|event| world.happen(event));
    world.heal();
}

/// Whoever never gets more than one batch before the stream breaks has all of them in the end, though
/// what it names is too old for the sender to know what changed since.
#[test]
fn each_break_of_a_list_costs_one_batch_at_most() {
    for direction in [Direction::ToZone("west".into()), Direction::ToGlobal("west".into())] {
        let mut world = World::new(direction.clone(), SMALL);
        for n in 0..12 {
            let (policy, proxy) = (format!("p{n}"), format!("d{n}"));
            world.history.policy(&policy);
            world.history.put(Kind::Dataplane, &proxy, Owner::zone("west"), Audience::None);
        }
        world.history.pass_horizon();
        world.nodes = [world.history.states.len() - 1; NODES];
        let wanted = view(&direction, &world.history.now());
        let mut breaks = 0;
        while copy(&direction, &world.local) != wanted {
            world.reopen(0, true);
            let before = world.durable();
            while world.durable() == before {
                assert!(!(world.responses.is_empty() && world.requests.is_empty()), "it is stuck");
                world.deliver_response();
                world.deliver_request();
            }
            breaks += 1;
            assert!(breaks < 20, "nothing gets on");
        }
        assert!(breaks > 3, "{breaks}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn zones_converge_to_their_view(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToZone("west".into()), None, &events);
    }

    #[test]
    fn the_global_converges_to_what_a_zone_owns(
        events in prop::collection::vec(event(), 0..120),
    ) {
        run(Direction::ToGlobal("west".into()), None, &events);
    }

    #[test]
    fn zones_converge_by_small_batches(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToZone("west".into()), SMALL, &events);
    }

    #[test]
    fn the_global_converges_by_small_batches(events in prop::collection::vec(event(), 0..120)) {
        run(Direction::ToGlobal("west".into()), SMALL, &events);
    }
}
