//! `higuma generate`: creates certificates and keys locally, and requests tokens from a server.

mod cluster_tls;
mod dataplane_tls;
mod secrets_key;
pub(crate) mod signing_key;
mod zone_credentials;

use clap::{Args, Subcommand};

use crate::args::{DataplaneTokenArgs, UserTokenArgs, ZoneTokenArgs};
use crate::commands;
use crate::failure::Failure;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate cluster-tls --cluster-name prod --out pki --nodes 1=10.0.0.1
  higuma generate secrets-key --out secrets.keys
  higuma generate user-token --name ann --group team-shop --valid-for 24h > token
  higuma generate dataplane-token --tag kuma.io/service=web --valid-for 30d > web.token")]
pub(crate) struct GenerateArgs {
    #[command(subcommand)]
    command: GenerateCommand,
}

#[derive(Debug, Subcommand)]
enum GenerateCommand {
    /// Create or renew the CA, node and zone certificates
    ClusterTls(cluster_tls::ClusterTlsArgs),
    /// Create the Helm values or the certificate with which a zone joins
    ZoneCredentials(zone_credentials::ZoneCredentialsArgs),
    /// Create a key that encrypts secrets at rest
    SecretsKey(secrets_key::SecretsKeyArgs),
    /// Create a key for signing dataplane tokens offline
    SigningKey(signing_key::SigningKeyArgs),
    /// Create an API token for a user
    UserToken(UserTokenArgs),
    /// Create an authentication token for a proxy
    DataplaneToken(DataplaneTokenArgs),
    /// Create a client certificate for a proxy
    ///
    /// The proxy can authenticate with this certificate instead of a token.
    DataplaneTls(dataplane_tls::DataplaneTlsArgs),
    /// Create an authentication token for a zone ingress
    ZoneToken(ZoneTokenArgs),
}

pub(crate) async fn generate(args: &GenerateArgs) -> Result<(), Failure> {
    match &args.command {
        GenerateCommand::ClusterTls(args) => cluster_tls::cluster_tls(args),
        GenerateCommand::ZoneCredentials(args) => zone_credentials::zone_credentials(args),
        GenerateCommand::DataplaneTls(args) => dataplane_tls::dataplane_tls(args),
        GenerateCommand::SecretsKey(args) => secrets_key::secrets_key(args),
        GenerateCommand::SigningKey(args) => signing_key::signing_key(args),
        GenerateCommand::UserToken(args) => commands::generate_user_token(args).await,
        GenerateCommand::DataplaneToken(args) => commands::generate_dataplane_token(args).await,
        GenerateCommand::ZoneToken(args) => commands::generate_zone_token(args).await,
    }
}
