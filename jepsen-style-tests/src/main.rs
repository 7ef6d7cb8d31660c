//! `higuma-chaos`: injects faults into a Higuma deployment and checks the history that clients
//! observed.

mod args;
mod checker;
mod client;
mod cluster;
mod command;
mod detection;
mod history;
mod mutants;
mod nemesis;
mod output;
mod report;
mod rng;
mod run;
mod runner;
mod suite;
#[cfg(test)]
mod testing;
mod verdict;
mod workload;

use std::process::ExitCode;

use clap::Parser as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::args::{Arguments, Command};
use crate::command::Failure;
use crate::verdict::RunStatus;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let filter = tracing_subscriber::EnvFilter::try_from_env("HIGUMA_LOG")
        .unwrap_or_else(|_| "higuma_chaos=info,warn".into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::Harness(error.into()).report(),
    };
    match runtime.block_on(run_with_signals(arguments.command)) {
        Ok(code) => code,
        Err(failure) => failure.report(),
    }
}

/// Runs `command`, shutting down gracefully on SIGINT, SIGTERM or SIGHUP. Further signals do not
/// interrupt the teardown.
async fn run_with_signals(command: Command) -> Result<ExitCode, Failure> {
    let stop = CancellationToken::new();
    let mut handlers = JoinSet::new();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind).map_err(anyhow::Error::from)?;
        let stop = stop.clone();
        handlers.spawn(async move {
            while signals.recv().await.is_some() {
                output::note("shutting down");
                stop.cancel();
            }
        });
    }
    match command {
        Command::Run(args) => command::run(args, stop).await.map(RunStatus::exit_code),
        Command::Suite(args) => suite::run(args, stop).await.map(RunStatus::exit_code),
        Command::Mutants(args) => mutants::mutants(args, stop).await,
        Command::Report(args) => command::report(&args).map(|()| ExitCode::SUCCESS),
        Command::Check(args) => command::check(&args).map(RunStatus::exit_code),
        Command::Tests => {
            for workload in workload::all() {
                output::print(workload.name());
            }
            Ok(ExitCode::SUCCESS)
        }
        Command::Nemeses => {
            output::print(nemesis::names().join("\n"));
            Ok(ExitCode::SUCCESS)
        }
    }
}
