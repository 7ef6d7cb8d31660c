//! The command line of tokens.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::{Connection, Waiting};
use crate::output::Format;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  On a control plane's own host, where no token is needed:
    higuma generate user-token --name ann --group team-shop --valid-for 24h > token

  An administrator's:
    higuma generate user-token --name root --group mesh-system:admin --valid-for 720h > token

  Then, from anywhere:
    higuma get meshes --server https://10.0.0.1 --ca-file ca.pem --token-file token

The token is the only thing that is written to standard output. What its user may do is decided by \
the control plane; the group mesh-system:admin may do everything.")]
pub(crate) struct UserTokenArgs {
    /// The user's name, as the history shows it
    #[arg(long)]
    pub(crate) name: String,
    /// A group that the user is in; repeatable
    #[arg(long, value_name = "GROUP")]
    pub(crate) group: Vec<String>,
    /// How long the token is good: 24h, 30m, 720h
    #[arg(long, value_name = "TIME")]
    pub(crate) valid_for: String,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  For one proxy, whatever it is:
    higuma generate dataplane-token --mesh shop --name web-1 --valid-for 30d > web-1.token

  For all proxies of a service, and no other:
    higuma generate dataplane-token --mesh shop --tag kuma.io/service=web --valid-for 30d > web.token

  Then, beside the workload:
    higuma dp run --dataplane-file web.yaml --dataplane-token-file web.token --cp east.internal:5678 --tls-ca ca.pem

The token is the only thing that is written to standard output. Ask the global control plane, or a zone that has \
none. A proxy can be all that its token does not rule out: a token of the mesh alone lets it be any service.")]
pub(crate) struct DataplaneTokenArgs {
    /// The mesh that the proxy is in
    #[arg(long, default_value = "default")]
    pub(crate) mesh: String,
    /// The only name that the proxy may have
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The values that a tag of the proxy may have; repeatable
    #[arg(long, value_name = "TAG=VALUE,…", value_parser = tag)]
    pub(crate) tag: Vec<(String, Vec<String>)>,
    /// Require each --tag on every inbound, and forbid all other tags except kuma.io/zone and kuma.io/protocol
    #[arg(long)]
    pub(crate) strict_tags: bool,
    /// The only value that the proxy's label kuma.io/workload may have
    #[arg(long)]
    pub(crate) workload: Option<String>,
    /// How long the token is good: 30d, 24h, 30m
    #[arg(long, value_name = "TIME")]
    pub(crate) valid_for: String,
    #[command(flatten)]
    pub(crate) offline: OfflineKey,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example, at the control plane of zone east:
  higuma generate zone-token --valid-for 30d > ingress.token
  higuma ingress run --ingress-file ingress.yaml --zone-token-file ingress.token --cp east.internal:5678 --tls-ca ca.pem

The token is the only thing that is written to standard output. Each zone's control plane makes those of its own \
ingresses.")]
pub(crate) struct ZoneTokenArgs {
    /// The zone [default: with --signing-key any, else that of the control plane that is asked]
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) zone: String,
    /// How long the token is good: 30d, 24h, 30m
    #[arg(long, value_name = "TIME")]
    pub(crate) valid_for: String,
    #[command(flatten)]
    pub(crate) offline: OfflineKey,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// A key that signs here, in place of a control plane's.
#[derive(Debug, Args)]
pub(crate) struct OfflineKey {
    /// A key of `higuma generate signing-key`, to sign with in place of the control plane's
    #[arg(long, value_name = "FILE", requires = "key_name")]
    pub(crate) signing_key: Option<PathBuf>,
    /// The name that the zones' control planes know that key by
    #[arg(long, value_name = "NAME", requires = "signing_key")]
    pub(crate) key_name: Option<String>,
}

pub(crate) fn tag(text: &str) -> Result<(String, Vec<String>), String> {
    let (tag, values) = text.split_once('=').ok_or("must be TAG=VALUE")?;
    Ok((tag.to_owned(), values.split(',').map(str::to_owned).collect()))
}

/// Whose tokens are meant.
#[derive(Debug, Args)]
pub(crate) struct Family {
    /// The dataplane tokens of this mesh [default: user tokens]
    #[arg(long, value_name = "MESH")]
    pub(crate) dataplanes_of: Option<String>,
    /// The tokens of the ingresses of the zone that is asked
    #[arg(long, conflicts_with = "dataplanes_of")]
    pub(crate) ingresses: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma token revoke 0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11
  higuma token revoke --file leaked-token
  higuma token rotate-key              new tokens are signed with a new key, old ones stay good
  higuma token keys
  higuma token delete-key 1            and all tokens that it signed are worth nothing
  higuma token rotate-key --dataplanes-of shop      the same of the tokens of a mesh's proxies")]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    pub(crate) command: TokenCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make tokens worth nothing, for good
    #[command(
        after_help = "Examples:\n  higuma token revoke 0b7f6c1e-3d52-4c5e-9a51-0f3c6f0f7a11\n  \
        higuma token revoke --file leaked-token"
    )]
    Revoke {
        /// Ids, as `generate user-token` says them
        #[arg(required_unless_present = "file")]
        id: Vec<String>,
        /// A file that holds the token
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        family: Family,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the keys that tokens are signed with
    #[command(after_help = "Examples:\n  higuma token keys\n  higuma token keys -o json")]
    Keys {
        #[arg(short, long, value_enum, default_value_t = Format::Table)]
        output: Format,
        #[command(flatten)]
        family: Family,
        #[command(flatten)]
        connection: Connection,
    },
    /// Make a new key, which signs from now on
    #[command(after_help = "Example:\n  higuma token rotate-key")]
    RotateKey {
        #[command(flatten)]
        family: Family,
        #[command(flatten)]
        connection: Connection,
    },
    /// Delete an old key: the tokens that it signed are worth nothing any more
    #[command(after_help = "\
Example:
  higuma token delete-key 1

Refused for the key that signs, and for the one of the token that you ask with: first make a new key, and with it \
a new token.")]
    DeleteKey {
        /// The key's number
        key: String,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        family: Family,
        #[command(flatten)]
        connection: Connection,
    },
}
