//! A harness that runs a Higuma deployment as real processes on one machine.
//!
//! Declare a [`Topology`], start it on a [`Backend`], and control it through the [`Lab`] handle.
//! The crate drives the `higuma` [`binary`] and depends on no product crate.
//!
//! ```no_run
//! # use higuma_lab::{Lab, Settings, Topology, Workload};
//! # async fn example() -> anyhow::Result<()> {
//! let topology = Topology::new()
//!     .globals(3)
//!     .zone("east", 1)
//!     .workload("east", Workload::new("web").upstream("api"))
//!     .workload("east", Workload::new("api"))
//!     .configure("global", Settings::new().flag("--state-quota", "64MiB"));
//! let lab = Lab::loopback(topology).await?;
//! lab.kill(&lab.leader("global").await?).await?;
//! lab.upstream("web", "api")?.get("/").await?.ok()?;
//! lab.finish()
//! # }
//! ```
//!
//! To act before anything starts (write a file, mount a disk, use an address in a flag), call
//! [`Lab::temporary`] or [`Lab::create`], and later [`Lab::up`].
//!
//! [`Lab::set_links`] emulates distance between nodes, and [`Settings::sync_delay`] a slow disk.
//!
//! # Names and selectors
//!
//! A *node* is a host with one IP address. It runs one *process* of the same name, except that
//! workload `web` runs `web-app` and `web-dp`.
//!
//! | Nodes | Role | Address (Z is the zone's position, from 1) |
//! |---|---|---|
//! | `global-1`, `global-2`, … | `global` | base + 0.1, 0.2, … |
//! | `remote-east`, `remote-east-2`, … | `remote` | base + Z.1, Z.3, Z.4, … |
//! | `egress-east`, `egress-east-2`, … | `egress` | base + Z.8, then the next free one |
//! | `ingress-east`, `ingress-east-2`, … | `ingress` | base + Z.2, then the next free one |
//! | workloads | `app`, `proxy` | base + Z.10, Z.11, … |
//!
//! Operations take a *selector*: the name of a process, node, zone or role, `*` for everything, or
//! a comma-separated list of these. A selector that matches nothing is an error. Spare nodes match
//! like any other. Accessors such as [`Lab::rest`] use the first match.
//!
//! # Directory
//!
//! Processes and commands run in [`Lab::dir`], so flags can use relative paths. Credentials and
//! proxy documents are generated only if missing, so a test can supply or edit them.
//!
//! ```text
//! state.json, run/   topology and process IDs, for `Lab::open`
//! data/NODE/         control plane data
//! logs/PROCESS.log   stdout and stderr, appended across restarts
//! pki/               ca, node-N and zone-ZONE (.pem and -key.pem; cluster name `lab`),
//!                    signing-key.pem and public-key.pem (key name `lab`), secrets.keys
//! proxies/           NODE.yaml and NODE.token
//! ```

mod access;
mod backend;
mod clock;
mod endpoint;
mod exec;
mod lab;
mod lifecycle;
mod link;
mod network;
mod plan;
mod requirement;
mod supervisor;
mod topology;
mod wait;

pub use backend::{Backend, Compose, Loopback, Namespaces};
pub use clock::faketime_library;
pub use endpoint::{Connection, Endpoint, Response};
pub use exec::{
    Exec, Output, binary, build_artifact, command, higuma, strace_sync_delay, use_current_exe,
};
pub use lab::Lab;
pub use link::Link;
pub use network::Network;
pub use plan::{Process, Role, port};
pub use requirement::Requirement;
pub use rustix::process::Signal;
pub use supervisor::{Status, Supervisor};
pub use topology::{ALLOW_ALL, MTLS_MESH, Node, NodeKind, Settings, Topology, Workload};
pub use wait::{HANG_TIMEOUT, eventually, eventually_within};

/// Locks a mutex even if it is poisoned, because cleanup must also run after a panic.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
