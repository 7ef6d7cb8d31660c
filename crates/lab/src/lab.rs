//! Creation, persistence and teardown of a lab.

use std::collections::HashMap;
use std::fs;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::link::InboundLinks;
use crate::plan::{Source, plan};
use crate::{Backend, Loopback, Namespaces, Process, Supervisor, Topology, lock};

const STATE_FILE: &str = "state.json";
const SUBDIRS: [&str; 6] = ["data", "etc", "logs", "pki", "proxies", "run"];
const TAIL_LINES: usize = 10;

/// A handle to a deployment. See the [crate documentation](crate) for selectors and files.
///
/// Unless the lab is detached, its processes die when the handle is dropped or its owner is killed.
pub struct Lab {
    // Declared before the backend so that processes are killed before their hosts are released.
    pub(crate) supervisor: Supervisor,
    pub(crate) backend: Box<dyn Backend>,
    pub(crate) state: Mutex<State>,
    /// The emulated links, by receiving node.
    pub(crate) links: Mutex<HashMap<String, InboundLinks>>,
    dir: PathBuf,
    temporary: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct State {
    id: String,
    /// The first node's address, which identifies the address range.
    address: Ipv4Addr,
    pub(crate) topology: Topology,
    /// Whether the initial manifests have been applied.
    pub(crate) initialized: bool,
}

impl Lab {
    /// Starts a [temporary](Self::temporary) lab on its own loopback addresses.
    pub async fn loopback(topology: Topology) -> Result<Self> {
        let lab = Self::temporary(topology, Loopback::unique()?).await?;
        lab.up().await?;
        Ok(lab)
    }

    /// Starts a [temporary](Self::temporary) lab in network namespaces.
    pub async fn namespaces(topology: Topology) -> Result<Self> {
        let lab = Self::temporary(topology, Namespaces::new()?).await?;
        lab.up().await?;
        Ok(lab)
    }

    /// Creates a lab in a temporary directory without starting it. Dropping it without calling
    /// [`Lab::finish`] indicates a failure: it prints the log tails and keeps the directory.
    pub async fn temporary(topology: Topology, backend: impl Backend) -> Result<Self> {
        let mut dir = tempfile::TempDir::with_prefix("higuma-lab-")?;
        let mut lab = Self::create(topology, backend, dir.path()).await?;
        dir.disable_cleanup(true);
        lab.temporary = true;
        Ok(lab)
    }

    /// Creates a lab's networks and credentials without starting it. `dir` must be missing, empty,
    /// or hold a stopped lab with the same addresses, whose data is then reused.
    pub async fn create(topology: Topology, backend: impl Backend, dir: &Path) -> Result<Self> {
        let address = backend.address(topology.nodes.first().context("the topology is empty")?);
        let id = fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned();
        let mut state = State { id, address, topology, initialized: false };
        let path = dir.display();
        if let Some(previous) = State::load(dir)? {
            let is_stopped = Supervisor::new(&previous.id, dir).tree(None).is_empty();
            ensure!(
                is_stopped,
                "the lab in {path} is already running: stop it with `higuma lab down`"
            );
            ensure!(
                previous.address == address,
                "the lab in {path} uses other addresses: remove it with `higuma lab down`"
            );
            state.initialized = previous.initialized;
        } else {
            fs::create_dir_all(dir).with_context(|| format!("failed to create {path}"))?;
            ensure!(
                fs::read_dir(dir)?.next().is_none(),
                "{path} is not empty: use a new directory"
            );
        }
        let mut lab = Self::new(state, backend, dir)?;
        lab.update(|_| ())?;
        SUBDIRS.iter().try_for_each(|name| fs::create_dir_all(dir.join(name)))?;
        lab.supervisor.attach()?;
        for (selector, _) in &lab.topology().settings {
            lab.processes(selector)?;
        }
        lab.provision(&lab.processes("*")?).await?;
        Ok(lab)
    }

    /// Opens the loopback lab in `dir`, if there is one. The handle is detached.
    pub fn open(dir: &Path) -> Result<Option<Self>> {
        let Some(state) = State::load(dir)? else { return Ok(None) };
        ensure!(state.address.is_loopback(), "only a loopback lab can be reopened");
        let backend = Loopback::from_address(state.address);
        Self::new(state, backend, dir).map(Some)
    }

    fn new(state: State, backend: impl Backend, dir: &Path) -> Result<Self> {
        let dir = std::path::absolute(dir)?;
        let (supervisor, backend) = (Supervisor::new(&state.id, &dir), Box::new(backend));
        Ok(Self {
            supervisor,
            backend,
            state: Mutex::new(state),
            links: Mutex::default(),
            dir,
            temporary: false,
        })
    }

    /// Leaves the processes running for a later [`Lab::open`].
    pub fn detach(mut self) {
        self.temporary = false;
        self.supervisor.detach();
    }

    /// Ends a test. Fails if a process exited unexpectedly, and otherwise destroys the lab. An exit
    /// is expected if [`Lab::stop`], [`Lab::kill`] or [`Lab::wait_exit`] observed it.
    pub fn finish(self) -> Result<()> {
        for Process { name, .. } in self.processes("*")? {
            if let Some(status) = self.supervisor.reap(&name) {
                bail!("{name} exited unexpectedly ({status})");
            }
        }
        self.destroy()
    }

    /// Kills all processes and deletes the lab's files. The directory itself is deleted if it is
    /// temporary or holds nothing else.
    pub fn destroy(mut self) -> Result<()> {
        self.supervisor.kill_all()?;
        let (dir, temporary) = (self.dir.clone(), std::mem::take(&mut self.temporary));
        drop(self);
        let remove = || {
            let subdirs = SUBDIRS.iter().map(|name| dir.join(name));
            subdirs.filter(|path| path.exists()).try_for_each(fs::remove_dir_all)?;
            fs::remove_file(dir.join(STATE_FILE))?;
            if temporary || fs::read_dir(&dir)?.next().is_none() {
                fs::remove_dir_all(&dir)?;
            }
            anyhow::Ok(())
        };
        remove().with_context(|| format!("failed to remove {}", dir.display()))
    }

    /// Returns the absolute path of the lab directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Atomically writes an owner-only file, given its path relative to the lab directory.
    pub fn write(&self, path: &str, contents: &str) -> Result<()> {
        write(&self.dir.join(path), contents)
    }

    /// Returns the current topology.
    pub fn topology(&self) -> Topology {
        lock(&self.state).topology.clone()
    }

    /// Returns the selected processes in startup order. The list is never empty.
    pub fn processes(&self, selector: &str) -> Result<Vec<Process>> {
        let mut all = plan(&lock(&self.state).topology, &*self.backend);
        if let Some(name) = selector.split(',').find(|name| !all.iter().any(|p| p.matches(name))) {
            let known: Vec<_> = all.iter().map(|process| process.name.as_str()).collect();
            bail!("{name:?} not found: the lab's processes are {}", known.join(", "));
        }
        all.retain(|process| process.matches(selector));
        Ok(all)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let mut state = lock(&self.state);
        let mut next = state.clone();
        change(&mut next);
        next.topology.validate()?;
        self.write(STATE_FILE, &serde_json::to_string_pretty(&next)?)?;
        *state = next;
        Ok(())
    }

    /// Creates the missing networks, certificates, keys, tokens and documents of `processes`.
    pub(crate) async fn provision(&self, processes: &[Process]) -> Result<()> {
        for process in processes {
            self.backend.network(&process.node)?;
            let generate =
                |args: &str| self.cli_on(&process.name, &format!("generate {args}")).ok();
            for (path, source) in &process.inputs {
                match source {
                    _ if self.backend.provides_inputs() || self.dir.join(path).exists() => {}
                    Source::Text(text) => self.write(path, text)?,
                    Source::Generated(args) => drop(generate(args).await?),
                    Source::Token(args) => {
                        let key = "--signing-key pki/signing-key.pem --key-name lab";
                        let output = generate(&format!("{args} {key} --valid-for 365d")).await?;
                        self.write(path, output.stdout.trim())?;
                    }
                }
            }
        }
        Ok(())
    }

    pub(crate) fn log_tail(&self, process: &Process) -> String {
        let log = self.backend.log(&self.supervisor, process);
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        format!("--- {} ({:?})\n{tail}\n", process.name, self.supervisor.status(&process.name))
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.temporary {
            let processes = self.processes("*").unwrap_or_default();
            let tails: String = processes.iter().map(|process| self.log_tail(process)).collect();
            let (thread, dir) = (std::thread::current(), self.dir.display());
            let test = thread.name().unwrap_or("lab");
            let _ = writeln!(std::io::stderr(), "{tails}{test}: full logs are in {dir}/logs");
        }
    }
}

impl State {
    fn load(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(STATE_FILE);
        let read = || anyhow::Ok(serde_json::from_slice(&fs::read(&path)?)?);
        let state = path.exists().then(read).transpose();
        state.with_context(|| format!("failed to read {}", path.display()))
    }
}

pub(crate) fn write(path: &Path, contents: &str) -> Result<()> {
    let write = || {
        let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        file.write_all(contents.as_bytes())?;
        file.persist(path)?;
        anyhow::Ok(())
    };
    write().with_context(|| format!("failed to write {}", path.display()))
}
