//! Substitution of `{{ name }}` placeholders, so that many hosts can share one proxy file.

use std::path::{Path, PathBuf};

use handlebars::{Handlebars, RenderErrorReason, no_escape};
use serde_json::{Map, Value};

/// Size limit of the variable file, which holds only short values.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// Placeholder values by name. Dotted names, such as `{{ host.ip }}`, are nested.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Variables(Map<String, Value>);

/// A failure to load the variables.
#[derive(Debug, thiserror::Error)]
pub enum VariableError {
    #[error("--dataplane-var-file: failed to read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{}, line {line}: expected NAME=VALUE", path.display())]
    Line { path: PathBuf, line: usize },
    #[error("--dataplane-var {0}: environment variable not set; set it or use {0}=VALUE")]
    EnvNotSet(String),
    #[error("invalid variable name {0:?}: empty or conflicts with another variable")]
    Name(String),
}

impl Variables {
    /// Reads `NAME=VALUE` lines from `file`, then applies `flags`, which take precedence. A flag
    /// with only `NAME` reads that environment variable.
    ///
    /// # Errors
    /// Fails if the file is unreadable or an entry is invalid.
    pub fn read(file: Option<&Path>, flags: &[String]) -> Result<Self, VariableError> {
        let mut variables = Self::default();
        if let Some(path) = file {
            let read_error = |source| VariableError::File { path: path.to_owned(), source };
            let text = higuma_files::read_text(path, MAX_FILE_BYTES).map_err(read_error)?;
            for (index, line) in text.lines().map(str::trim).enumerate() {
                if line.is_empty() || line.starts_with('#') {
                    continue;
                }
                let invalid = || VariableError::Line { path: path.to_owned(), line: index + 1 };
                let (name, value) = line.split_once('=').ok_or_else(invalid)?;
                variables.set(name.trim(), value.trim())?;
            }
        }
        for flag in flags {
            match flag.split_once('=') {
                Some((name, value)) => variables.set(name, value)?,
                None => {
                    let value = std::env::var(flag);
                    let value = value.map_err(|_| VariableError::EnvNotSet(flag.clone()))?;
                    variables.set(flag, &value)?;
                }
            }
        }
        Ok(variables)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), VariableError> {
        let invalid = || VariableError::Name(name.to_owned());
        let mut parts: Vec<&str> = name.split('.').collect();
        let last = parts.pop().filter(|last| !last.is_empty()).ok_or_else(invalid)?;
        let mut values = &mut self.0;
        for part in parts {
            let inner = values.entry(part).or_insert_with(|| Value::Object(Map::new()));
            values = inner.as_object_mut().ok_or_else(invalid)?;
        }
        match values.insert(last.to_owned(), value.into()) {
            Some(Value::Object(_)) => Err(invalid()),
            _ => Ok(()),
        }
    }

    /// Substitutes the placeholders in `text`. An error holds the 1-based line and the reason.
    pub(crate) fn render(&self, text: &str) -> Result<String, (usize, String)> {
        // Placeholders in comments need no value.
        let strip_comment =
            |line: &str| if line.trim_start().starts_with('#') { "" } else { line }.to_owned();
        let text: Vec<String> = text.lines().map(strip_comment).collect();
        if !text.iter().any(|line| line.contains("{{")) {
            return Ok(text.join("\n"));
        }
        let mut template = Handlebars::new();
        template.set_strict_mode(true);
        template.register_escape_fn(no_escape);
        template.render_template(&text.join("\n"), &self.0).map_err(|error| {
            let reason = match error.reason() {
                RenderErrorReason::MissingVariable(Some(name)) => {
                    format!("`{{{{ {name} }}}}` has no value: set --dataplane-var {name}=VALUE")
                }
                RenderErrorReason::TemplateError(error) => {
                    let line = error.pos().map_or(1, |(line, _)| line);
                    return (line, format!("invalid template: {}", error.reason()));
                }
                other => other.to_string(),
            };
            (error.line_no.unwrap_or(1), reason)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn substitutes_variables() {
        let dir = tempfile::tempdir().expect("tempdir");
        let file = dir.path().join("host.env");
        std::fs::write(&file, "# comment\nname = web-1\nhost.ip=10.0.0.3\n").expect("write");
        let read = |flags: &[&str]| {
            let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
            Variables::read(Some(&file), &flags).map_err(|error| error.to_string())
        };
        let render = |flags: &[&str], text: &str| read(flags).expect("variables").render(text);
        let text = "# {{ unknown }}\nname: {{ name }}-{{host.ip}} {a: {b: 1}}";
        assert_eq!(render(&[], text).expect("render"), "\nname: web-1-10.0.0.3 {a: {b: 1}}");
        assert_eq!(render(&["name=a&b"], "{{name}}").expect("render"), "a&b");
        assert_eq!(
            render(&["PATH"], "{{PATH}}").expect("render"),
            std::env::var("PATH").expect("PATH")
        );
        let missing = "`{{ port }}` has no value: set --dataplane-var port=VALUE";
        assert_eq!(render(&[], "a: 1\nport: {{ port }}"), Err((2, missing.to_owned())));
        assert!(render(&[], "a\n{{ name").expect_err("open").1.starts_with("invalid template"));
        for (flag, expected) in [
            ("NO_SUCH_VARIABLE", "environment variable not set"),
            ("=a", "invalid variable name"),
            ("host=a", "invalid variable name"),
            ("name.a=b", "invalid variable name"),
        ] {
            assert!(read(&[flag]).expect_err("invalid").contains(expected), "{flag}");
        }
        std::fs::write(&file, "name\n").expect("write");
        assert!(read(&[]).expect_err("invalid").ends_with("line 1: expected NAME=VALUE"));
    }
}
