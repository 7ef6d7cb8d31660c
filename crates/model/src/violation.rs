//! Validation errors with field paths.

use std::fmt;

use crate::printable::is_unprintable;

/// Maximum number of violations reported per document. A generated file can have thousands.
pub const MAX_VIOLATIONS: usize = 100;

/// A validation error in a document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The path in Kuma's format, such as `mtls.backends[0].type` or `labels["team"]`. Empty for
    /// the document itself.
    pub field: String,
    pub reason: String,
}

impl Violation {
    pub fn new(field: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { field: field.into(), reason: reason.into() }
    }

    /// Returns whether this violation's field equals or is nested in that of `other`.
    fn is_within(&self, other: &Self) -> bool {
        let rest = self.field.strip_prefix(&other.field);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.field.as_str() {
            "" => f.write_str(&self.reason),
            field => write!(f, "{field}: {}", self.reason),
        }
    }
}

/// A collector for up to [`MAX_VIOLATIONS`] violations.
#[derive(Debug, Default)]
pub(crate) struct Violations {
    items: Vec<Violation>,
    omitted: usize,
}

impl Violations {
    pub(crate) fn add(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        if self.items.len() < MAX_VIOLATIONS {
            self.items.push(Violation::new(field, reason));
        } else {
            self.omitted += 1;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub(crate) fn add_all(&mut self, other: Self) {
        for violation in other.items {
            self.add(violation.field, violation.reason);
        }
        self.omitted += other.omitted;
    }

    /// Adds the violations of a later pass, except those within a field that is already invalid.
    pub(crate) fn add_independent(&mut self, later: Self) {
        let earlier = self.items.clone();
        for violation in later.items {
            if !earlier.iter().any(|known| violation.is_within(known)) {
                self.add(violation.field, violation.reason);
            }
        }
        self.omitted += later.omitted;
    }

    pub(crate) fn into_result(self) -> Result<(), Vec<Violation>> {
        if self.items.is_empty() { Ok(()) } else { Err(self.into_vec()) }
    }

    pub(crate) fn into_vec(mut self) -> Vec<Violation> {
        if self.omitted > 0 {
            let reason = format!("{} more problems are not listed", self.omitted);
            self.items.push(Violation::new("", reason));
        }
        self.items
    }
}

/// Maximum number of characters of user input echoed in a path or message.
const MAX_EXCERPT_CHARS: usize = 64;

/// Truncates user input and replaces unprintable characters, for use in a message.
pub(crate) fn excerpt(text: &str) -> String {
    let prefix: String = text
        .chars()
        .take(MAX_EXCERPT_CHARS)
        .map(|c| if is_unprintable(c) { '?' } else { c })
        .collect();
    if text.chars().count() > MAX_EXCERPT_CHARS { format!("{prefix}…") } else { prefix }
}

/// Builders for field paths in Kuma's format.
pub(crate) mod path {
    use super::excerpt;

    pub(crate) fn field(path: &str, name: &str) -> String {
        if path.is_empty() { excerpt(name) } else { format!("{path}.{}", excerpt(name)) }
    }

    /// Appends `child`, which may be empty, to `path`.
    pub(crate) fn join(path: &str, child: &str) -> String {
        match child {
            "" => path.to_owned(),
            child => format!("{path}.{}", excerpt(child)),
        }
    }

    pub(crate) fn index(path: &str, index: usize) -> String {
        format!("{path}[{index}]")
    }

    pub(crate) fn key(path: &str, key: &str) -> String {
        format!("{path}[\"{}\"]", excerpt(key))
    }
}
