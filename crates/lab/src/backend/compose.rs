//! The Docker Compose backend.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::exec::clean_env;
use crate::plan::plan;
use crate::{
    Backend, Exec, Network, Node, NodeKind, Process, Requirement, Role, Status, Supervisor,
    Topology, binary, lock,
};

/// The time after which a Docker command or an image build is considered hung, for `timeout(1)`.
const COMMAND_TIMEOUT: &str = "15m";

/// A backend that runs the services of `docker-compose.yml` in a private Compose project.
///
/// Each node must have the name of a service. The Compose files define the command lines and
/// credentials, so [`Settings`](crate::Settings) and [`Lab::data_dir`](crate::Lab::data_dir) do not
/// apply, and exit codes are not reported. Every workload's upstreams are `backend` and `billing`.
///
/// A restarted container has a new [`Network`], which inherits the previous one's `filter` and
/// `mangle` rules. Restart a workload's proxy together with its application.
///
/// The backend needs root. The current directory must be in the repository, at a path that the
/// Docker daemon also sees. The project is removed when the last clone is dropped or the process
/// is killed.
#[derive(Debug, Clone)]
pub struct Compose(Arc<Project>);

#[derive(Debug)]
struct Project {
    name: String,
    root: PathBuf,
    env: Vec<(&'static str, String)>,
    /// The output of `docker compose config`.
    config: Value,
    networks: Mutex<HashMap<String, Network>>,
    /// A shell that removes the project when its standard input closes.
    cleanup: Option<Child>,
    _reservation: UnixListener,
}

impl Compose {
    /// Builds the images and creates the containers of `topology`, for [`Lab::up`](crate::Lab::up)
    /// to start. The topology is any subset of `deploy/compose/full.yml` with three global nodes
    /// and three replicas in zone west, such as `Topology::demo(3)`.
    pub fn new(topology: &Topology) -> Result<Self> {
        let compose = Self::reserve(&["full"])?;
        let processes = plan(topology, &compose);
        let services: Vec<_> = processes.iter().map(service).collect();
        compose.0.run("scripts/build-images")?;
        compose.0.run(&format!("docker compose up --no-start --no-deps {}", services.join(" ")))?;
        compose.0.run("docker compose run --rm credentials")?;
        compose.disable_restarts()
    }

    /// Starts all services as `make lab-up` does, adding the named files of `deploy/compose/`.
    /// [`Lab::start`](crate::Lab::start) then takes control of the running containers.
    pub fn up(overlays: &[&str]) -> Result<Self> {
        let compose = Self::reserve(overlays)?;
        compose.0.run("scripts/lab up")?;
        compose.disable_restarts()
    }

    /// Returns the name of the Compose project.
    pub fn project(&self) -> &str {
        &self.0.name
    }

    /// Returns a service's address on one of the networks in the Compose files.
    pub fn address_on(&self, service: &str, network: &str) -> Result<Ipv4Addr> {
        let address = &self.0.config["services"][service]["networks"][network]["ipv4_address"];
        Ok(address.as_str().with_context(|| format!("{service} is not on {network}"))?.parse()?)
    }

    /// Prepares a command in a service's container. `command_line` is split at whitespace.
    pub fn exec(&self, service: &str, command_line: &str) -> Exec {
        let container = self.container(service);
        Exec::new(Ok(self.0.command(&format!("docker exec {container} {command_line}"))))
    }

    fn reserve(overlays: &[&str]) -> Result<Self> {
        Requirement::Root.check().context("failed to access the containers' networks")?;
        Requirement::Docker.check().context("Docker is not ready (run scripts/setup-docker)")?;
        let current = std::env::current_dir()?;
        let root = current.ancestors().find(|dir| dir.join("docker-compose.yml").is_file());
        let root = root.context("docker-compose.yml not found: run this in the repository")?.into();
        let (octet, _reservation) = reserve_range()?;
        let name = format!("higuma-test-{}-{octet}", std::process::id());
        let files: String = overlays.iter().map(|f| format!(":deploy/compose/{f}.yml")).collect();
        let env = vec![
            ("COMPOSE_PROJECT_NAME", name.clone()),
            ("COMPOSE_FILE", format!("docker-compose.yml{files}")),
            ("COMPOSE_PROFILES", String::new()),
            ("HIGUMA", binary()?.display().to_string()),
            ("HIGUMA_BASE", std::env::var("HIGUMA_BASE").unwrap_or_default()),
            ("HIGUMA_NET", format!("172.{octet}")),
            ("HIGUMA_TAG", "test".into()),
        ];
        let (config, networks, cleanup) = Default::default();
        let mut project = Project { name, root, env, config, networks, cleanup, _reservation };
        project.config = project.run("docker compose --profile * config --format json")?.parse()?;
        let mut cleanup = project.command("sh -c");
        cleanup.arg("read -r _; scripts/lab down || scripts/lab down").process_group(0);
        project.cleanup = Some(cleanup.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?);
        Ok(Self(Arc::new(project)))
    }

    /// Prevents Docker from undoing a kill or hiding a crash.
    fn disable_restarts(self) -> Result<Self> {
        let containers = self.0.run("docker compose ps --all --quiet")?;
        self.0.run(&format!("docker update --restart=no {containers}"))?;
        Ok(self)
    }

    fn container(&self, service: &str) -> String {
        format!("{}-{service}-1", self.0.name)
    }
}

impl Backend for Compose {
    fn address(&self, node: &Node) -> Ipv4Addr {
        let network = match (&node.zone, &node.kind) {
            (None, _) => "raft".into(),
            (Some(zone), NodeKind::Ingress) => format!("into-{zone}"),
            (Some(zone), _) => format!("zone-{zone}"),
        };
        // A node without a service fails to start.
        self.address_on(&node.name, &network).unwrap_or(Ipv4Addr::UNSPECIFIED)
    }

    fn addresses(&self, node: &Node) -> Vec<Ipv4Addr> {
        let networks = self.0.config["networks"].as_object().into_iter().flatten();
        networks.filter_map(|(name, _)| self.address_on(&node.name, name).ok()).collect()
    }

    fn dns_port(&self) -> u16 {
        53
    }

    fn provides_inputs(&self) -> bool {
        true
    }

    /// Returns an empty network until the node's container first starts.
    fn network(&self, node: &Node) -> Result<Network> {
        let mut networks = lock(&self.0.networks);
        let network = networks.get(&node.name).cloned().map_or_else(Network::create, Ok)?;
        Ok(networks.entry(node.name.clone()).or_insert(network).clone())
    }

    fn spawn(&self, supervisor: &Supervisor, process: &Process, _command: Command) -> Result<()> {
        let container = self.container(service(process));
        if supervisor.status(&process.name) == Status::Exited {
            // `docker start` does nothing until the daemon has noticed the exit.
            self.0.run(&format!("docker wait {container}"))?;
        }
        self.0.run(&format!("docker start {container}"))?;
        let pid = self.0.run(&format!("docker inspect --format {{{{.State.Pid}}}} {container}"))?;
        let pid = pid.trim().parse()?;
        ensure!(pid != 0, "{container} exited:\n{}", self.log(supervisor, process));
        if process.role != Role::Proxy {
            let (previous, network) = (self.network(&process.node)?, Network::from_pid(pid)?);
            let save = "iptables-save -t filter && iptables-save -t mangle";
            let rules = stdout(previous.command("sh").args(["-c", save]))?;
            network.configure("iptables-restore --wait 60", &rules)?;
            lock(&self.0.networks).insert(process.node.name.clone(), network);
        }
        supervisor.track(&process.name, pid)
    }

    /// Also saves the log in the lab directory, where it outlives the container.
    fn log(&self, supervisor: &Supervisor, process: &Process) -> String {
        let script = format!("docker logs {} 2>&1", self.container(service(process)));
        let save = |log: String| crate::lab::write(&supervisor.log_path(&process.name), &log);
        match stdout(self.0.command("sh -c").arg(script)).and_then(save) {
            Ok(()) => supervisor.log(&process.name),
            Err(error) => format!("{error:#}\n"),
        }
    }
}

impl Project {
    fn command(&self, command_line: &str) -> Command {
        let mut args = command_line.split_whitespace();
        let mut command = clean_env(Command::new(args.next().unwrap_or_default()));
        command.args(args).current_dir(&self.root).envs(self.env.iter().cloned());
        command
    }

    fn run(&self, command_line: &str) -> Result<String> {
        stdout(&mut self.command(&format!("timeout --foreground {COMMAND_TIMEOUT} {command_line}")))
            .with_context(|| format!("`{command_line}` failed"))
    }
}

impl Drop for Project {
    fn drop(&mut self) {
        // Waiting closes the shell's standard input. The shell prints its own errors.
        let _ = self.cleanup.as_mut().map(Child::wait);
    }
}

fn service(process: &Process) -> &str {
    if process.role == Role::App { &process.node.name } else { &process.name }
}

/// Reserves a range 172.N.0.0/16 that has no route on this machine, and returns N.
fn reserve_range() -> Result<(u8, UnixListener)> {
    let routes = stdout(Command::new("ip").args(["-4", "route"]))?;
    let is_free = |octet: &u8| !routes.lines().any(|r| r.starts_with(&format!("172.{octet}.")));
    let reserve = |octet| {
        let name = SocketAddr::from_abstract_name(format!("higuma-lab-172.{octet}")).ok()?;
        Some((octet, UnixListener::bind_addr(&name).ok()?))
    };
    let range = (20..30).rev().filter(is_free).find_map(reserve);
    range.context("no free address range from 172.20 to 172.29: remove unused Docker networks")
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output();
    let output = output.with_context(|| format!("failed to run {:?}", command.get_program()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}: {}", output.status, stderr.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
