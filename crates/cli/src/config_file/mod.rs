//! The `--config FILE` flag of the `run` commands: a YAML file keyed by long flag names.
//!
//! The file's values are inserted into the command line before the final parse, so clap performs
//! all validation. Explicit flags and environment variables override the file
//! (`docs/adr/0021-expand-configuration-files-into-flags.md`).

mod read;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use read::{Entry, FileArg};

const ID: &str = "config_file";
const FLAG: &str = "config";
const ENV_VAR: &str = "HIGUMA_CONFIG_FILE";

/// The commands that accept a configuration file, each with an example file.
const COMMANDS: [(&[&str], &str); 6] = [
    (
        &["global", "run"],
        "node-id: 1\ndata-dir: /var/lib/higuma\nbind: 10.0.0.1\nmembers:\n- 1=10.0.0.1:5684\n\
         - 2=10.0.0.2:5684\n- 3=10.0.0.3:5684\ntls-ca: /etc/higuma/ca.pem\n\
         tls-cert: /etc/higuma/node-1.pem\ntls-key: /etc/higuma/node-1.key\n",
    ),
    (
        &["remote", "run"],
        "zone: east\ndata-dir: /var/lib/higuma\nbind: 10.1.0.1\nglobal:\n- 10.0.0.1:5685\n\
         - 10.0.0.2:5685\n- 10.0.0.3:5685\ntls-ca: /etc/higuma/ca.pem\n\
         tls-cert: /etc/higuma/east.pem\ntls-key: /etc/higuma/east.key\n",
    ),
    (
        &["dp", "run"],
        "dataplane-file: /etc/higuma/web.yaml\ncp: east.internal:5678\n\
         tls-ca: /etc/higuma/ca.pem\ndrain-time: 30s\n",
    ),
    (
        &["ingress", "run"],
        "ingress-file: /etc/higuma/ingress.yaml\ncp: east.internal:5678\n\
         tls-ca: /etc/higuma/ca.pem\nconcurrency: 4\n",
    ),
    (
        &["egress", "run"],
        "egress-file: /etc/higuma/egress.yaml\ncp: east.internal:5678\n\
         tls-ca: /etc/higuma/ca.pem\nconcurrency: 4\n",
    ),
    (
        &["demo-app"],
        "bind: 127.0.0.1:8080\nservice: web\nversion: v1\nzone: east\ninstance: web-1\nupstream:\n\
         - backend=http://127.0.0.1:10001\n",
    ),
];

/// Adds `--config` and an example file to each command that accepts one.
pub(crate) fn with_flag(command: Command) -> Command {
    COMMANDS.iter().fold(command, |command, (path, example)| add_flag(command, path, example))
}

fn add_flag(command: Command, path: &[&str], example: &str) -> Command {
    match path {
        [name, rest @ ..] => command.mut_subcommand(*name, |inner| add_flag(inner, rest, example)),
        [] => {
            let help = command.get_after_long_help().or_else(|| command.get_after_help());
            let help = help.map(ToString::to_string).unwrap_or_default();
            let example: String = example.lines().map(|line| format!("    {line}\n")).collect();
            let flag = Arg::new(ID)
                .long(FLAG)
                .env(ENV_VAR)
                .value_name("FILE")
                .value_parser(clap::value_parser!(PathBuf))
                .help_heading(None)
                .help("YAML file of flag values; flags and env vars override it");
            command.arg(flag).after_long_help(format!(
                "{help}\n\nExample --config file (keys are long flag names; use a list for \
                 multiple values):\n{}",
                example.trim_end()
            ))
        }
    }
}

/// Parses a command line, merged with its configuration file.
///
/// # Errors
/// Fails if the file or the arguments are invalid. Errors in the file include their location.
pub(crate) fn matches(command: Command, args: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let lenient = command.clone().ignore_errors(true).try_get_matches_from(&args);
    let Some(invocation) =
        lenient.ok().and_then(|matches| Invocation::from_matches(&command, &matches))
    else {
        return command.try_get_matches_from(args);
    };
    let file_args = read::file(&invocation.file).and_then(|entries| invocation.flags(entries));
    let file_args =
        file_args.map_err(|error| command.clone().error(clap::error::ErrorKind::Io, error))?;
    let mut argv = args;
    let index = (1 + invocation.depth).min(argv.len());
    argv.splice(index..index, file_args.iter().flat_map(|file_args| file_args.args.clone()));
    command
        .try_get_matches_from(argv)
        .map_err(|error| with_location(error, &invocation.file, &file_args))
}

/// The invoked subcommand and its configuration file.
struct Invocation {
    file: PathBuf,
    /// Number of subcommand names before the flags.
    depth: usize,
    command: Command,
    /// Flags set on the command line or by an environment variable.
    overridden: Vec<String>,
}

impl Invocation {
    fn from_matches(command: &Command, matches: &ArgMatches) -> Option<Self> {
        let (mut command, mut matches, mut depth) = (command, matches, 0);
        while let Some((name, inner)) = matches.subcommand() {
            command = command.find_subcommand(name)?;
            (matches, depth) = (inner, depth + 1);
        }
        let file = matches.try_get_one::<PathBuf>(ID).ok().flatten()?.clone();
        let overridden = |id: &str| {
            let source = matches.value_source(id);
            matches!(source, Some(ValueSource::CommandLine | ValueSource::EnvVariable))
        };
        let flags = command.get_arguments().filter(|flag| overridden(flag.get_id().as_str()));
        let overridden = flags.filter_map(|flag| flag.get_long().map(str::to_owned)).collect();
        Some(Self { file, depth, command: command.clone(), overridden })
    }

    /// Returns the arguments that the file adds to the command line.
    fn flags(&self, entries: Vec<Entry>) -> Result<Vec<FileArg>, String> {
        let mut file_args = Vec::new();
        for entry in entries {
            let flag = self.command.get_arguments().find(|flag| {
                flag.get_long() == Some(&entry.key) && flag.get_id() != ID && entry.key != "help"
            });
            let Some(flag) = flag else { return Err(self.unknown_flag_error(&entry)) };
            let args = to_args(flag, &entry)?;
            if !self.overridden.contains(&entry.key) {
                file_args.push(FileArg { key: entry.key, line: entry.line, args });
            }
        }
        Ok(file_args)
    }

    fn unknown_flag_error(&self, entry: &Entry) -> String {
        let known = self.command.get_arguments().filter(|flag| flag.get_id() != ID);
        let mut known: Vec<_> =
            known.filter_map(Arg::get_long).filter(|long| *long != "help").collect();
        known.sort_unstable();
        let (location, key) = (&entry.location, &entry.key);
        format!("{location}: unknown flag {key:?}; valid flags: {}", known.join(", "))
    }
}

/// Converts a file entry to command-line arguments.
fn to_args(flag: &Arg, entry: &Entry) -> Result<Vec<OsString>, String> {
    let (location, key) = (&entry.location, &entry.key);
    match flag.get_action() {
        ArgAction::SetTrue => match entry.values.as_slice() {
            [value] if value == "true" => Ok(vec![format!("--{key}").into()]),
            [value] if value == "false" => Ok(Vec::new()),
            _ => Err(format!("{location}: {key} must be true or false")),
        },
        ArgAction::Append => {
            Ok(entry.values.iter().map(|value| format!("--{key}={value}").into()).collect())
        }
        _ => match entry.values.as_slice() {
            [value] => Ok(vec![format!("--{key}={value}").into()]),
            _ => Err(format!("{location}: {key} must be a single value, not a list")),
        },
    }
}

/// Appends the file location of each flag that the error mentions.
fn with_location(error: clap::Error, file: &std::path::Path, from_file: &[FileArg]) -> clap::Error {
    let mut mentioned = Vec::new();
    for (kind, value) in error.context() {
        match (kind, value) {
            (ContextKind::InvalidArg | ContextKind::PriorArg, ContextValue::String(name)) => {
                mentioned.push(name.clone());
            }
            (ContextKind::InvalidArg | ContextKind::PriorArg, ContextValue::Strings(names)) => {
                mentioned.extend(names.iter().cloned());
            }
            _ => {}
        }
    }
    let is_mentioned = |from_file: &&FileArg| {
        let flag = format!("--{}", from_file.key);
        mentioned.iter().any(|text| text.split([' ', '=']).next() == Some(&*flag))
    };
    let lines = from_file.iter().filter(is_mentioned).map(|from_file| {
        format!("--{} is set in {}, line {}", from_file.key, file.display(), from_file.line)
    });
    let lines: Vec<_> = lines.collect();
    if lines.is_empty() {
        return error;
    }
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text).trim_end();
    clap::Error::raw(error.kind(), format!("{text}\n\n{}\n", lines.join("\n")))
}

#[cfg(test)]
mod tests;
