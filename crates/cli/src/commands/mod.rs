//! Client commands, implemented on top of the REST API.

mod adopt;
mod apply;
mod backup;
mod batch;
mod changes;
mod cluster;
mod completion;
mod config;
mod delete;
mod drain;
mod explain;
mod force_new;
mod get;
mod history;
mod import;
mod inspect;
mod members;
mod restore;
mod rollback;
mod secrets;
mod token;
mod validate;
mod version;
mod wait;
mod warnings;
mod watch;
mod zone;

use crate::args::Connection;
use crate::client::Client;
use crate::client::context::{Config, Overrides, config_path};
use crate::client::trust::{Token, Trust};
use crate::failure::Failure;

pub(crate) use adopt::adopt;
pub(crate) use apply::apply;
pub(crate) use backup::backup;
pub(crate) use cluster::cluster;
pub(crate) use completion::completion;
pub(crate) use config::config;
pub(crate) use delete::delete;
pub(crate) use drain::{drain as drain_zone, undrain as undrain_zone};
pub(crate) use explain::explain;
pub(crate) use force_new::force_new;
pub(crate) use get::get;
pub(crate) use history::{diff, history};
pub(crate) use import::import;
pub(crate) use inspect::inspect;
pub(crate) use restore::restore;
pub(crate) use rollback::rollback;
pub(crate) use token::{
    generate_dataplane_token, generate_user_token, generate_zone_token, token as user_tokens,
    validity,
};
pub(crate) use validate::validate;
pub(crate) use version::version;
pub(crate) use wait::wait;
pub(crate) use watch::watch;
pub(crate) use zone::{replace as replace_zone, revoke as revoke_zone, rotate_cas};

/// A cluster client and the default mesh.
struct Session {
    client: Client,
    mesh: String,
}

impl Session {
    fn open(connection: &Connection) -> Result<Self, Failure> {
        let env = |name: &str| std::env::var(name).ok();
        let overrides = Overrides {
            server_flag: connection.server.clone(),
            context_flag: connection.context.clone(),
            server_env: env("HIGUMA_SERVER"),
            context_env: env("HIGUMA_CONTEXT"),
            trust: Trust { ca_file: connection.ca_file.clone(), token: token(connection)? },
        };
        let config = if overrides.needs_file() {
            let path = match &connection.config {
                Some(path) => path.clone(),
                None => config_path(env).map_err(Failure::usage)?,
            };
            Config::load(&path).map_err(Failure::usage)?
        } else {
            Config::default()
        };
        let target = config.target(&overrides).map_err(Failure::usage)?;
        let client = Client::new(target.servers, connection.api_timeout, &target.trust);
        let client = client.map_err(Failure::usage)?;
        Ok(Self { client, mesh: target.mesh })
    }
}

/// Returns the token specified by flags or the environment.
fn token(connection: &Connection) -> Result<Option<Token>, Failure> {
    if let Some(file) = &connection.token_file {
        return Token::read(file).map(Some).map_err(Failure::usage);
    }
    let text = std::env::var("HIGUMA_TOKEN").ok().filter(|text| !text.trim().is_empty());
    let token = text.map(Token::try_from).transpose();
    token.map_err(|error| Failure::usage(format!("HIGUMA_TOKEN: {error}")))
}

/// Returns a suffix such as ` (version 12)`, or an empty string if the version is unknown.
fn at_version(version: Option<u64>) -> String {
    version.map_or_else(String::new, |version| format!(" (version {version})"))
}

/// Formats a key as `Mesh default` or `TrafficPermission allow-all in mesh default`.
fn describe_key(key: &higuma_model::Key) -> String {
    match key.mesh() {
        "" => format!("{} {}", key.kind(), key.name()),
        mesh => format!("{} {} in mesh {mesh}", key.kind(), key.name()),
    }
}
