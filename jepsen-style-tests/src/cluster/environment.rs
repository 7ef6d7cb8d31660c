//! Distant nodes and slow disks, which last for a whole run.

use std::time::Duration;

use anyhow::Result;
use higuma_lab::{Lab, Link, Settings};

use crate::output;
use crate::rng::Rng;

/// The range of round trips between regions.
const MIN_ROUND_TRIP_MS: u64 = 80;
const MAX_ROUND_TRIP_MS: u64 = 300;
/// The range of sync times on throttled network storage.
const MIN_SYNC_MS: u64 = 150;
const MAX_SYNC_MS: u64 = 250;

/// The network and disks of the control planes, from their first start on. Unlike a fault, an
/// environment never heals and excuses no outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Environment {
    /// The machine's own speed.
    Local,
    /// Delay, jitter and 1% packet loss between all nodes.
    Wan,
    /// Slow syncs on all nodes.
    SlowDisks,
}

impl Environment {
    /// Prepares a lab that has not started yet. The seed determines each link's or disk's delay.
    pub(super) fn apply(self, lab: &Lab, seed: u64) -> Result<()> {
        let mut rng = Rng::new(seed, "environment");
        let control_planes = lab.topology().nodes.into_iter().filter(|node| node.id().is_some());
        let nodes: Vec<_> = control_planes.map(|node| node.name).collect();

        match self {
            Self::Local => Ok(()),
            Self::Wan => delay_links(lab, &nodes, &mut rng),
            Self::SlowDisks => delay_syncs(lab, &nodes, &mut rng),
        }
    }
}

fn delay_links(lab: &Lab, nodes: &[String], rng: &mut Rng) -> Result<()> {
    for (index, left) in nodes.iter().enumerate() {
        for right in &nodes[index + 1..] {
            let round_trip_ms = rng.between(MIN_ROUND_TRIP_MS, MAX_ROUND_TRIP_MS);
            output::note(format!("{left} and {right} are {round_trip_ms} ms apart"));

            let delay = Duration::from_millis(round_trip_ms) / 2;
            let link = Link { delay, jitter: delay / 10, loss_percent: 1, ..Link::default() };
            lab.set_links(left, right, link)?;
        }
    }
    Ok(())
}

fn delay_syncs(lab: &Lab, nodes: &[String], rng: &mut Rng) -> Result<()> {
    for node in nodes {
        let sync_ms = rng.between(MIN_SYNC_MS, MAX_SYNC_MS);
        output::note(format!("a sync takes {sync_ms} ms on {node}"));
        lab.configure(node, Settings::new().sync_delay(Duration::from_millis(sync_ms)))?;
    }
    Ok(())
}
