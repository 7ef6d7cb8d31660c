//! `higuma generate`: certificates and keys, made on this machine, and tokens, made by a server.

mod cluster_tls;
mod dataplane_tls;
mod secrets_key;
pub(crate) mod signing_key;

use clap::{Args, Subcommand};

use crate::args::{DataplaneTokenArgs, UserTokenArgs, ZoneTokenArgs};
use crate::failure::Failure;
use crate::verbs;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  higuma generate cluster-tls --cluster-name prod --out pki --nodes 1=10.0.0.1
  higuma generate secrets-key --out secrets.keys
  higuma generate user-token --name ann --group team-shop --valid-for 24h > token
  higuma generate dataplane-token --mesh shop --name web-1 --valid-for 30d > web-1.token")]
pub(crate) struct GenerateArgs {
    #[command(subcommand)]
    command: GenerateCommand,
}

#[derive(Debug, Subcommand)]
enum GenerateCommand {
    /// Make a CA and certificates for a cluster's nodes and zones, or renew them
    ClusterTls(cluster_tls::ClusterTlsArgs),
    /// Make a key that secrets are encrypted with on disks and in backups
    SecretsKey(secrets_key::SecretsKeyArgs),
    /// Make a key that signs dataplane tokens without a control plane
    SigningKey(signing_key::SigningKeyArgs),
    /// Make a token by which a user is known to REST
    UserToken(UserTokenArgs),
    /// Make a token by which a proxy proves who it is
    DataplaneToken(DataplaneTokenArgs),
    /// Make a certificate by which a proxy proves who it is, in place of a token
    DataplaneTls(dataplane_tls::DataplaneTlsArgs),
    /// Make a token by which an ingress proves that it is of its zone
    ZoneToken(ZoneTokenArgs),
}

pub(crate) async fn generate(args: &GenerateArgs) -> Result<(), Failure> {
    match &args.command {
        GenerateCommand::ClusterTls(args) => cluster_tls::cluster_tls(args),
        GenerateCommand::DataplaneTls(args) => dataplane_tls::dataplane_tls(args),
        GenerateCommand::SecretsKey(args) => secrets_key::secrets_key(args),
        GenerateCommand::SigningKey(args) => signing_key::signing_key(args),
        GenerateCommand::UserToken(args) => verbs::generate_user_token(args).await,
        GenerateCommand::DataplaneToken(args) => verbs::generate_dataplane_token(args).await,
        GenerateCommand::ZoneToken(args) => verbs::generate_zone_token(args).await,
    }
}
