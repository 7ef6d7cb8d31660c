//! Client commands, implemented on top of the REST API.

mod adopt;
mod apply;
mod backup;
mod batch;
mod changes;
mod check;
mod cluster;
mod completion;
mod config;
mod delete;
mod describe;
mod diagnose;
mod drain;
mod explain;
mod force_new;
mod get;
mod gui;
mod history;
mod import;
mod inspect;
mod members;
mod migrate;
mod plan;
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

use higuma_model::Kind;

use crate::args::Connection;
use crate::client::context::{Config, Overrides, config_path};
use crate::client::trust::{Token, Trust};
use crate::client::{Client, kubernetes};
use crate::failure::Failure;
use crate::manifest::{self, LoadOptions, Manifest, Manifests};
use crate::output::note;

pub(crate) use adopt::adopt;
pub(crate) use apply::{apply, edit};
pub(crate) use backup::backup;
pub(crate) use check::check;
pub(crate) use cluster::cluster;
pub(crate) use completion::{completion, man};
pub(crate) use config::config;
pub(crate) use delete::delete;
pub(crate) use describe::describe;
pub(crate) use diagnose::diagnose;
pub(crate) use drain::{drain as drain_zone, undrain as undrain_zone};
pub(crate) use explain::explain;
pub(crate) use force_new::force_new;
pub(crate) use get::get;
pub(crate) use gui::gui;
pub(crate) use history::{diff, history};
pub(crate) use import::import;
pub(crate) use inspect::inspect;
pub(crate) use migrate::migrate;
pub(crate) use plan::plan;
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

/// A cluster client and its settings.
struct Session {
    client: Client,
    /// The default mesh.
    mesh: String,
    /// The user token, if one is configured.
    token: Option<Token>,
}

impl Session {
    async fn open(connection: &Connection) -> Result<Self, Failure> {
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
        let mut target = config.target(&overrides).map_err(Failure::usage)?;
        // Boxed, because it would enlarge the future of every command.
        let tunnel = Box::pin(kubernetes::connect(&mut target, connection.api_timeout)).await?;

        let client = Client::new(target.servers, connection.api_timeout, &target.trust);
        let mut client = client.map_err(Failure::usage)?;
        client.tunnel = tunnel;
        client.is_verbose = connection.verbose;
        if target.trust.token.is_none() {
            client.use_local_admin();
        }
        Ok(Self { client, mesh: target.mesh, token: target.trust.token })
    }

    /// Returns the mesh of a `--mesh` flag, or else the default one.
    fn mesh<'a>(&'a self, flag: Option<&'a String>) -> &'a str {
        flag.unwrap_or(&self.mesh)
    }

    /// Loads and validates manifests, meshes first. If `strict`, unknown fields are errors.
    async fn load(
        &self,
        files: &[String],
        mesh_flag: Option<&str>,
        strict: bool,
    ) -> Result<Vec<Manifest>, Failure> {
        let options = LoadOptions { mesh_flag, default_mesh: &self.mesh, strict };
        let failure = |errors: Vec<String>| {
            Failure::error(format!("{}\n\nNothing was sent.", errors.join("\n\n")))
        };
        let inputs = manifest::inputs(files).await.map_err(failure)?;
        let Manifests { mut documents, skipped } =
            manifest::load(inputs, options).map_err(failure)?;
        skipped.iter().for_each(note);
        // The stable sort keeps everything else in file order.
        documents.sort_by_key(|document| document.key.kind() != Kind::Mesh);
        for (key, warning) in documents.iter().flat_map(|d| d.warnings.iter().map(|w| (&d.key, w)))
        {
            note(format!("warning: {}: {warning}", describe_key(key)));
        }
        Ok(documents)
    }
}

/// Returns the token specified by flags or the environment.
fn token(connection: &Connection) -> Result<Option<Token>, Failure> {
    if let Some(file) = &connection.token_file {
        return Token::read(file).map(Some).map_err(Failure::usage);
    }
    let text = std::env::var("HIGUMA_TOKEN").ok();
    // A script whose token is missing must not run as the local administrator.
    if text.as_ref().is_some_and(|text| text.trim().is_empty()) {
        return Err(Failure::usage("HIGUMA_TOKEN is empty; set it to a token, or unset it"));
    }
    let token = text.map(Token::try_from).transpose();
    token.map_err(|error| Failure::usage(format!("HIGUMA_TOKEN: {error}")))
}

/// Returns a suffix such as ` (version 12)`, or an empty string if the version is unknown.
fn at_version(version: Option<u64>) -> String {
    version.map_or_else(String::new, |version| format!(" (version {version})"))
}

/// Returns the key of a JSON object with a `type`, a `name` and possibly a `mesh`.
fn key_of(object: &serde_json::Value) -> Option<higuma_model::Key> {
    let kind = object["type"].as_str()?.parse().ok()?;
    let mesh = object["mesh"].as_str().unwrap_or_default();
    Some(higuma_model::Key::new(kind, mesh, object["name"].as_str()?))
}

/// Formats a key as `Mesh default` or `TrafficPermission allow-all in mesh default`.
fn describe_key(key: &higuma_model::Key) -> String {
    match key.mesh() {
        "" => format!("{} {}", key.kind(), key.name()),
        mesh => format!("{} {} in mesh {mesh}", key.kind(), key.name()),
    }
}
