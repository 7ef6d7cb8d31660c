//! Command-line definitions.

mod client;
mod cluster;
mod help;
mod history;
mod inspection;
mod migrate;
mod offline;
mod recovery;
mod resources;
mod token;
mod wait;
mod zone;

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use clap::{CommandFactory as _, Parser, Subcommand};

use crate::{demo_app, dev, generate, lab};
pub(crate) use client::{
    CompletionArgs, ConfigArgs, ConfigCommand, Connection, GuiArgs, ManArgs, VersionArgs,
};
pub(crate) use cluster::{
    AddArgs, ClusterCommand, RemoveArgs, ReplaceArgs, RotateArgs, StatusArgs, TransferArgs,
};
pub(crate) use history::{DiffArgs, HistoryArgs, ReasonFlag, RollbackArgs, WatchArgs};
pub(crate) use inspection::{
    CheckArgs, DiagnoseArgs, InspectArgs, InspectTarget, PlanArgs, ProxyView,
};
pub(crate) use migrate::{ImportArgs, KumaFlags, MigrateCommand, MigrationFlags, ZoneFlags};
pub(crate) use offline::{ExplainArgs, ValidateArgs};
pub(crate) use recovery::{BackupArgs, ForceNewArgs, RestoreArgs};
pub(crate) use resources::{ApplyArgs, DeleteArgs, DescribeArgs, EditArgs, GetArgs};
pub(crate) use token::{
    DataplaneTokenArgs, OfflineKey, TokenArgs, TokenCommand, TokenKindFlags, UserTokenArgs,
    ZoneTokenArgs, parse_tag,
};
pub(crate) use wait::{WaitArgs, WaitFlags, WaitTarget};
pub(crate) use zone::{
    AdoptArgs, DrainArgs, ReplaceZoneArgs, RevokeZoneArgs, RotateCasArgs, UndrainArgs, ZoneCommand,
};

/// Higuma: a multi-zone service mesh control plane that needs no external database.
#[derive(Debug, Parser)]
#[command(name = "higuma", version, arg_required_else_help = true, after_long_help = TOP_EXAMPLES)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const TOP_EXAMPLES: &str = "\
Examples:
  higuma dev      # a local zone for your own application
  higuma lab up   # a multi-zone mesh with demo services

Exit codes:
  0  Success
  1  Request rejected, invalid input, resource not found, or a failed check
  2  Invalid command line
  3  Control plane unavailable
  4  Outcome of a write unknown
  5  Change committed, but not yet fully propagated
  6  Unconfirmed: a proxy, replica or zone is not responding";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a local zone for development
    Dev(dev::DevArgs),
    /// Create or update resources
    Apply(ApplyArgs),
    /// Check manifests without a control plane
    Validate(ValidateArgs),
    /// Describe the fields of a resource type
    Explain(ExplainArgs),
    /// Import resources from Kuma
    Import(ImportArgs),
    /// Move a running Kuma mesh to Higuma
    #[command(after_long_help = "\
Examples:
  higuma migrate check http://localhost:5681
  higuma migrate status

See docs/guides/migrate-from-kuma.md for the steps.")]
    Migrate {
        #[command(subcommand)]
        command: MigrateCommand,
    },
    /// Display one or more resources
    Get(GetArgs),
    /// Show a resource with its status and recent changes
    Describe(DescribeArgs),
    /// Edit a resource in your editor
    Edit(EditArgs),
    /// Delete resources
    Delete(DeleteArgs),
    /// Show the change history
    History(HistoryArgs),
    /// Compare two versions, or manifests with the current state
    Diff(DiffArgs),
    /// Roll back to an earlier version
    Rollback(RollbackArgs),
    /// Watch resources for changes
    Watch(WatchArgs),
    /// Wait for a change to propagate
    Wait(WaitArgs),
    /// Show the status of the cluster, zones, services, proxies or policies
    Inspect(InspectArgs),
    /// Follow a call through the mesh and find the hop that fails it
    Diagnose(DiagnoseArgs),
    /// Show how a change would affect proxies and calls
    Plan(PlanArgs),
    /// Check the health of the deployment
    Check(CheckArgs),
    /// Open the web GUI, signed in
    Gui(GuiArgs),
    /// Back up a global control plane or a standalone zone
    Backup(BackupArgs),
    /// Restore a global cluster from a backup, or verify one
    Restore(RestoreArgs),
    /// Manage cluster membership and leadership
    Cluster {
        #[command(subcommand)]
        command: ClusterCommand,
    },
    /// Manage zones
    Zone {
        #[command(subcommand)]
        command: ZoneCommand,
    },
    /// Print the client and server versions
    Version(VersionArgs),
    /// Manage contexts (named servers and credentials)
    Config(ConfigArgs),
    /// Run the global control plane
    Global {
        #[command(subcommand)]
        command: GlobalCommand,
    },
    /// Run a zone control plane
    Remote {
        #[command(subcommand)]
        command: RemoteCommand,
    },
    /// Run a data plane proxy
    Dp {
        #[command(subcommand)]
        command: DpCommand,
    },
    /// Run a zone ingress proxy
    Ingress {
        #[command(subcommand)]
        command: IngressCommand,
    },
    /// Run a zone egress proxy
    Egress {
        #[command(subcommand)]
        command: EgressCommand,
    },
    /// Run the sidecar injector on Kubernetes
    #[command(hide = true)]
    Injector {
        #[command(subcommand)]
        command: InjectorCommand,
    },
    /// Run a part of the CNI plugin on Kubernetes
    #[command(hide = true)]
    Cni {
        #[command(subcommand)]
        command: CniCommand,
    },
    /// Install a component on this host or on Kubernetes
    Install {
        #[command(subcommand)]
        command: InstallCommand,
    },
    /// Remove a component from this host
    Uninstall {
        #[command(subcommand)]
        command: UninstallCommand,
    },
    /// Generate certificates, keys and tokens
    Generate(generate::GenerateArgs),
    /// Revoke tokens and rotate signing keys
    Token(TokenArgs),
    /// Run a local multi-zone test environment
    Lab(lab::LabArgs),
    /// Print a shell completion script
    Completion(CompletionArgs),
    /// Generate man pages
    Man(ManArgs),
    /// Run the demo HTTP service used by the lab
    #[command(hide = true)]
    DemoApp(demo_app::DemoAppArgs),
}

#[derive(Debug, Subcommand)]
#[command(
    after_long_help = "Examples:\n  higuma global run --node-id 1 --members 1=127.0.0.1:5684 \
        --data-dir data"
)]
pub(crate) enum GlobalCommand {
    /// Run a global control plane node
    Run(Box<higuma_global::RunArgs>),
}

#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:\n  higuma remote run --zone east --global 127.0.0.1:5685 \
        --data-dir east")]
pub(crate) enum RemoteCommand {
    /// Run a zone control plane replica
    Run(Box<higuma_remote::RunArgs>),
}

#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  higuma dp run --service api --port 8080")]
pub(crate) enum DpCommand {
    /// Run an Envoy sidecar for a workload
    Run(Box<higuma_dp::RunArgs>),
    /// Exec Envoy so that it exits with its parent (internal)
    #[command(hide = true)]
    ExecEnvoy(higuma_dp::ExecEnvoyArgs),
    /// Drain the inbound connections of a pod's sidecar (internal)
    #[command(hide = true)]
    PreStop,
}

#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  higuma ingress run --ingress-file ingress.yaml --cp east.internal:5678 \\
    --tls-ca ca.pem --zone-token-file east.token")]
pub(crate) enum IngressCommand {
    /// Run a zone ingress proxy
    Run(Box<higuma_ingress::RunArgs>),
}

#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  higuma egress run --egress-file egress.yaml --cp east.internal:5678 \\
    --tls-ca ca.pem --zone-token-file egress.token")]
pub(crate) enum EgressCommand {
    /// Run a zone egress proxy
    Run(Box<higuma_ingress::egress::RunArgs>),
}

#[derive(Debug, Subcommand)]
#[command(
    after_long_help = "Examples:\n  higuma injector run --namespace kuma-system --image higuma-proxy:0.1.0"
)]
pub(crate) enum InjectorCommand {
    /// Run the admission webhooks and renew the control plane's certificates
    Run(Box<higuma_kubernetes::injector::RunArgs>),
}

#[derive(Debug, Subcommand)]
pub(crate) enum CniCommand {
    /// Keep the plugin installed on this node
    Run(higuma_dp::cni::RunArgs),
    /// Wait until this pod's traffic is redirected and its sidecar is ready
    Wait(higuma_dp::cni::WaitArgs),
}

#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:\n  higuma install transparent-proxy --dry-run")]
pub(crate) enum InstallCommand {
    /// Print the Kubernetes objects of a control plane
    ControlPlane(crate::install::ControlPlaneArgs),
    /// Print the CustomResourceDefinitions
    #[command(after_long_help = "Examples:\n  higuma install crds | kubectl apply -f -")]
    Crds,
    /// Redirect this host's traffic and DNS queries to its proxy
    TransparentProxy(Box<higuma_dp::redirect::InstallArgs>),
}

#[derive(Debug, Subcommand)]
#[command(after_long_help = "Examples:\n  higuma uninstall transparent-proxy")]
pub(crate) enum UninstallCommand {
    /// Stop redirecting this host's traffic
    #[command(after_long_help = "Examples:\n  higuma uninstall transparent-proxy")]
    TransparentProxy(higuma_dp::redirect::UninstallArgs),
}

/// Returns the definitions of all commands.
pub(crate) fn command() -> clap::Command {
    let command = crate::config_file::with_flag(Arguments::command());
    without_ignored_variables(help::with_groups(command))
}

/// Makes an environment variable count as unset if it is empty or a Kubernetes service link.
fn without_ignored_variables(command: clap::Command) -> clap::Command {
    let unset = |arg: clap::Arg| {
        let Some(name) = arg.get_env() else { return arg };
        let Some(value) = std::env::var_os(name) else { return arg };

        if value.is_empty() || is_service_link(name, &value) { arg.env(None) } else { arg }
    };
    command.mut_args(unset).mut_subcommands(without_ignored_variables)
}

/// Returns whether a variable is one that the kubelet sets in every container for each Service of
/// its namespace, such as `HIGUMA_DNS_PORT=udp://10.96.0.7:53` for a Service named `higuma-dns`.
fn is_service_link(name: &OsStr, value: &OsStr) -> bool {
    let value = value.to_string_lossy();
    let Some((protocol, _)) = value.split_once("://") else { return false };

    name.to_string_lossy().ends_with("_PORT") && matches!(protocol, "tcp" | "udp" | "sctp")
}

/// Moves the client flags that precede the command behind it, as in `higuma --mesh shop get mtp`.
pub(crate) fn with_command_first(mut argv: Vec<OsString>) -> Vec<OsString> {
    const WITH_VALUE: [&str; 10] = [
        "-m",
        "--mesh",
        "-o",
        "--output",
        "--server",
        "--context",
        "--config",
        "--ca-file",
        "--token-file",
        "--api-timeout",
    ];
    let mut end = 1;
    while let Some(argument) = argv.get(end).and_then(|argument| argument.to_str()) {
        end += match argument.split_once('=') {
            None if matches!(argument, "-v" | "--verbose") => 1,
            None if WITH_VALUE.contains(&argument) => 2,
            Some((flag, _)) if WITH_VALUE.contains(&flag) => 1,
            _ => break,
        };
    }
    match &mut argv[..] {
        [_, only] if only == "-v" => *only = "--version".into(),
        [_, rest @ ..] if end <= rest.len() => {
            let length = rest.iter().position(|argument| argument == "--").unwrap_or(rest.len());
            rest[..length].rotate_left((end - 1).min(length));
        }
        _ => {}
    }
    argv
}

/// Parses a timeout flag.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    higuma_serve::flags::duration(text, "1ms"..="24h")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCREEN_LINES: usize = 40;
    const SCREEN_COLUMNS: usize = 100;

    #[test]
    fn flags_may_precede_the_command() {
        for (given, expected) in [
            (
                "higuma -m shop --server=a -v get mtp -o yaml",
                "higuma get mtp -o yaml -m shop --server=a -v",
            ),
            ("higuma -m shop get mtp -- -x", "higuma get mtp -m shop -- -x"),
            ("higuma get -m shop mtp", "higuma get -m shop mtp"),
            ("higuma -v", "higuma --version"),
            ("higuma -m -- get", "higuma -m -- get"),
            ("higuma -m", "higuma -m"),
        ] {
            let argv = with_command_first(given.split(' ').map(OsString::from).collect());
            assert_eq!(argv.join(" ".as_ref()), expected);
        }
    }

    #[test]
    fn help_is_complete_and_fits_one_screen() {
        let mut root = command().term_width(SCREEN_COLUMNS);
        root.build();
        let (mut pending, mut problems) = (vec![root], Vec::new());
        while let Some(mut command) = pending.pop() {
            let short = command.render_help().to_string();
            let long = command.render_long_help().to_string();
            let path = command.get_bin_name().unwrap_or("higuma");
            let mut require = |ok: bool, problem: &str| {
                problems.extend((!ok).then(|| format!("{path}: {problem}")));
            };
            let lines = short.lines().count();
            require(lines <= SCREEN_LINES, &format!("-h has {lines} lines"));
            require(command.get_about().is_some(), "no description");
            let has_example =
                long.split_once("\nExample").is_some_and(|(_, text)| text.contains(path));
            require(has_example || command.has_subcommands(), "no example in --help");
            for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
                require(arg.get_help().is_some(), &format!("no help for {arg}"));
            }
            let children = command.get_subcommands().filter(|child| !child.is_hide_set());
            pending.extend(children.filter(|child| child.get_name() != "help").cloned());
        }
        assert!(problems.is_empty(), "{problems:#?}");
    }
}
