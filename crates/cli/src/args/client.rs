//! Connection flags, and the arguments of commands about the client itself.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::duration;
use crate::output::Format;

/// Flags for connecting to the control plane.
#[derive(Debug, Args)]
#[command(next_help_heading = "Connection options")]
pub(crate) struct Connection {
    /// Control plane addresses, tried in order
    ///
    /// Each address is host:port or https://host:port. To use your kubeconfig instead, specify
    /// kubernetes://NAMESPACE or kubernetes://NAMESPACE/CONTEXT. [env: HIGUMA_SERVER] [default:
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
    ///
    /// A cluster without a leader is retried for 3 s, or for a third of this time if that is longer.
    /// Each server gets an equal share, or all of it for an inspection or a change to the cluster.
    /// The timeout of a command's wait may be exceeded by one request.
    #[arg(long, value_name = "DURATION", env = "HIGUMA_API_TIMEOUT", default_value = "15s",
        value_parser = duration, hide_short_help = true)]
    pub(crate) api_timeout: Duration,
    /// Print each request and its status to stderr
    #[arg(short, long, hide_short_help = true)]
    pub(crate) verbose: bool,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  sudo higuma gui            # on a control plane's host
  higuma gui --context prod  # with the context's token
  higuma gui --server kubernetes://kuma-system")]
pub(crate) struct GuiArgs {
    /// Print the link instead of opening a browser
    ///
    /// This is the default outside a desktop session. The link contains your token.
    #[arg(long)]
    pub(crate) print: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma version
  higuma version --client -o json")]
pub(crate) struct VersionArgs {
    /// Print only the client version
    #[arg(long)]
    pub(crate) client: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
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
    ///
    /// The first context becomes the current one.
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
    /// List the contexts
    #[command(after_long_help = "Examples:\n  higuma config get-contexts")]
    GetContexts,
    /// Print the name of the current context
    #[command(after_long_help = "Examples:\n  higuma config current-context")]
    CurrentContext,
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

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma man | man -l -
  higuma man --dir ~/.local/share/man/man1   # then: man higuma-diagnose")]
pub(crate) struct ManArgs {
    /// Write a page for each command to this directory, instead of printing the main page
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
}
