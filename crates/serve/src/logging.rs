//! Logging to standard error, as text on a terminal and as JSON lines otherwise.
//!
//! `HIGUMA_LOG` sets the filter (`info`, `higuma_store=debug,info`, …). Standard output is reserved
//! for command results.

use std::io::{IsTerminal as _, stderr};
use std::str::FromStr;
use std::sync::Arc;

use tracing_subscriber::EnvFilter;

use crate::log_sink::LogSink;

/// The environment variable that holds the filter.
pub const FILTER_ENV: &str = "HIGUMA_LOG";
const DEFAULT_FILTER: &str = "info";
/// Silences noisy dependencies. openraft logs every vote and heartbeat, and an unreachable member
/// ten times a second; the store logs the relevant events itself. hickory logs every query twice,
/// and kube every failed request.
const DEPENDENCY_FILTER: &str = "openraft=warn,openraft::core=error,openraft::replication=error,\
    openraft::engine::handler=error,hickory_server=warn,kube_client=off,kube_runtime=error";

/// The log output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// Text on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// One readable line per event.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for Format {
    type Err = LoggingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(LoggingError::Format(text.to_owned())),
        }
    }
}

/// A failure to initialize logging.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error("unknown log format `{0}`: expected auto, text or json")]
    Format(String),
    #[error(
        "{FILTER_ENV}=`{filter}` is not a valid filter: {reason}; \
         examples: `debug`, `higuma_store=debug,info`"
    )]
    Filter { filter: String, reason: String },
    #[error("logging is already initialized")]
    AlreadyInitialized,
    #[error("failed to start the logging thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Installs the global subscriber. Call it once at the start of `main`. `default_filter` applies
/// if [`FILTER_ENV`] is unset.
///
/// # Errors
/// Fails if the filter is invalid, logging is already initialized or its thread cannot start.
pub fn init(format: Format, default_filter: &str) -> Result<(), LoggingError> {
    let text = std::env::var(FILTER_ENV).unwrap_or_else(|_| default_filter.to_owned());
    let sink = Arc::new(LogSink::spawn(stderr())?);
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter(&text)?).with_writer(sink);
    let json = match format {
        Format::Auto => !stderr().is_terminal(),
        Format::Text => false,
        Format::Json => true,
    };
    let result = if json {
        subscriber.json().flatten_event(true).try_init()
    } else {
        subscriber.with_ansi(stderr().is_terminal()).try_init()
    };
    result.map_err(|_| LoggingError::AlreadyInitialized)
}

fn filter(text: &str) -> Result<EnvFilter, LoggingError> {
    let text = if text.trim().is_empty() { DEFAULT_FILTER } else { text };
    // The user's directives come last, so `openraft=debug` overrides the default.
    EnvFilter::try_new(format!("{DEPENDENCY_FILTER},{text}")).map_err(|error| {
        LoggingError::Filter { filter: text.to_owned(), reason: error.to_string() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_and_formats_are_validated() {
        let default = filter("").expect("empty").to_string();
        assert!(
            default.contains("openraft::replication=error,") && default.ends_with("info"),
            "{default}"
        );
        let custom = filter("openraft=debug,info").expect("given").to_string();
        assert!(custom.contains("openraft=debug") && !custom.contains("openraft=warn"), "{custom}");
        assert!(custom.contains("hickory_server=warn"), "{custom}");
        let error = filter("higuma_store=loud").expect_err("no such level").to_string();
        assert!(
            error.starts_with("HIGUMA_LOG=`higuma_store=loud` is not a valid filter"),
            "{error}"
        );
        assert_eq!("json".parse::<Format>().expect("json"), Format::Json);
        assert_eq!(
            "xml".parse::<Format>().expect_err("xml").to_string(),
            "unknown log format `xml`: expected auto, text or json"
        );
    }
}
