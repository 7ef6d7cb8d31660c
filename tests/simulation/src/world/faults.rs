//! What goes wrong, and when: drawn from the seed.

use std::time::Duration;

use higuma_store::simulated::{Ending, cut_power, ended, is_dark};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;

use crate::judge::Judge;
use crate::record::{GLOBALS, Shared, ZONES, proxies_of};

/// Between two faults, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 100..1_200;
/// How long one lasts.
const LASTS_MS: std::ops::Range<u64> = 100..2_500;
/// Long enough for empty globals to form a cluster, and for zones to meet it.
const STRANGERS: Duration = Duration::from_secs(4);
/// A power cut comes with one of so many changes of a disk.
const CHANGES: u64 = 12;
/// The part of messages that is lost while messages are: each breaks a connection.
const LOST: f64 = 0.003;

/// How long a host is down whose power was cut as it wrote.
const DARK: Duration = Duration::from_millis(500);

/// What ends a fault.
enum Cure {
    /// The host ends now if its disk has not ended it, and starts then.
    End(String, Duration),
    Start(String),
    Repair(String, String),
    Release(String, String),
    Deliver,
    /// The globals have their own data again.
    Return,
}

pub(crate) struct Faults {
    random: StdRng,
    next: Duration,
    open: Vec<(Duration, Cure)>,
}

/// What a fault is done to.
pub(crate) struct Stage<'a, 'b> {
    pub(crate) sim: &'a mut Sim<'b>,
    pub(crate) shared: &'a Shared,
    pub(crate) judge: &'a mut Judge,
}

impl Stage<'_, '_> {
    fn tell(&self, what: &str) {
        self.shared.borrow_mut().tell(what);
    }

    fn end(&mut self, host: &str, how: Ending) {
        let folder = {
            let mut record = self.shared.borrow_mut();
            record.tell(&format!("{host} ends: {how:?}"));
            record.failing.remove(host);
            record.stores.remove(host);
            record.folder_of(host)
        };
        self.sim.crash(host);
        ended(&folder, how);
        self.judge.ended(host);
    }

    fn start(&mut self, host: &str) {
        self.tell(&format!("{host} starts"));
        self.sim.bounce(host);
    }
}

impl Faults {
    pub(crate) fn new(seed: u64, begin: Duration) -> Self {
        Self { random: StdRng::seed_from_u64(seed), next: begin, open: Vec::new() }
    }

    /// Begins and ends what is due.
    pub(crate) fn strike(&mut self, stage: &mut Stage<'_, '_>) {
        let now = stage.sim.elapsed();
        let is_due = |(until, cure): &mut (Duration, Cure)| match cure {
            Cure::End(host, _) => *until <= now || is_dark(&stage.shared.borrow().folder_of(host)),
            _ => *until <= now,
        };
        let due: Vec<_> = self.open.extract_if(.., is_due).collect();
        for (_, cure) in due {
            if let Cure::End(host, until) = cure {
                stage.end(&host, Ending::PowerCut);
                self.open.push((until, Cure::Start(host)));
            } else {
                self::cure(stage, cure);
            }
        }
        if now < self.next || self.open.iter().any(|(_, cure)| matches!(cure, Cure::Return)) {
            return;
        }
        self.next = now + Duration::from_millis(self.random.random_range(PAUSE_MS));
        let until = now + Duration::from_millis(self.random.random_range(LASTS_MS));
        self.begin(stage, until);
    }

    /// Ends all of them.
    pub(crate) fn end(&mut self, stage: &mut Stage<'_, '_>) {
        for (_, cure) in std::mem::take(&mut self.open) {
            self::cure(stage, cure);
        }
        stage.tell("all faults end");
    }

    fn begin(&mut self, stage: &mut Stage<'_, '_>, until: Duration) {
        let how = if self.random.random_bool(0.7) { Ending::PowerCut } else { Ending::Killed };
        match self.random.random_range(0..100) {
            0..35 => {
                let host = self.host();
                self.crash(stage, &host, how, until);
            }
            35..45 => {
                for host in GLOBALS {
                    self.crash(stage, host, how, until);
                }
            }
            45..65 => {
                let (a, b) = self.link();
                stage.tell(&format!("{a} and {b} are cut off from each other"));
                stage.sim.partition(&*a, &*b);
                self.open.push((until, Cure::Repair(a, b)));
            }
            65..75 => {
                let (a, b) = self.link();
                stage.tell(&format!("nothing gets from {a} to {b}"));
                stage.sim.partition_oneway(&*a, &*b);
                self.open.push((until, Cure::Repair(a, b)));
            }
            75..85 => {
                let (a, b) = self.link();
                stage.tell(&format!("messages between {a} and {b} are late"));
                stage.sim.hold(&*a, &*b);
                self.open.push((until, Cure::Release(a, b)));
            }
            85..90 => {
                stage.tell("messages are lost");
                stage.sim.set_fail_rate(LOST);
                self.open.push((until, Cure::Deliver));
            }
            90..96 => {
                let node = self.random.random_range(1..=3);
                stage.tell(&format!("global-{node} is to hand leadership over"));
                stage.shared.borrow().hand_over[&node].notify_one();
            }
            _ => self.strangers(stage),
        }
    }

    fn crash(&mut self, stage: &mut Stage<'_, '_>, host: &str, how: Ending, until: Duration) {
        let is_down = |(_, cure): &(Duration, Cure)| match cure {
            Cure::Start(down) | Cure::End(down, _) => down == host,
            _ => false,
        };
        if self.open.iter().any(is_down) {
            return;
        }
        if how == Ending::PowerCut && self.random.random_bool(0.7) {
            stage.tell(&format!("{host} is to lose its power as it writes"));
            stage.shared.borrow_mut().failing.insert(host.to_owned());
            let folder = stage.shared.borrow().folder_of(host);
            cut_power(&folder, self.random.random_range(0..CHANGES));
            self.open.push((until, Cure::End(host.to_owned(), until + DARK)));
            return;
        }
        stage.end(host, how);
        self.open.push((until, Cure::Start(host.to_owned())));
    }

    /// In place of the globals come others, with empty folders, at the same addresses.
    fn strangers(&mut self, stage: &mut Stage<'_, '_>) {
        let now = stage.sim.elapsed();
        for (_, cure) in
            self.open.extract_if(.., |(_, cure)| matches!(cure, Cure::Start(_) | Cure::End(..)))
        {
            self::cure(stage, cure);
        }
        GLOBALS.iter().for_each(|host| stage.end(host, Ending::Killed));
        stage.tell("the globals have empty folders");
        stage.shared.borrow_mut().are_strangers = true;
        GLOBALS.iter().for_each(|host| stage.start(host));
        self.open.push((now + STRANGERS, Cure::Return));
    }

    fn host(&mut self) -> String {
        let hosts = [&GLOBALS[..], &ZONES[..]].concat();
        (*hosts.choose(&mut self.random).expect("invariant: there are hosts")).to_owned()
    }

    /// Two hosts that talk to each other.
    fn link(&mut self) -> (String, String) {
        let one = self.host();
        let is_zone = ZONES.contains(&&*one);
        if is_zone && self.random.random_bool(0.3) {
            let proxies = proxies_of(&one);
            return (one, proxies);
        }
        let others: Vec<&str> = GLOBALS.into_iter().filter(|global| *global != one).collect();
        let other = *others.choose(&mut self.random).expect("invariant: there are globals");
        let (from, to) = (one, other.to_owned());
        if self.random.random_bool(0.5) { (from, to) } else { (to, from) }
    }
}

fn cure(stage: &mut Stage<'_, '_>, cure: Cure) {
    match cure {
        Cure::Start(host) => stage.start(&host),
        Cure::End(host, _) => {
            stage.end(&host, Ending::PowerCut);
            stage.start(&host);
        }
        Cure::Repair(a, b) => {
            stage.tell(&format!("{a} and {b} reach each other"));
            stage.sim.repair(&*a, &*b);
        }
        Cure::Release(a, b) => {
            stage.tell(&format!("messages between {a} and {b} arrive"));
            stage.sim.release(&*a, &*b);
        }
        Cure::Deliver => {
            stage.tell("messages are not lost any more");
            stage.sim.set_fail_rate(0.0);
        }
        Cure::Return => {
            GLOBALS.iter().for_each(|host| stage.end(host, Ending::Killed));
            stage.tell("the globals have their folders again");
            stage.shared.borrow_mut().are_strangers = false;
            GLOBALS.iter().for_each(|host| stage.start(host));
        }
    }
}
