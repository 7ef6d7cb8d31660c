//! Shared simulation state: observations of the hosts and controls for them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::Snapshot;
use tokio::sync::{Notify, watch};

use crate::envoy::ProxyConfig;
use crate::identity::Identities;

/// State shared by the hosts and the checker, which all run on one thread.
pub(crate) type Shared = Rc<RefCell<SimState>>;

pub(crate) const GLOBALS: [&str; 3] = ["global-1", "global-2", "global-3"];
pub(crate) const ZONES: [&str; 2] = ["east", "west"];

/// Returns the name of the host that runs a zone's proxies.
pub(crate) fn proxy_host(zone: &str) -> String {
    format!("{zone}-proxies")
}

/// State of the operator workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    Running,
    /// Operators start no new writes.
    Stopped,
}

/// The sequential writes of one operator, identified by a sequence number in its policy.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    pub(crate) last: u64,
    /// Sequence number and version of the latest acknowledged write.
    pub(crate) acknowledged: Option<(u64, u64)>,
    /// Writes that were reported as not applied.
    pub(crate) rejected: BTreeSet<u64>,
}

pub(crate) struct SimState {
    /// Real directory for the files that bypass the simulated disk: node identities and locks.
    pub(crate) dir: PathBuf,
    /// Whether the global nodes are running from alternate, initially empty data directories.
    pub(crate) globals_swapped: bool,
    pub(crate) identities: Identities,
    /// The state of each running store, by host.
    pub(crate) stores: BTreeMap<String, watch::Receiver<Arc<Snapshot>>>,
    pub(crate) workload: Workload,
    pub(crate) writes: BTreeMap<u64, Writes>,
    /// Per-node triggers for leadership transfer.
    pub(crate) transfer_leadership: BTreeMap<u64, Rc<Notify>>,
    /// The configuration of each proxy, by zone and name.
    pub(crate) proxies: BTreeMap<(String, String), ProxyConfig>,
    /// Hosts that are losing power. Their errors are ignored.
    pub(crate) failing: BTreeSet<String>,
    /// An invariant violation detected by a host.
    pub(crate) violation: Option<String>,
    trace: Vec<String>,
    pub(crate) now: Duration,
    print_trace: bool,
}

impl SimState {
    pub(crate) fn new(dir: PathBuf, print_trace: bool) -> Self {
        Self {
            dir,
            globals_swapped: false,
            identities: Identities::default(),
            stores: BTreeMap::new(),
            workload: Workload::Running,
            writes: (1..=3).map(|node| (node, Writes::default())).collect(),
            transfer_leadership: (1..=3).map(|node| (node, Rc::default())).collect(),
            proxies: BTreeMap::new(),
            failing: BTreeSet::new(),
            violation: None,
            trace: Vec::new(),
            now: Duration::ZERO,
            print_trace,
        }
    }

    pub(crate) fn data_dir(&self, host: &str) -> PathBuf {
        let swapped = self.globals_swapped && GLOBALS.contains(&host);
        self.dir.join(if swapped { format!("other-{host}") } else { host.to_owned() })
    }

    /// Appends an event to the trace.
    pub(crate) fn log(&mut self, event: &str) {
        let line = format!("{:9.3} {event}", self.now.as_secs_f64());
        if self.print_trace {
            use std::io::Write as _;
            let _ = writeln!(std::io::stdout(), "{line}");
        }
        self.trace.push(line);
    }

    pub(crate) fn trace_tail(&self, lines: usize) -> &[String] {
        &self.trace[self.trace.len().saturating_sub(lines)..]
    }
}
