//! The table of workloads, and the scenarios that they run through.

use std::path::{Path, PathBuf};

use higuma_e2e::*;
use serde::Deserialize;
use serde::de::DeserializeOwned;

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Platform {
    Vm,
    Kubernetes,
}

/// One workload. Its scripts run in one Bash process, with the functions of `common.sh`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Row {
    pub(super) name: String,
    /// Defaults to both platforms.
    pub(super) only: Option<Platform>,
    /// Whether `make test` runs the row.
    #[serde(default)]
    pub(super) sample: bool,
    /// The caller, which the scenario starts with `load NAME`. Defaults to `client`.
    pub(super) from: Option<String>,
    #[serde(default)]
    pub(super) pace: Pace,
    /// A script that runs before the first call.
    #[serde(default)]
    pub(super) setup: String,
    pub(super) call: String,
    /// The output of `call` without the mesh, with runs of whitespace as one space.
    pub(super) expect: String,
    pub(super) difference: Option<Difference>,
}

/// How often a call is repeated. See `repeat_call` in `common.sh`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Pace {
    #[default]
    Steady,
    /// Often enough to notice a brief outage.
    Fast,
    /// Once after each step, for a call that any rollout would change.
    Once,
}

/// A way in which the mesh cannot avoid changing a call.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Difference {
    /// Markdown for the documentation, as is `remedy`.
    pub(super) description: String,
    /// The other output, which must occur in a mesh with mTLS and never without a mesh.
    pub(super) output: String,
    pub(super) remedy: String,
    /// The call with the remedy, which must always have the row's expected output.
    pub(super) remedied: String,
}

/// The commands that take one platform into the mesh and out again.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Scenario {
    /// The VMs besides `outside`, which runs the zone.
    #[serde(default)]
    pub(super) hosts: Vec<String>,
    pub(super) steps: Vec<Step>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Step {
    pub(super) phase: Phase,
    /// The VMs that run the script concurrently. Defaults to `outside`.
    pub(super) hosts: Option<Vec<String>>,
    /// A Bash script, with the functions of the platform's `.sh` file.
    pub(super) run: String,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(super) enum Phase {
    /// No calls are made yet.
    Setup,
    Without,
    Joining,
    Inside,
    Leaving,
    Afterwards,
}

impl Platform {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Vm => "vm",
            Self::Kubernetes => "kubernetes",
        }
    }

    pub(super) fn scenario(self) -> Result<Scenario> {
        read(&format!("{}.yaml", self.name()))
    }
}

pub(super) fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

pub(super) fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/differential")
}

pub(super) fn rows() -> Result<Vec<Row>> {
    read("workloads.yaml")
}

fn read<T: DeserializeOwned>(file: &str) -> Result<T> {
    let text = std::fs::read_to_string(directory().join(file))?;
    serde_saphyr::from_str(&text).with_context(|| format!("failed to parse {file}"))
}
