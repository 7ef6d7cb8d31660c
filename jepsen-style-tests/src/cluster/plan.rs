//! The topology and settings of a run.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use higuma_lab::{Compose, Lab, Namespaces, Requirement, Settings, Topology, Workload};
use serde_json::json;

use super::Environment;
use crate::args::Database;
use crate::workload::WORKLOADS;

/// The capabilities that every run with `--database processes` needs.
pub(crate) const REQUIREMENTS: [Requirement; 5] = [
    Requirement::Binary("nft"),
    Requirement::Namespaces,
    Requirement::LoopDevices,
    Requirement::Binary("mkfs.ext4"),
    Requirement::Binary("python3"),
];

/// The space that one sparse disk image and a copy of its data occupy in a long run.
const MIB_PER_DISK: u64 = 128;

/// The nodes of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Three global nodes, and idle hosts for further ones.
    Globals { spares: u8 },
    /// Three global nodes, and zones east and west with ingresses and workloads. East has one replica.
    Zones { west_replicas: u8 },
    /// Three replicas of a zone, without a global control plane.
    StandaloneZone,
}

/// The specification of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The run directory, which must exist.
    pub(crate) dir: PathBuf,
    pub(crate) database: Database,
    pub(crate) binary: PathBuf,
    pub(crate) envoy: Option<PathBuf>,
    pub(crate) mutant: Option<String>,
    pub(crate) shape: Shape,
    pub(crate) environment: Environment,
    /// Determines the delays of the environment.
    pub(crate) seed: u64,
    /// Whether control planes run under libfaketime, which clock faults require.
    pub(crate) clocks: bool,
    /// Whether to shorten the Raft log so that a run includes snapshots and purges.
    pub(crate) short_log: bool,
}

impl Plan {
    /// Creates the lab in `dir` without starting it.
    pub(super) async fn create_lab(&self, dir: &Path) -> Result<Lab> {
        let topology = self.topology()?;
        if self.database == Database::Compose {
            let services = topology.clone();
            let backend = tokio::task::spawn_blocking(move || Compose::new(&services)).await??;
            return Lab::create(topology, backend, dir).await;
        }
        let check = REQUIREMENTS.iter().try_for_each(|requirement| requirement.check());
        check.context("run as root, after scripts/setup-chaos")?;
        let disks = topology.nodes.iter().filter(|node| node.id().is_some()).count() as u64;
        let stat = rustix::fs::statvfs(dir)?;
        let (free, needed) = ((stat.f_bavail * stat.f_frsize) >> 20, disks * MIB_PER_DISK);
        ensure!(free >= needed, "{} has {free} MiB free, but needs {needed} MiB", dir.display());
        Lab::create(topology, Namespaces::new()?, dir).await
    }

    fn topology(&self) -> Result<Topology> {
        let mut settings = Settings::new().binary(&self.binary);
        if let Some(envoy) = &self.envoy {
            settings = settings.env("HIGUMA_ENVOY", std::path::absolute(envoy)?.display());
        }
        // Each test creates its own meshes and policies.
        let base = Topology::new().manifests(&[]).configure("*", settings);
        let (mut topology, control_planes) = match self.shape {
            Shape::Globals { spares } => (base.globals(3).spare_globals(spares), "global"),
            Shape::StandaloneZone => (base.zone("west", 3), "remote"),
            Shape::Zones { west_replicas } => {
                // The Compose files give zone west three replicas and a second ingress.
                let is_compose = self.database == Database::Compose;
                let west_replicas = if is_compose { 3 } else { west_replicas };
                let zones = base.globals(3).zone("east", 1).zone("west", west_replicas);
                let zones = ["east", "west"].into_iter().fold(zones, add_proxies);
                (if is_compose { zones.ingress("west") } else { zones }, "global,remote")
            }
        };
        if self.short_log {
            let settings = Settings::new().env("HIGUMA_SMALL_LOG", 1);
            topology = topology.configure(control_planes, settings);
        }
        if let Some(mutant) = &self.mutant {
            // A process refuses to start with a mutant that it does not implement.
            let selector = match mutant.as_str() {
                "obey-rollback" | "empty-list-deletes" => "remote",
                "split-transaction" | "forget-keys" | "skip-versions" | "stale-admission" => {
                    "global"
                }
                _ => control_planes,
            };
            topology = topology.configure(selector, Settings::new().env("HIGUMA_MUTANT", mutant));
        }
        Ok(topology)
    }
}

fn add_proxies(topology: Topology, zone: &str) -> Topology {
    let specs = WORKLOADS.iter().filter(|spec| spec.zone == zone);
    specs.fold(topology.ingress(zone), |topology, spec| {
        let version = if spec.name.contains("-v2") { "v2" } else { "v1" };
        let workload = Workload::new(spec.name).service(spec.service).tag("version", version);
        let listed = json!({"reachableServices": if spec.is_scoped() { &[] } else { spec.calls }});
        let topology = topology.workload(zone, workload.transparent_with(listed));
        if spec.spare { topology.spare() } else { topology }
    })
}
