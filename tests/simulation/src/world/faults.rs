//! Fault injection, scheduled from the seed.

use std::time::Duration;

use higuma_store::simulated::{CrashKind, crash, cut_power, is_powered_off};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use turmoil::Sim;

use crate::checker::Checker;
use crate::record::{GLOBALS, Shared, ZONES, proxy_host};

const FAULT_INTERVAL_MS: std::ops::Range<u64> = 100..1_200;
const FAULT_DURATION_MS: std::ops::Range<u64> = 100..2_500;
/// Long enough for the empty global nodes to bootstrap and for zones to connect to them.
const EMPTY_CLUSTER_DURATION: Duration = Duration::from_secs(4);
/// A scheduled power loss occurs within this many disk operations.
const MAX_DISK_OPS: u64 = 12;
/// Fraction of messages dropped during packet loss. Each drop breaks a connection.
const LOSS_RATE: f64 = 0.003;

/// Extra downtime of a host that lost power during a write.
const POWER_OFF_DURATION: Duration = Duration::from_millis(500);

/// The action that ends a fault.
enum Recovery {
    /// Crash the host once its disk loses power or the fault expires, and restart it at this time.
    Crash(String, Duration),
    Start(String),
    Repair(String, String),
    Release(String, String),
    StopLoss,
    /// Restart the global nodes with their original data.
    RestoreGlobals,
}

pub(crate) struct Faults {
    rng: StdRng,
    next: Duration,
    active: Vec<(Duration, Recovery)>,
}

/// The simulation state that faults act on.
pub(crate) struct FaultContext<'a, 'b> {
    pub(crate) sim: &'a mut Sim<'b>,
    pub(crate) shared: &'a Shared,
    pub(crate) checker: &'a mut Checker,
}

impl FaultContext<'_, '_> {
    fn log(&self, event: &str) {
        self.shared.borrow_mut().log(event);
    }

    fn crash(&mut self, host: &str, mode: CrashKind) {
        let dir = {
            let mut record = self.shared.borrow_mut();
            record.log(&format!("{host} crashed: {mode:?}"));
            record.failing.remove(host);
            record.stores.remove(host);
            record.data_dir(host)
        };
        self.sim.crash(host);
        crash(&dir, mode);
        self.checker.on_crash(host);
    }

    fn start(&mut self, host: &str) {
        self.log(&format!("{host} starting"));
        self.sim.bounce(host);
    }
}

impl Faults {
    pub(crate) fn new(seed: u64, start: Duration) -> Self {
        Self { rng: StdRng::seed_from_u64(seed), next: start, active: Vec::new() }
    }

    /// Heals expired faults and injects a new one if it is due.
    pub(crate) fn tick(&mut self, context: &mut FaultContext<'_, '_>) {
        let now = context.sim.elapsed();
        let is_due = |(until, recovery): &mut (Duration, Recovery)| match recovery {
            Recovery::Crash(host, _) => {
                *until <= now || is_powered_off(&context.shared.borrow().data_dir(host))
            }
            _ => *until <= now,
        };
        let due: Vec<_> = self.active.extract_if(.., is_due).collect();
        for (_, recovery) in due {
            if let Recovery::Crash(host, until) = recovery {
                context.crash(&host, CrashKind::PowerCut);
                self.active.push((until, Recovery::Start(host)));
            } else {
                recover(context, recovery);
            }
        }
        if now < self.next
            || self.active.iter().any(|(_, recovery)| matches!(recovery, Recovery::RestoreGlobals))
        {
            return;
        }
        self.next = now + Duration::from_millis(self.rng.random_range(FAULT_INTERVAL_MS));
        let until = now + Duration::from_millis(self.rng.random_range(FAULT_DURATION_MS));
        self.inject(context, until);
    }

    pub(crate) fn heal_all(&mut self, context: &mut FaultContext<'_, '_>) {
        for (_, recovery) in std::mem::take(&mut self.active) {
            recover(context, recovery);
        }
        context.log("all faults healed");
    }

    fn inject(&mut self, context: &mut FaultContext<'_, '_>, until: Duration) {
        let mode = if self.rng.random_bool(0.7) { CrashKind::PowerCut } else { CrashKind::Killed };
        match self.rng.random_range(0..100) {
            0..35 => {
                let host = self.random_host();
                self.crash(context, &host, mode, until);
            }
            35..45 => {
                for host in GLOBALS {
                    self.crash(context, host, mode, until);
                }
            }
            45..65 => {
                let (a, b) = self.random_link();
                context.log(&format!("partition between {a} and {b}"));
                context.sim.partition(&*a, &*b);
                self.active.push((until, Recovery::Repair(a, b)));
            }
            65..75 => {
                let (a, b) = self.random_link();
                context.log(&format!("one-way partition from {a} to {b}"));
                context.sim.partition_oneway(&*a, &*b);
                self.active.push((until, Recovery::Repair(a, b)));
            }
            75..85 => {
                let (a, b) = self.random_link();
                context.log(&format!("delaying messages between {a} and {b}"));
                context.sim.hold(&*a, &*b);
                self.active.push((until, Recovery::Release(a, b)));
            }
            85..90 => {
                context.log("packet loss started");
                context.sim.set_fail_rate(LOSS_RATE);
                self.active.push((until, Recovery::StopLoss));
            }
            90..96 => {
                let node = self.rng.random_range(1..=3);
                context.log(&format!("leadership transfer requested on global-{node}"));
                context.shared.borrow().transfer_leadership[&node].notify_one();
            }
            _ => self.swap_in_empty_globals(context),
        }
    }

    fn crash(
        &mut self,
        context: &mut FaultContext<'_, '_>,
        host: &str,
        mode: CrashKind,
        until: Duration,
    ) {
        let is_down = |(_, recovery): &(Duration, Recovery)| match recovery {
            Recovery::Start(down) | Recovery::Crash(down, _) => down == host,
            _ => false,
        };
        if self.active.iter().any(is_down) {
            return;
        }
        if mode == CrashKind::PowerCut && self.rng.random_bool(0.7) {
            context.log(&format!("{host} will lose power during a write"));
            context.shared.borrow_mut().failing.insert(host.to_owned());
            let dir = context.shared.borrow().data_dir(host);
            cut_power(&dir, self.rng.random_range(0..MAX_DISK_OPS));
            self.active.push((until, Recovery::Crash(host.to_owned(), until + POWER_OFF_DURATION)));
            return;
        }
        context.crash(host, mode);
        self.active.push((until, Recovery::Start(host.to_owned())));
    }

    /// Replaces the global nodes with empty ones at the same addresses.
    fn swap_in_empty_globals(&mut self, context: &mut FaultContext<'_, '_>) {
        let now = context.sim.elapsed();
        for (_, recovery) in self.active.extract_if(.., |(_, recovery)| {
            matches!(recovery, Recovery::Start(_) | Recovery::Crash(..))
        }) {
            recover(context, recovery);
        }
        GLOBALS.iter().for_each(|host| context.crash(host, CrashKind::Killed));
        context.log("global nodes switched to empty data directories");
        context.shared.borrow_mut().globals_swapped = true;
        GLOBALS.iter().for_each(|host| context.start(host));
        self.active.push((now + EMPTY_CLUSTER_DURATION, Recovery::RestoreGlobals));
    }

    fn random_host(&mut self) -> String {
        let hosts = [&GLOBALS[..], &ZONES[..]].concat();
        (*hosts.choose(&mut self.rng).expect("invariant: there are hosts")).to_owned()
    }

    /// Picks two hosts that communicate with each other.
    fn random_link(&mut self) -> (String, String) {
        let first = self.random_host();
        let is_zone = ZONES.contains(&&*first);
        if is_zone && self.rng.random_bool(0.3) {
            let proxies = proxy_host(&first);
            return (first, proxies);
        }
        let others: Vec<&str> = GLOBALS.into_iter().filter(|global| *global != first).collect();
        let other = *others.choose(&mut self.rng).expect("invariant: global nodes exist");
        let (from, to) = (first, other.to_owned());
        if self.rng.random_bool(0.5) { (from, to) } else { (to, from) }
    }
}

fn recover(context: &mut FaultContext<'_, '_>, recovery: Recovery) {
    match recovery {
        Recovery::Start(host) => context.start(&host),
        Recovery::Crash(host, _) => {
            context.crash(&host, CrashKind::PowerCut);
            context.start(&host);
        }
        Recovery::Repair(a, b) => {
            context.log(&format!("partition between {a} and {b} healed"));
            context.sim.repair(&*a, &*b);
        }
        Recovery::Release(a, b) => {
            context.log(&format!("released messages between {a} and {b}"));
            context.sim.release(&*a, &*b);
        }
        Recovery::StopLoss => {
            context.log("packet loss stopped");
            context.sim.set_fail_rate(0.0);
        }
        Recovery::RestoreGlobals => {
            GLOBALS.iter().for_each(|host| context.crash(host, CrashKind::Killed));
            context.log("global data directories restored");
            context.shared.borrow_mut().globals_swapped = false;
            GLOBALS.iter().for_each(|host| context.start(host));
        }
    }
}
