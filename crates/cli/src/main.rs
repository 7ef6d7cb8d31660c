//! The `higuma` binary: client commands, server and agent entry points, and the lab.
//!
//! Client commands call the control plane's REST API and print the result. The servers and agents
//! are implemented in their own crates.

mod args;
mod certificates;
mod client;
mod commands;
mod config_file;
mod demo_app;
mod dev;
mod failure;
mod generate;
mod install;
mod kind_argument;
mod lab;
mod manifest;
mod output;
mod run;

use std::process::ExitCode;

use clap::FromArgMatches as _;
use tokio::runtime::Builder;

use crate::args::{Arguments, Command, DpCommand};
use crate::failure::{Exit, Failure};

fn main() -> ExitCode {
    if higuma_dp::cni::plugin::is_invoked() {
        return higuma_dp::cni::plugin::main();
    }

    let mut command = args::command();
    let argv = args::with_command_first(std::env::args_os().collect());
    let parsed = config_file::matches(command.clone(), argv).and_then(|matches| {
        Arguments::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
    });
    let arguments = match parsed {
        Ok(arguments) => arguments,
        Err(error) => error.exit(),
    };
    // The definitions of all commands would otherwise stay in memory for the life of the process.
    drop(command);
    match start(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            if failure.exit != Exit::BrokenPipe {
                output::note(format!("error: {}", failure.message));
            }
            ExitCode::from(failure.exit as u8)
        }
    }
}

fn start(arguments: Arguments) -> Result<(), Failure> {
    if let Command::Dp { command: DpCommand::ExecEnvoy(args) } = &arguments.command {
        // Exec Envoy before starting any threads.
        return run::exec_envoy(args);
    }
    higuma_serve::install_crypto_provider();
    if run::is_daemon(&arguments.command) {
        let level =
            if matches!(arguments.command, Command::Dev(_)) { dev::LOG_FILTER } else { "info" };
        higuma_serve::logging::init(higuma_serve::logging::Format::Auto, level)
            .map_err(|error| Failure::usage(error.to_string()))?;
    }
    let mut builder = match arguments.command {
        // An agent runs beside every workload; its memory must not grow with the number of cores.
        Command::Dp { .. }
        | Command::Ingress { .. }
        | Command::Egress { .. }
        | Command::Cni { .. } => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    let runtime = builder
        .enable_all()
        .build()
        .map_err(|error| Failure::error(format!("failed to start the async runtime: {error}")))?;
    runtime.block_on(run::run(arguments.command))
}
