//! The set of active faults, and the steps that involve several nodes. All methods block.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Lab, eventually};

use super::host::Host;
use super::{Alive, Plan, block_on};
use crate::nemesis::{DiskFault, FailStop, Fault};

const BACKUP_FILE: &str = "global.backup";

pub(super) struct Injector {
    lab: Arc<Lab>,
    hosts: BTreeMap<String, Host>,
    active: Vec<Fault>,
    has_copy: bool,
}

impl Injector {
    /// Prepares the nodes of a lab that has not started yet.
    pub(super) fn new(lab: &Arc<Lab>, plan: &Plan) -> Result<Self> {
        let mut hosts = BTreeMap::new();
        for node in lab.topology().nodes {
            hosts.insert(node.name.clone(), Host::new(lab.clone(), &node, plan.database)?);
        }
        Ok(Self { lab: lab.clone(), hosts, active: Vec::new(), has_copy: false })
    }

    pub(super) fn host(&mut self, node: &str) -> Result<&mut Host> {
        self.hosts.get_mut(node).with_context(|| format!("node {node} not found"))
    }

    pub(super) fn alive(&self) -> Result<Vec<Alive>> {
        self.hosts.values().map(Host::alive).collect()
    }

    pub(super) fn install(&mut self, fault: &Fault) -> Result<Option<FailStop>> {
        self.for_each(fault, |_| Ok(()))?;
        ensure!(self.has_copy || !fault.needs_copy(), "no copy to revert to");
        self.active.push(fault.clone());
        let result = self.apply(fault);
        if result.is_err() {
            // Undo as much as possible, but report the original error.
            let _ = self.heal(fault);
        }
        result
    }

    fn apply(&mut self, fault: &Fault) -> Result<Option<FailStop>> {
        // This is the only disk fault that acts on a running node.
        let fail_stop = match fault {
            Fault::Disk { node, kind: DiskFault::SyncFails } => self.host(node)?.fail_fsync()?,
            _ => None,
        };
        self.reconcile(fault)?;
        match fault {
            Fault::Disk { node, kind } => return Ok(self.host(node)?.corrupt(kind)?.or(fail_stop)),
            Fault::Rollback { .. } => self.for_each(fault, |host| host.disk()?.revert())?,
            Fault::Empty { .. } | Fault::LoseZone { .. } => {
                self.for_each(fault, |host| host.disk()?.wipe())?;
            }
            Fault::Restore { .. } => {
                self.for_each(fault, |host| host.disk()?.wipe())?;
                self.restore_backup()?;
            }
            _ => {}
        }
        Ok(None)
    }

    pub(super) fn heal(&mut self, fault: &Fault) -> Result<()> {
        let Some(index) = self.active.iter().position(|active| active == fault) else {
            return Ok(());
        };
        match fault {
            Fault::Disk { node, .. } => self.host(node)?.repair()?,
            Fault::LoseZone { node } => {
                let zone = self.lab.node(node)?.zone.context("expected a zone replica")?;
                let args = format!("zone replace {zone} --yes");
                // The global control plane rejects this until it notices that the zone is down.
                block_on(eventually("the zone is replaced", || self.lab.cli(&args).ok()))?;
            }
            _ => {}
        }
        self.active.remove(index);
        self.reconcile(fault)
    }

    pub(super) fn keep_copy(&mut self, fault: &Fault) -> Result<()> {
        if matches!(fault, Fault::Restore { .. }) {
            block_on(self.lab.cli("backup --force").args([BACKUP_FILE]).ok())?;
        } else {
            // Copies from different instants would form a state that the cluster never had.
            let pause = Fault::Pause { nodes: fault.nodes().into_iter().map(Into::into).collect() };
            self.install(&pause)?;
            let copied = self.for_each(fault, |host| host.disk()?.save());
            self.heal(&pause).and(copied)?;
        }
        self.has_copy = true;
        Ok(())
    }

    /// Restores the first global node, from which the others then replicate.
    fn restore_backup(&mut self) -> Result<()> {
        let args = self.lab.process("global-1")?.args();
        let flags = args.windows(2).filter(|pair| matches!(&*pair[0], "--data-dir" | "--members"));
        let restore = self.lab.cli_on("global-1", "restore").args([BACKUP_FILE]);
        block_on(restore.args(flags.flatten()).ok())?;
        self.host("global-1")?.disk()?.sync()
    }

    /// Updates the nodes of `fault` to reflect all active faults.
    fn reconcile(&mut self, fault: &Fault) -> Result<()> {
        let active = self.active.clone();
        let update = if fault.is_network_fault() { Host::reconcile_links } else { Host::reconcile };
        self.for_each(fault, |host| update(host, &active))
    }

    fn for_each(&mut self, fault: &Fault, action: impl Fn(&mut Host) -> Result<()>) -> Result<()> {
        let mut nodes = fault.nodes().into_iter();
        nodes.try_for_each(|node| action(self.host(node)?).with_context(|| format!("on {node}")))
    }
}
