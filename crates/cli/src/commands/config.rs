//! `higuma config`: manages contexts.

use std::path::{Path, PathBuf};

use crate::args::{ConfigArgs, ConfigCommand};
use crate::client::address;
use crate::client::context::{Config, Context, config_path};
use crate::client::trust::{Token, certificates};
use crate::failure::Failure;
use crate::output::{note, print, table};

pub(crate) fn config(args: &ConfigArgs) -> Result<(), Failure> {
    let path = match &args.config {
        Some(path) => path.clone(),
        None => config_path(|name| std::env::var(name).ok()).map_err(Failure::usage)?,
    };
    let mut config = Config::load(&path).map_err(Failure::error)?;
    let message = match &args.command {
        ConfigCommand::View => {
            note(format!("# {}", path.display()));
            for context in &mut config.contexts {
                context.token = context.token.as_ref().map(|_| Token::redacted());
            }
            let text = serde_saphyr::to_string(&config);
            return print(text.map_err(|error| Failure::error(error.to_string()))?);
        }
        ConfigCommand::GetContexts => return print(contexts(&config)),
        ConfigCommand::CurrentContext => {
            let unset =
                || Failure::error("no context is current; run `higuma config use-context NAME`");
            return print(config.current_context.ok_or_else(unset)?);
        }
        ConfigCommand::SetContext { name, server, ca_file, token_file, mesh } => {
            let ca_file = ca_file.as_deref().map(resolve_ca_file).transpose()?;
            let token = token_file.as_deref().map(Token::read).transpose();
            let token = token.map_err(Failure::usage)?;
            let servers = address::parse_all(server).map_err(Failure::usage)?;
            let servers = servers.iter().map(address::display).collect();
            if config.contexts.is_empty() {
                config.current_context = Some(name.clone());
            }
            config.set(Context { name: name.clone(), servers, ca_file, token, mesh: mesh.clone() });
            if config.current_context.as_ref() != Some(name) {
                note(format!("to use it, run `higuma config use-context {name}`"));
            }
            format!("context {name} saved")
        }
        ConfigCommand::UseContext { name } => {
            config.context(name).map_err(Failure::error)?;
            config.current_context = Some(name.clone());
            format!("switched to context {name}")
        }
        ConfigCommand::DeleteContext { name } => {
            config.context(name).map_err(Failure::error)?;
            config.contexts.retain(|context| context.name != *name);
            config.current_context.take_if(|current| *current == *name);
            format!("context {name} deleted")
        }
    };
    config.save(&path).map_err(Failure::error)?;
    print(message)
}

fn contexts(config: &Config) -> String {
    let rows = config.contexts.iter().map(|Context { name, servers, mesh, .. }| {
        let current = if config.current_context.as_ref() == Some(name) { "*" } else { "" };
        vec![current.to_owned(), name.clone(), servers.join(","), mesh.clone().unwrap_or_default()]
    });
    table(&["CURRENT", "NAME", "SERVERS", "MESH"], &rows.collect::<Vec<_>>())
}

/// Validates a CA file, so that mistakes surface immediately, and returns its absolute path.
fn resolve_ca_file(file: &Path) -> Result<PathBuf, Failure> {
    certificates(file).map_err(Failure::usage)?;
    std::path::absolute(file)
        .map_err(|error| Failure::usage(format!("{}: {error}", file.display())))
}
