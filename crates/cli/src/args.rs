//! Command-line definitions.

mod cluster;
mod history;
mod offline;
mod recovery;
mod resources;
mod token;
mod wait;
mod zone;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};

use crate::{demo_app, dev, generate, lab};
pub(crate) use cluster::{
    AddArgs, ClusterCommand, RemoveArgs, ReplaceArgs, RotateArgs, StatusArgs, TransferArgs,
};
pub(crate) use history::{DiffArgs, HistoryArgs, ReasonFlag, RollbackArgs, WatchArgs};
pub(crate) use offline::{ExplainArgs, ValidateArgs};
pub(crate) use recovery::{BackupArgs, ForceNewArgs, RestoreArgs};
pub(crate) use resources::{
    ApplyArgs, DeleteArgs, GetArgs, ImportArgs, InspectArgs, InspectTarget,
};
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
  1  Request rejected, invalid input, or resource not found
  2  Invalid command line
  3  Control plane unavailable
  4  Outcome of a write unknown
  5  Change committed, but not yet fully propagated
  6  Propagation unconfirmed: a proxy, replica or zone is not responding";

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
    /// Display one or more resources
    Get(GetArgs),
    /// Delete a resource
    Delete(DeleteArgs),
    /// Show the change history
    History(HistoryArgs),
    /// Show the differences between two versions
    Diff(DiffArgs),
    /// Roll back to an earlier version
    Rollback(RollbackArgs),
    /// Watch resources for changes
    Watch(WatchArgs),
    /// Wait for a change to propagate
    Wait(WaitArgs),
    /// Show the status of the cluster, zones or proxies
    Inspect(InspectArgs),
    /// Back up the global control plane to a file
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
    TransparentProxy {
        /// Print the nftables commands and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Flags for connecting to the control plane.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Connection {
    /// Control plane addresses, tried in order
    ///
    /// Each address is host:port or https://host:port. [env: HIGUMA_SERVER] [default:
    /// 127.0.0.1:5681]
    #[arg(long, value_name = "ADDR,ADDR", value_delimiter = ',')]
    pub(crate) server: Vec<String>,
    /// Context to use [env: HIGUMA_CONTEXT]
    #[arg(long, value_name = "NAME")]
    pub(crate) context: Option<String>,
    /// Path to the client configuration file
    ///
    /// [env: HIGUMA_CONFIG] [default: ~/.config/higuma/config.yaml]
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    pub(crate) config: Option<PathBuf>,
    /// CA certificate (PEM) for verifying HTTPS servers
    ///
    /// Defaults to the CA of the context, or the system trust store.
    #[arg(long, value_name = "FILE", env = "HIGUMA_CA_FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// File containing the user token
    ///
    /// Alternatively, set HIGUMA_TOKEN to the token itself. Defaults to the token of the context.
    #[arg(long, value_name = "FILE", env = "HIGUMA_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Request timeout across all servers (90s, 5m, 1h)
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration,
        hide_short_help = true)]
    pub(crate) api_timeout: Duration,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma version
  higuma version --client")]
pub(crate) struct VersionArgs {
    /// Print only the client version
    #[arg(long)]
    pub(crate) client: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma config set-context lab --server 127.77.0.1,127.77.0.2,127.77.0.3
  higuma config use-context lab
  higuma config view")]
pub(crate) struct ConfigArgs {
    /// Path to the client configuration file
    ///
    /// [env: HIGUMA_CONFIG] [default: ~/.config/higuma/config.yaml]
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Create or replace a context
    #[command(after_long_help = "Examples:\n  higuma config set-context lab --server \
        127.77.0.1,127.77.0.2\n  higuma config set-context prod --server \
        https://10.0.0.1,https://10.0.0.2 \\\n    --ca-file ca.pem --token-file token")]
    SetContext {
        /// Context name
        name: String,
        /// Control plane addresses, tried in order
        #[arg(long, value_name = "ADDR,ADDR", value_delimiter = ',', required = true)]
        server: Vec<String>,
        /// CA certificate (PEM) for verifying HTTPS servers
        #[arg(long, value_name = "FILE")]
        ca_file: Option<PathBuf>,
        /// File containing the user token
        ///
        /// The token is copied into the configuration file.
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// Default mesh for this context
        #[arg(short, long)]
        mesh: Option<String>,
    },
    /// Set the current context
    #[command(after_long_help = "Examples:\n  higuma config use-context lab")]
    UseContext {
        /// Context name
        name: String,
    },
    /// Delete a context
    #[command(after_long_help = "Examples:\n  higuma config delete-context lab")]
    DeleteContext {
        /// Context name
        name: String,
    },
    /// Print the configuration file and its path
    #[command(after_long_help = "Examples:\n  higuma config view")]
    View,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma completion bash > ~/.local/share/bash-completion/completions/higuma
  higuma completion zsh > \"${fpath[1]}/_higuma\"   # then start a new shell
  higuma completion fish > ~/.config/fish/completions/higuma.fish
  source <(higuma completion bash)                # current shell only")]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    #[arg(value_enum)]
    pub(crate) shell: clap_complete::Shell,
}

/// Parses a timeout flag.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    higuma_serve::flags::duration(text, "1ms"..="24h")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    const SCREEN_LINES: usize = 40;
    const SCREEN_COLUMNS: usize = 100;

    #[test]
    fn help_is_complete_and_fits_one_screen() {
        let mut root =
            crate::config_file::with_flag(Arguments::command()).term_width(SCREEN_COLUMNS);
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
