//! Arguments of the token commands.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use higuma_tokens::parse_network;
use ipnet::IpNet;

use super::{Connection, WaitFlags};
use crate::output::Format;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # Create a token on a control plane host, where no authentication is required
  higuma generate user-token --name ann --group team-shop --valid-for 24h > token

  # Create an administrator token
  higuma generate user-token --name root --group mesh-system:admin --valid-for 720h > token

  # Use the token from any host
  higuma get meshes --server https://10.0.0.1 --ca-file ca.pem --token-file token

Only the token is written to standard output. The control plane determines the user's
permissions. The group mesh-system:admin has full access.")]
pub(crate) struct UserTokenArgs {
    /// User name, as recorded in the change history
    #[arg(long)]
    pub(crate) name: String,
    /// Group that the user belongs to (repeatable)
    #[arg(long, value_name = "GROUP")]
    pub(crate) group: Vec<String>,
    /// Token lifetime (30m, 24h, 30d)
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    pub(crate) valid_for: Duration,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # Create a token for one proxy name. Without --tag, it can claim any service
  higuma generate dataplane-token --mesh shop --name web-1 --valid-for 30d > web-1.token

  # Create a token for all proxies of one service in one subnet
  higuma generate dataplane-token --mesh shop --tag kuma.io/service=web --address 10.1.0.0/24 \\
    --valid-for 30d > web.token

  # Use the token on the workload's host
  higuma dp run --dataplane-file web.yaml --dataplane-token-file web.token \\
    --cp east.internal:5678 --tls-ca ca.pem

Only the token is written to standard output. Run this command against the global control plane
or a standalone zone. A token that specifies only a mesh lets a proxy act as any service in it.")]
pub(crate) struct DataplaneTokenArgs {
    /// Mesh that the proxy belongs to
    #[arg(long, default_value = "default")]
    pub(crate) mesh: String,
    /// Restrict the token to this proxy name
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// Restrict a tag to these values (repeatable)
    #[arg(long, value_name = "TAG=VALUE,…", value_parser = parse_tag)]
    pub(crate) tag: Vec<(String, Vec<String>)>,
    /// Require each --tag on every inbound; forbid other tags and labels
    ///
    /// The tags kuma.io/zone and kuma.io/protocol are always allowed.
    #[arg(long)]
    pub(crate) strict_tags: bool,
    /// Restrict the proxy's address to this IP or range (repeatable)
    ///
    /// Of a range, the proxy can use only the address that it connects from. Without --name, its
    /// name must end in that address. Without this flag, it can make its zone's ingress connect to
    /// any address.
    #[arg(long, value_name = "IP|CIDR", value_delimiter = ',', value_parser = parse_network)]
    pub(crate) address: Vec<IpNet>,
    /// Restrict the kuma.io/workload label to this value
    #[arg(long)]
    pub(crate) workload: Option<String>,
    /// Token lifetime (30m, 24h, 30d)
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    pub(crate) valid_for: Duration,
    #[command(flatten)]
    pub(crate) offline: OfflineKey,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate zone-token --valid-for 30d > ingress.token   # against zone east
  higuma ingress run --ingress-file ingress.yaml --zone-token-file ingress.token \\
    --cp east.internal:5678 --tls-ca ca.pem

Only the token is written to standard output. Each zone issues the tokens for its own ingresses.")]
pub(crate) struct ZoneTokenArgs {
    /// Zone that the token is valid for
    ///
    /// Defaults to the zone of the control plane or, with --signing-key, to any zone.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) zone: String,
    /// Proxies that may use the token
    #[arg(long, value_delimiter = ',', default_value = "ingress", value_parser = ["ingress", "egress"])]
    pub(crate) scope: Vec<String>,
    /// Token lifetime (30m, 24h, 30d)
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    pub(crate) valid_for: Duration,
    #[command(flatten)]
    pub(crate) offline: OfflineKey,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// Flags for signing a token locally, without a control plane.
#[derive(Debug, Args)]
pub(crate) struct OfflineKey {
    /// Sign offline with a key from `generate signing-key`
    #[arg(long, value_name = "FILE", requires = "key_name")]
    pub(crate) signing_key: Option<PathBuf>,
    /// Name of the signing key on the zone control planes
    #[arg(long, value_name = "NAME", requires = "signing_key")]
    pub(crate) key_name: Option<String>,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    higuma_serve::flags::whole_seconds(text, "1s"..="3650d")
}

pub(crate) fn parse_tag(text: &str) -> Result<(String, Vec<String>), String> {
    let (tag, values) = text.split_once('=').ok_or("expected TAG=VALUE")?;
    Ok((tag.to_owned(), values.split(',').map(str::to_owned).collect()))
}

/// Flags that select user, dataplane or zone ingress tokens.
#[derive(Debug, Args)]
pub(crate) struct TokenKindFlags {
    /// Manage a mesh's dataplane tokens, not user tokens
    #[arg(long, value_name = "MESH")]
    pub(crate) dataplanes_of: Option<String>,
    /// Manage the zone's ingress tokens, not user tokens
    #[arg(long, conflicts_with = "dataplanes_of")]
    pub(crate) ingresses: bool,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma token revoke 0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11
  higuma token revoke --file leaked-token
  higuma token rotate-key                        # existing tokens remain valid
  higuma token keys
  higuma token delete-key 1                      # invalidates all tokens signed by key 1
  higuma token rotate-key --dataplanes-of shop   # dataplane tokens of mesh shop")]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    pub(crate) command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Revoke tokens permanently
    #[command(after_long_help = "Examples:\n  higuma token revoke \
        0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11\n  higuma token revoke --file leaked-token")]
    Revoke {
        /// Token IDs, as printed by `higuma generate`
        #[arg(required_unless_present = "file")]
        id: Vec<String>,
        /// File containing the token to revoke
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        waiting: WaitFlags,
        #[command(flatten)]
        kind: TokenKindFlags,
        #[command(flatten)]
        connection: Connection,
    },
    /// List the token signing keys
    #[command(after_long_help = "Examples:\n  higuma token keys\n  higuma token keys -o json")]
    Keys {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
        #[command(flatten)]
        kind: TokenKindFlags,
        #[command(flatten)]
        connection: Connection,
    },
    /// Create a new signing key and make it active
    #[command(after_long_help = "Examples:\n  higuma token rotate-key")]
    RotateKey {
        #[command(flatten)]
        kind: TokenKindFlags,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replace all signing keys with a new one, which invalidates all tokens at once
    #[command(after_long_help = "\
Examples:
  higuma token replace-keys                            # on a control plane's own host
  higuma token replace-keys --context prod > new.token
  higuma token replace-keys --dataplanes-of shop --wait

Use this after a key or an administrator's token was stolen. If the command invalidates your own
token, it prints a new one.")]
    ReplaceKeys {
        #[command(flatten)]
        waiting: WaitFlags,
        #[command(flatten)]
        kind: TokenKindFlags,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete an old signing key and invalidate its tokens
    #[command(after_long_help = "\
Examples:
  higuma token delete-key 1

You cannot delete the active key or the key that signed your own token. Rotate the key and
generate a new token first.")]
    DeleteKey {
        /// ID of the key to delete
        key: String,
        #[command(flatten)]
        waiting: WaitFlags,
        #[command(flatten)]
        kind: TokenKindFlags,
        #[command(flatten)]
        connection: Connection,
    },
}
