//! One file for the proxies of many hosts: `{{ name }}` in it stands for a value that each host gives.

use std::path::{Path, PathBuf};

use handlebars::{Handlebars, RenderErrorReason, no_escape};
use serde_json::{Map, Value};

/// Values of one host; each is a word or an address.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// The values of `{{ name }}` by name. A name with dots, `{{ host.ip }}`, is one within another.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Variables(Map<String, Value>);

/// Why a value is not known.
#[derive(Debug, thiserror::Error)]
pub enum BadVariable {
    #[error("--dataplane-var-file: cannot read {}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("{}, line {line}: is not NAME=VALUE", path.display())]
    Line { path: PathBuf, line: usize },
    #[error("--dataplane-var {0}: there is no environment variable of this name; give {0}=VALUE")]
    NoEnvironment(String),
    #[error("the name of a variable is empty or clashes with another one: {0:?}")]
    Name(String),
}

impl Variables {
    /// Of a file with `NAME=VALUE` on each line, and of flags that count more: `NAME=VALUE`, or `NAME` alone for the
    /// environment's.
    ///
    /// # Errors
    /// Names what can't be used.
    pub fn read(file: Option<&Path>, flags: &[String]) -> Result<Self, BadVariable> {
        let mut all = Self::default();
        if let Some(path) = file {
            let unreadable = |source| BadVariable::File { path: path.to_owned(), source };
            let text = higuma_files::read_text(path, MAX_FILE_BYTES).map_err(unreadable)?;
            for (index, line) in text.lines().map(str::trim).enumerate() {
                if line.is_empty() || line.starts_with('#') {
                    continue;
                }
                let wrong = || BadVariable::Line { path: path.to_owned(), line: index + 1 };
                let (name, value) = line.split_once('=').ok_or_else(wrong)?;
                all.set(name.trim(), value.trim())?;
            }
        }
        for flag in flags {
            match flag.split_once('=') {
                Some((name, value)) => all.set(name, value)?,
                None => {
                    let value = std::env::var(flag);
                    let value = value.map_err(|_| BadVariable::NoEnvironment(flag.clone()))?;
                    all.set(flag, &value)?;
                }
            }
        }
        Ok(all)
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), BadVariable> {
        let wrong = || BadVariable::Name(name.to_owned());
        let mut parts: Vec<&str> = name.split('.').collect();
        let last = parts.pop().filter(|last| !last.is_empty()).ok_or_else(wrong)?;
        let mut values = &mut self.0;
        for part in parts {
            let inner = values.entry(part).or_insert_with(|| Value::Object(Map::new()));
            values = inner.as_object_mut().ok_or_else(wrong)?;
        }
        match values.insert(last.to_owned(), value.into()) {
            Some(Value::Object(_)) => Err(wrong()),
            _ => Ok(()),
        }
    }

    /// The text with their values. An error has the line, from 1, and the reason.
    pub(crate) fn fill(&self, text: &str) -> Result<String, (usize, String)> {
        // What a comment says of variables needs no value.
        let code =
            |line: &str| if line.trim_start().starts_with('#') { "" } else { line }.to_owned();
        let text: Vec<String> = text.lines().map(code).collect();
        if !text.iter().any(|line| line.contains("{{")) {
            return Ok(text.join("\n"));
        }
        let mut template = Handlebars::new();
        template.set_strict_mode(true);
        template.register_escape_fn(no_escape);
        template.render_template(&text.join("\n"), &self.0).map_err(|error| {
            let reason = match error.reason() {
                RenderErrorReason::MissingVariable(Some(name)) => {
                    format!("`{{{{ {name} }}}}` has no value: give --dataplane-var {name}=VALUE")
                }
                RenderErrorReason::TemplateError(error) => {
                    let line = error.pos().map_or(1, |(line, _)| line);
                    return (line, format!("is no template: {}", error.reason()));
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
    fn each_host_gives_its_values() {
        let folder = tempfile::tempdir().expect("tempdir");
        let file = folder.path().join("host.env");
        std::fs::write(&file, "# of this host\nname = web-1\nhost.ip=10.0.0.3\n").expect("write");
        let read = |flags: &[&str]| {
            let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
            Variables::read(Some(&file), &flags).map_err(|error| error.to_string())
        };
        let fill = |flags: &[&str], text: &str| read(flags).expect("variables").fill(text);
        let text = "# {{ unknown }}\nname: {{ name }}-{{host.ip}} {a: {b: 1}}";
        assert_eq!(fill(&[], text).expect("filled"), "\nname: web-1-10.0.0.3 {a: {b: 1}}");
        assert_eq!(fill(&["name=a&b"], "{{name}}").expect("filled"), "a&b");
        assert_eq!(
            fill(&["PATH"], "{{PATH}}").expect("filled"),
            std::env::var("PATH").expect("PATH")
        );
        let missing = "`{{ port }}` has no value: give --dataplane-var port=VALUE";
        assert_eq!(fill(&[], "a: 1\nport: {{ port }}"), Err((2, missing.to_owned())));
        assert!(fill(&[], "a\n{{ name").expect_err("open").1.starts_with("is no template"));
        for (flag, says) in [
            ("NO_SUCH_VARIABLE", "there is no environment variable"),
            ("=a", "the name of a variable"),
            ("host=a", "the name of a variable"),
            ("name.a=b", "the name of a variable"),
        ] {
            assert!(read(&[flag]).expect_err("wrong").contains(says), "{flag}");
        }
        std::fs::write(&file, "name\n").expect("write");
        assert!(read(&[]).expect_err("wrong").ends_with("line 1: is not NAME=VALUE"));
    }
}
