//! Server selection from flags, environment variables and contexts in the configuration file.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::address;
use super::trust::{self, Token, Trust};

/// The default server: a control plane on this host.
pub(crate) const DEFAULT_SERVER: &str = "127.0.0.1:5681";
/// The default mesh, as in Kuma.
pub(crate) const DEFAULT_MESH: &str = "default";
/// Maximum size of the configuration file. Each context takes a few lines.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The configuration file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Config {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) current_context: Option<String>,
    #[serde(default)]
    pub(crate) contexts: Vec<Context>,
}

/// A named set of servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Context {
    pub(crate) name: String,
    pub(crate) servers: Vec<String>,
    /// CA certificate (PEM) that verifies the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca_file: Option<PathBuf>,
    /// User token sent to the servers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token: Option<Token>,
    /// Default mesh for commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) mesh: Option<String>,
}

/// Settings from flags and environment variables. Flags take precedence.
#[derive(Debug, Clone, Default)]
pub(crate) struct Overrides {
    pub(crate) server_flag: Vec<String>,
    pub(crate) context_flag: Option<String>,
    /// `HIGUMA_SERVER`
    pub(crate) server_env: Option<String>,
    /// `HIGUMA_CONTEXT`
    pub(crate) context_env: Option<String>,
    /// Set by `--ca-file` or `HIGUMA_CA_FILE`, and by `--token-file`, `HIGUMA_TOKEN_FILE` or
    /// `HIGUMA_TOKEN`.
    pub(crate) trust: Trust,
}

/// The resolved servers, mesh and credentials of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) servers: Vec<Url>,
    pub(crate) mesh: String,
    pub(crate) trust: Trust,
}

impl Overrides {
    /// Returns whether the configuration file is needed. If it is not, an invalid file is ignored.
    pub(crate) fn needs_file(&self) -> bool {
        let is_set = |text: &Option<String>| text.as_ref().is_some_and(|t| !t.trim().is_empty());
        self.server_flag.is_empty() && (self.context_flag.is_some() || !is_set(&self.server_env))
    }
}

impl Config {
    /// Loads the file. A missing file is treated as an empty configuration.
    pub(crate) fn load(path: &Path) -> Result<Self, String> {
        let display = path.display();
        let text = match higuma_files::read_text(path, MAX_FILE_BYTES) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(format!("failed to read {display}: {error}")),
        };
        if text.trim().is_empty() {
            return Ok(Self::default());
        }
        let config: Self = serde_saphyr::from_str(&text)
            .map_err(|error| format!("invalid configuration file {display}: {error}"))?;
        if config.contexts.iter().any(|context| context.token.is_some()) {
            trust::check_permissions(path, "tokens")?;
        }
        Ok(config)
    }

    /// Replaces the file atomically. Only the owner can read it, because it may contain tokens.
    pub(crate) fn save(&self, path: &Path) -> Result<(), String> {
        let write_error =
            |error: std::io::Error| format!("failed to write {}: {error}", path.display());
        let dir = path.parent().unwrap_or_else(|| Path::new("."));
        std::fs::create_dir_all(dir).map_err(write_error)?;
        let text = serde_saphyr::to_string(self).map_err(|error| error.to_string())?;
        let temp_path = path.with_extension(format!("yaml.{}", std::process::id()));
        let result = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temp_path)
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .and_then(|()| std::fs::rename(&temp_path, path));
        result.map_err(|error| {
            let _ = std::fs::remove_file(&temp_path);
            write_error(error)
        })
    }

    pub(crate) fn context(&self, name: &str) -> Result<&Context, String> {
        let found = self.contexts.iter().find(|context| context.name == name);
        found.ok_or_else(|| {
            let known: Vec<_> = self.contexts.iter().map(|c| c.name.as_str()).collect();
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            format!(
                "context {name:?} not found (available: {known}); create it with `higuma \
                 config set-context {name} --server ADDR,ADDR`"
            )
        })
    }

    /// Adds a context, replacing any context with the same name.
    pub(crate) fn set(&mut self, context: Context) {
        match self.contexts.iter_mut().find(|existing| existing.name == context.name) {
            Some(existing) => *existing = context,
            None => self.contexts.push(context),
        }
    }

    /// Resolves the target, in order of precedence: `--server`, `--context`, `HIGUMA_SERVER`,
    /// `HIGUMA_CONTEXT`, the current context, the local host.
    pub(crate) fn target(&self, overrides: &Overrides) -> Result<Target, String> {
        let target = self.servers(overrides)?;
        let (explicit, from_context) = (overrides.trust.clone(), target.trust);
        let ca_file = explicit.ca_file.or(from_context.ca_file);
        let token = explicit.token.or(from_context.token);
        Ok(Target { trust: Trust { ca_file, token }, ..target })
    }

    fn servers(&self, overrides: &Overrides) -> Result<Target, String> {
        let from_addresses = |servers: &[String]| {
            let servers = address::parse_all(servers)?;
            Ok(Target { servers, mesh: DEFAULT_MESH.to_owned(), trust: Trust::default() })
        };
        let from_context = |name: &str| {
            let context = self.context(name)?;
            let servers = address::parse_all(&context.servers)
                .map_err(|error| format!("context {name}: {error}"))?;
            let mesh = context.mesh.as_deref().unwrap_or(DEFAULT_MESH).to_owned();
            let (ca_file, token) = (context.ca_file.clone(), context.token.clone());
            Ok(Target { servers, mesh, trust: Trust { ca_file, token } })
        };
        let non_empty =
            |variable: &Option<String>| variable.clone().filter(|v| !v.trim().is_empty());
        if !overrides.server_flag.is_empty() {
            from_addresses(&overrides.server_flag)
        } else if let Some(name) = &overrides.context_flag {
            from_context(name)
        } else if let Some(servers) = non_empty(&overrides.server_env) {
            from_addresses(&[servers]).map_err(|error| format!("HIGUMA_SERVER: {error}"))
        } else if let Some(name) = non_empty(&overrides.context_env) {
            from_context(&name).map_err(|error| format!("HIGUMA_CONTEXT: {error}"))
        } else if let Some(name) = &self.current_context {
            from_context(name)
        } else {
            from_addresses(&[DEFAULT_SERVER.to_owned()])
        }
    }
}

/// Returns `HIGUMA_CONFIG`, or `higuma/config.yaml` in the user's configuration directory.
pub(crate) fn config_path(variable: impl Fn(&str) -> Option<String>) -> Result<PathBuf, String> {
    let env_path = |name: &str| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    if let Some(path) = env_path("HIGUMA_CONFIG") {
        return Ok(path);
    }
    let dir =
        env_path("XDG_CONFIG_HOME").or_else(|| env_path("HOME").map(|home| home.join(".config")));
    let dir = dir.ok_or("neither HIGUMA_CONFIG nor HOME is set; specify --config FILE")?;
    Ok(dir.join("higuma").join("config.yaml"))
}

#[cfg(test)]
mod tests;
