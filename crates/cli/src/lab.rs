//! `higuma lab`: a multi-zone deployment on loopback addresses, run by [`higuma_lab`].

mod compose;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use higuma_lab::{Lab, Loopback, Process, Status, Topology, eventually_within, port};

use crate::failure::Failure;
use crate::output::{note, print, table};

/// Time for the whole lab to stop gracefully before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for a restarted lab to serve a call, which its saved policies may deny.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma lab up               # three global nodes and two zones on 127.77.x.y
  higuma lab status
  higuma lab kill global-2    # simulate a crash
  higuma lab start global-2
  higuma lab start billing-2  # a spare workload that `up` does not start
  higuma lab down             # stop everything and remove .lab")]
pub(crate) struct LabArgs {
    /// Directory for data, credentials and logs
    #[arg(long, value_name = "DIR", default_value = ".lab", global = true)]
    dir: PathBuf,
    #[command(subcommand)]
    command: LabCommand,
}

#[derive(Debug, Subcommand)]
enum LabCommand {
    /// Start the lab and wait until its mesh serves traffic
    #[command(
        after_help = "Examples:\n  higuma lab up\n  higuma lab up --replicas 3 --base 127.78"
    )]
    Up {
        /// First two octets of all addresses
        #[arg(long, value_name = "127.N", default_value = "127.77", value_parser = parse_base)]
        base: u8,
        /// Start only the three global nodes
        #[arg(long)]
        globals_only: bool,
        /// Number of control plane replicas in zone west
        #[arg(long, value_name = "N", default_value_t = 1)]
        #[arg(value_parser = clap::value_parser!(u8).range(1..=3))]
        replicas: u8,
    },
    /// Stop all processes and remove the lab's files
    #[command(after_help = "Examples:\n  higuma lab down\n  higuma lab down --keep-data")]
    Down {
        /// Keep data, credentials and logs for the next `lab up`
        #[arg(long)]
        keep_data: bool,
    },
    /// List the lab's processes and any Compose lab's containers
    #[command(after_help = "Example:\n  higuma lab status")]
    Status,
    /// Send a signal to processes
    #[command(
        after_help = "Examples:\n  higuma lab kill west\n  higuma lab kill web --signal stop"
    )]
    Kill {
        /// Process, workload, zone or role
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
        /// Signal to send
        #[arg(long, value_enum, ignore_case = true, default_value_t = Signal::Kill)]
        signal: Signal,
    },
    /// Start processes and wait until they are ready
    #[command(after_help = "Example:\n  higuma lab start global-2 billing-2")]
    Start {
        /// Process, workload, zone or role
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Signal {
    Kill,
    Term,
    Stop,
    Cont,
}

/// Parses `127.N`. Rejects `127.0`, where other programs listen.
fn parse_base(text: &str) -> Result<u8, &'static str> {
    let octet = text.strip_prefix("127.").and_then(|octet| octet.parse().ok());
    octet.filter(|octet| *octet > 0).ok_or("expected a loopback prefix from 127.1 to 127.255")
}

pub(crate) async fn lab(LabArgs { dir, command }: &LabArgs) -> Result<()> {
    higuma_lab::use_current_exe();
    match command {
        LabCommand::Up { base, globals_only: true, .. } => {
            up(dir, *base, Topology::new().globals(3)).await
        }
        LabCommand::Up { base, replicas, .. } => {
            up(dir, *base, Topology::demo(*replicas).egress("east").spare().egress("west").spare())
                .await
        }
        LabCommand::Down { keep_data } => down(open(dir)?, *keep_data).await,
        LabCommand::Status => {
            let has_local = Lab::open(dir)?.is_some();
            let only_compose = compose::print_status(has_local).await? && !has_local;
            if only_compose { Ok(()) } else { Ok(print(status(&open(dir)?)?)?) }
        }
        LabCommand::Kill { names, signal } => kill(&open(dir)?, &names.join(","), *signal).await,
        LabCommand::Start { names } => start(&open(dir)?, &names.join(",")).await,
    }
}

fn open(dir: &Path) -> Result<Lab> {
    Lab::open(dir)?.with_context(|| {
        format!("no lab in {}: start one with `higuma lab up`, or set --dir", dir.display())
    })
}

/// Starts the lab. After a failure or an interruption, no process is left running.
async fn up(dir: &Path, base: u8, topology: Topology) -> Result<()> {
    // Check before the directory is tied to these addresses.
    if Lab::open(dir)?.is_none() {
        for node in &topology.nodes {
            let (ip, port) = (node.address(Ipv4Addr::new(127, base, 0, 0)), port::DIAGNOSTICS);
            if let Err(error) = TcpListener::bind((ip, port)) {
                bail!(
                    "{} cannot listen on {ip}:{port}: {error}; if another lab is running, choose \
                     other addresses with --base",
                    node.name
                );
            }
        }
    }
    let lab = Lab::create(topology, Loopback::fixed(base), dir).await?;
    note(format!("starting the lab; logs are in {}", lab.dir().join("logs").display()));
    lab.up().await?;
    let mut mesh_steps = String::new();
    let mut summary = "The lab is up.".to_owned();
    if let Ok(billing) = lab.upstream("web", "billing") {
        let call = || async { billing.get("/").await?.ok() };
        match eventually_within(CALL_TIMEOUT, "web reaches billing", call).await {
            Ok(_) => summary += " A call from web (east) to billing (west) succeeded.",
            Err(error) => note(format!("warning: {error:#}; check the lab's saved policies")),
        }
        let (billing, backend) = (billing.address, lab.upstream("web", "backend")?.address);
        mesh_steps = format!(
            "  higuma inspect dataplanes\n  curl {backend}   # web calls backend\n  curl \
             {billing}   # web calls billing\n"
        );
    }
    let servers = [1, 2, 3].map(|id| format!("127.{base}.0.{id}:{}", port::REST)).join(",");
    let is_default = dir == Path::new(".lab");
    let flag = if is_default { String::new() } else { format!(" --dir {}", dir.display()) };
    let status = status(&lab)?;
    lab.detach();
    Ok(print(format!(
        "{}\n\n{summary}\n\nGUI: http://127.{base}.0.1:{}/gui/\n\nTry:\n  export HIGUMA_SERVER={servers}\n  higuma inspect cluster\n\
         {mesh_steps}  higuma lab kill global-1{flag}\n  higuma lab down{flag}",
        status.trim_end(),
        port::REST
    ))?)
}

async fn down(lab: Lab, keep_data: bool) -> Result<()> {
    if !matches!(tokio::time::timeout(STOP_TIMEOUT, lab.stop("*")).await, Ok(Ok(()))) {
        note("warning: some processes did not stop gracefully; killing them");
    }
    if keep_data {
        lab.kill("*").await?;
        return Ok(print(format!("stopped the lab; its data is in {}", lab.dir().display()))?);
    }
    lab.destroy()?;
    Ok(print("stopped the lab and removed its data")?)
}

fn status(lab: &Lab) -> Result<String> {
    let mut rows = Vec::new();
    for Process { name, node, role, .. } in lab.processes("*")? {
        let state = match lab.status(&name)? {
            Status::NotStarted => "not started",
            Status::Running => "running",
            Status::Paused => "paused",
            Status::Exited => "exited",
        };
        let pid = lab.pid(&name).map_or_else(|_| "-".to_owned(), |pid| pid.to_string());
        let (zone, address) =
            (node.zone.as_deref().unwrap_or("-"), lab.address(&name)?.to_string());
        rows.push([&name, zone, role.name(), &address, &pid, state].map(str::to_owned).to_vec());
    }
    Ok(table(&["NAME", "ZONE", "ROLE", "ADDRESS", "PID", "STATE"], &rows))
}

/// Returns the selected processes whose liveness is `alive`, as a selector.
fn select(lab: &Lab, selector: &str, alive: bool) -> Result<String> {
    let processes = lab.processes(selector).map_err(|error| Failure::usage(error.to_string()))?;
    let mut names: Vec<_> = processes.into_iter().map(|process| process.name).collect();
    names.retain(|name| lab.status(name).is_ok_and(|status| status.is_alive() == alive));
    let state = if alive { "not running" } else { "already running" };
    ensure!(!names.is_empty(), "{selector}: {state}; see `higuma lab status`");
    Ok(names.join(","))
}

async fn kill(lab: &Lab, selector: &str, signal: Signal) -> Result<()> {
    let names = select(lab, selector, true)?;
    match signal {
        Signal::Kill => lab.kill(&names).await?,
        Signal::Term => lab.signal(&names, higuma_lab::Signal::TERM)?,
        Signal::Stop => lab.pause(&names)?,
        Signal::Cont => lab.resume(&names)?,
    }
    Ok(print(format!("sent SIG{} to {names}", format!("{signal:?}").to_uppercase()))?)
}

async fn start(lab: &Lab, selector: &str) -> Result<()> {
    let (names, started) = (select(lab, selector, false)?, Instant::now());
    lab.start(&names).await?;
    Ok(print(format!("{names}: ready after {:.1?}", started.elapsed()))?)
}
