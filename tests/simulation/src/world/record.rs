//! What is seen of the hosts, and what they are told.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::Snapshot;
use tokio::sync::{Notify, watch};

use crate::envoy::Held;
use crate::identity::Identities;

/// Shared by all hosts and by who judges them: they run on one thread.
pub(crate) type Shared = Rc<RefCell<Record>>;

pub(crate) const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];
pub(crate) const ZONES: [&str; 2] = ["east", "west"];

/// The host of a zone's proxies.
pub(crate) fn proxies_of(zone: &str) -> String {
    format!("{zone}-proxies")
}

/// What operators may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operators {
    Write,
    /// Each begins no other write.
    Rest,
}

/// The writes of one operator, one after the other. Each is a number that its policy then carries.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    pub(crate) last: u64,
    /// The newest that was acknowledged, and at which version.
    pub(crate) acknowledged: Option<(u64, u64)>,
    /// Those that the operator was told had changed nothing.
    pub(crate) refused: BTreeSet<u64>,
}

pub(crate) struct Record {
    /// Data folders that need no simulated disk: who a node is, and its lock.
    pub(crate) folder: PathBuf,
    /// Whether the globals run with other data folders, which were empty.
    pub(crate) are_strangers: bool,
    pub(crate) identities: Identities,
    /// The state of each store that runs, by host.
    pub(crate) stores: BTreeMap<String, watch::Receiver<Arc<Snapshot>>>,
    pub(crate) operators: Operators,
    pub(crate) writes: BTreeMap<u64, Writes>,
    /// Has a node hand leadership over.
    pub(crate) hand_over: BTreeMap<u64, Rc<Notify>>,
    /// What each proxy runs, by zone and name.
    pub(crate) proxies: BTreeMap<(String, String), Held>,
    /// Hosts whose power fails: what they still say is of no account.
    pub(crate) failing: BTreeSet<String>,
    /// What must not be, found by hosts themselves.
    pub(crate) wrong: Option<String>,
    trace: Vec<String>,
    pub(crate) now: Duration,
    prints: bool,
}

impl Record {
    pub(crate) fn new(folder: PathBuf, prints: bool) -> Self {
        Self {
            folder,
            are_strangers: false,
            identities: Identities::default(),
            stores: BTreeMap::new(),
            operators: Operators::Write,
            writes: (1..=3).map(|node| (node, Writes::default())).collect(),
            hand_over: (1..=3).map(|node| (node, Rc::default())).collect(),
            proxies: BTreeMap::new(),
            failing: BTreeSet::new(),
            wrong: None,
            trace: Vec::new(),
            now: Duration::ZERO,
            prints,
        }
    }

    /// Where a host has its data.
    pub(crate) fn folder_of(&self, host: &str) -> PathBuf {
        let of_strangers = self.are_strangers && GLOBALS.contains(&host);
        self.folder.join(if of_strangers { format!("other-{host}") } else { host.to_owned() })
    }

    /// Notes what happened now.
    pub(crate) fn tell(&mut self, what: &str) {
        let line = format!("{:9.3} {what}", self.now.as_secs_f64());
        if self.prints {
            use std::io::Write as _;
            let _ = writeln!(std::io::stdout(), "{line}");
        }
        self.trace.push(line);
    }

    /// The last things that happened.
    pub(crate) fn last(&self, lines: usize) -> &[String] {
        &self.trace[self.trace.len().saturating_sub(lines)..]
    }
}
