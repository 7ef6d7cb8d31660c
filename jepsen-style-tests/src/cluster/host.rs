//! Reconciliation of one node with the active faults. All methods block.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use higuma_lab::{Lab, Node, Settings};

use super::corruption::{self, Corruption};
use super::disk::Disk;
use super::fsync::Tracer;
use super::links::Links;
use super::{Alive, block_on};
use crate::args::Database;
use crate::nemesis::{DiskFault, FailStop, Fault};

/// Time allowed for a node to exit after a fatal disk fault.
const FAIL_STOP_TIMEOUT: Duration = Duration::from_secs(20);
const TAIL_LINES: usize = 20;

/// The combined effect of the active faults on one node.
#[derive(Debug, Clone, Copy, Default)]
struct Effects {
    down: bool,
    paused: bool,
    power_cut: bool,
    disk_full: bool,
    clock_offset_secs: i64,
    fsync_delay_ms: u32,
}

impl Effects {
    fn new(faults: &[Fault], node: &str) -> Self {
        let mut effects = Self::default();
        for fault in faults.iter().filter(|fault| fault.nodes().contains(&node)) {
            effects.down |= fault.kills_processes();
            match fault {
                Fault::Pause { .. } => effects.paused = true,
                Fault::PowerCut { .. } | Fault::Disk { kind: DiskFault::Torn { .. }, .. } => {
                    effects.power_cut = true;
                }
                Fault::DiskFull { .. } => effects.disk_full = true,
                Fault::ClockJump { seconds, .. } => effects.clock_offset_secs += seconds,
                Fault::SlowSync { delay_ms, .. } => effects.fsync_delay_ms += delay_ms,
                _ => {}
            }
        }
        effects
    }
}

pub(super) struct Host {
    lab: Arc<Lab>,
    name: String,
    effects: Effects,
    /// Whether the node is a spare or has left, so that healing must not start it.
    idle: bool,
    /// Whether the node is waiting for the harness to start it.
    stopped: bool,
    /// Earlier unexpected exits, which a restart by the nemesis must not hide.
    crashes: Vec<(String, String)>,
    links: Links,
    tracer: Option<Tracer>,
    corruption: Option<Corruption>,
    disk: Option<Disk>,
}

impl Host {
    pub(super) fn new(lab: Arc<Lab>, node: &Node, database: Database) -> Result<Self> {
        let has_disk = node.id().is_some() && database == Database::Processes;
        let disk = has_disk.then(|| Disk::create(lab.data_dir(&node.name)?)).transpose()?;
        if let Some(disk) = &disk {
            let settings = Settings::new().flag("--data-dir", disk.data_dir().display());
            lab.configure(&node.name, settings)?;
        }
        Ok(Self {
            lab,
            name: node.name.clone(),
            effects: Effects::default(),
            idle: node.spare,
            stopped: node.spare,
            crashes: Vec::new(),
            links: Links::default(),
            tracer: None,
            corruption: None,
            disk,
        })
    }

    pub(super) fn disk(&mut self) -> Result<&mut Disk> {
        self.disk.as_mut().context("the node has no dedicated disk")
    }

    pub(super) fn reconcile_links(&mut self, faults: &[Fault]) -> Result<()> {
        self.links.reconcile(&self.lab, &self.name, faults)
    }

    /// Updates the node's processes, disk and clock.
    pub(super) fn reconcile(&mut self, faults: &[Fault]) -> Result<()> {
        let (old, new) = (self.effects, Effects::new(faults, &self.name));
        if new.down || new.disk_full {
            self.crashes = self.alive()?.dead;
        }
        self.effects = new;
        if new.power_cut {
            // Cut the power before the kill, so that writes in between are lost too.
            self.disk()?.cut_power()?;
        }
        if new.down {
            self.kill()?;
        }
        if !new.power_cut && (old.power_cut || old.disk_full != new.disk_full) {
            self.disk()?.restore_power()?;
            self.disk()?.set_full(new.disk_full)?;
        }
        if new.clock_offset_secs != old.clock_offset_secs {
            self.lab.set_clock_offset(&self.name, new.clock_offset_secs)?;
        }
        // A control plane exits when it runs out of disk space.
        self.stopped |= old.disk_full && !new.disk_full;
        if self.stopped && !new.down && !self.idle {
            block_on(self.lab.spawn(&self.name))?;
            self.links.reattach(&self.lab, &self.name)?;
            self.stopped = false;
        }
        if new.fsync_delay_ms != old.fsync_delay_ms {
            self.tracer.take().map(Tracer::detach).transpose()?;
        }
        if new.fsync_delay_ms > 0 && self.tracer.is_none() {
            self.tracer = self.trace(&format!("delay_exit={}", new.fsync_delay_ms * 1000))?;
        }
        match (old.paused, new.paused) {
            (_, true) => self.lab.pause(&self.name),
            (true, false) => self.lab.resume(&self.name),
            (false, false) => Ok(()),
        }
    }

    /// Starts one of the node's processes. Returns `false` if a fault defers the start.
    pub(super) fn join(&mut self, process: &str) -> Result<bool> {
        (self.idle, self.stopped) = (false, true);
        if self.effects.down || self.effects.disk_full {
            return Ok(false);
        }
        if !self.lab.status(process)?.is_alive() {
            block_on(self.lab.spawn(process))?;
            self.links.reattach(&self.lab, &self.name)?;
        }
        self.stopped = self.lab.processes(&self.name)?.last().is_some_and(|p| p.name != process);
        if self.effects.paused {
            self.lab.pause(&self.name)?;
        }
        Ok(true)
    }

    /// Marks the node as no longer expected to run.
    pub(super) fn retire(&mut self) {
        self.idle = true;
        // A removed member exits on its own, but a workload never should.
        if self.disk.is_some() {
            self.crashes.clear();
        }
    }

    /// Replaces the control plane with an empty, stopped one that has node ID `id`.
    pub(super) fn reset(&mut self, id: u64) -> Result<()> {
        self.retire();
        self.kill()?;
        self.disk()?.wipe()?;
        self.lab.rejoin_as(&self.name, id)
    }

    /// Corrupts the files of a stopped node. If the node must detect this, starts it and returns
    /// its reaction.
    pub(super) fn corrupt(&mut self, kind: &DiskFault) -> Result<Option<FailStop>> {
        self.disk()?.restore_power()?;
        let dir = self.disk()?.data_dir();
        let corruption = match kind {
            DiskFault::SyncFails => return Ok(None),
            DiskFault::Torn { bytes } => return corruption::tear(&dir, *bytes).map(|()| None),
            DiskFault::Flipped { percent } => Corruption::flip(&dir, *percent)?,
            DiskFault::Wiped => Corruption::hide(&dir)?,
        };
        let expected = self.corruption.insert(corruption).expected_message();
        let log_offset = self.lab.log(&self.name)?.len();
        block_on(self.lab.spawn(&self.name))?;
        self.observe_exit(expected, log_offset).map(Some)
    }

    /// Undoes [`Host::corrupt`].
    pub(super) fn repair(&mut self) -> Result<()> {
        self.corruption.take().map(Corruption::undo).transpose()?;
        self.disk()?.sync()
    }

    /// Fails every fsync and returns the node's reaction, or `None` if it attempted no fsync.
    pub(super) fn fail_fsync(&mut self) -> Result<Option<FailStop>> {
        let log_offset = self.lab.log(&self.name)?.len();
        let Some(tracer) = self.trace("error=EIO")? else { return Ok(None) };
        let fail_stop = self.observe_exit("Input/output error".into(), log_offset)?;
        let injected = tracer.has_injected();
        tracer.detach()?;
        Ok((fail_stop.exited || injected).then_some(fail_stop))
    }

    pub(super) fn alive(&self) -> Result<Alive> {
        let mut dead = self.crashes.clone();
        if !(self.idle || self.stopped || self.effects.disk_full) {
            for process in self.lab.processes(&self.name)? {
                if !self.lab.status(&process.name)?.is_alive() {
                    dead.push((process.name.clone(), self.log_tail(&process.name, 0)?));
                }
            }
        }
        Ok(Alive { node: self.name.clone(), dead })
    }

    fn kill(&mut self) -> Result<()> {
        (self.stopped, self.tracer) = (true, None);
        block_on(self.lab.kill(&self.name))
    }

    fn trace(&self, injection: &str) -> Result<Option<Tracer>> {
        let is_alive = self.lab.status(&self.name)?.is_alive();
        is_alive.then(|| Tracer::attach(self.lab.pid(&self.name)?, injection)).transpose()
    }

    /// Waits for the node to exit, and kills it if it does not. Ignores the log before
    /// `log_offset`, which may contain the same message from an earlier fault.
    fn observe_exit(&mut self, expected_message: String, log_offset: usize) -> Result<FailStop> {
        let exit = tokio::time::timeout(FAIL_STOP_TIMEOUT, self.lab.wait_exit(&self.name));
        let exited = block_on(exit).ok().transpose()?.is_some();
        let log_tail = self.log_tail(&self.name, log_offset)?;
        self.kill()?;
        Ok(FailStop { exited, expected_message, log_tail })
    }

    fn log_tail(&self, process: &str, offset: usize) -> Result<String> {
        let log = self.lab.log(process)?;
        let lines: Vec<_> = log[log.floor_char_boundary(offset)..].lines().collect();
        Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
    }
}
