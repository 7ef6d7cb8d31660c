//! Validation errors with field paths.

use std::cell::RefCell;
use std::fmt;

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
        path::is_within(&self.field, &other.field)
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
pub struct Violations {
    items: Vec<Violation>,
    omitted: usize,
}

impl Violations {
    pub fn add(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        if self.items.len() < MAX_VIOLATIONS {
            self.items.push(Violation::new(field, reason));
        } else {
            self.omitted += 1;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn add_all(&mut self, other: Self) {
        for violation in other.items {
            self.add(violation.field, violation.reason);
        }
        self.omitted += other.omitted;
    }

    /// Adds the violations of a later pass, except those within a field that is already invalid.
    pub fn add_independent(&mut self, later: Self) {
        let earlier = self.items.clone();
        for violation in later.items {
            if !earlier.iter().any(|known| violation.is_within(known)) {
                self.add(violation.field, violation.reason);
            }
        }
        self.omitted += later.omitted;
    }

    pub fn into_result(self) -> Result<(), Vec<Violation>> {
        if self.items.is_empty() { Ok(()) } else { Err(self.into_vec()) }
    }

    pub fn into_vec(mut self) -> Vec<Violation> {
        if self.omitted > 0 {
            let reason = format!("{} more problems are not listed", self.omitted);
            self.items.push(Violation::new("", reason));
        }
        self.items
    }
}

/// The position of a value in a spec. It borrows its ancestors and becomes text only when it is
/// displayed, so descending into a value does not allocate.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Path<'a> {
    Root,
    /// The field at the relative path `name`, which may be empty. It is not truncated or sanitized.
    Field {
        parent: &'a Self,
        name: &'a str,
    },
    /// An entry of a map.
    Entry {
        parent: &'a Self,
        key: &'a str,
    },
    /// An item of the list at the relative path `list`, which may be empty.
    Item {
        parent: &'a Self,
        list: &'a str,
        index: usize,
    },
}

impl<'a> Path<'a> {
    pub(crate) fn field(&'a self, name: &'a str) -> Self {
        Self::Field { parent: self, name }
    }

    pub(crate) fn key(&'a self, key: &'a str) -> Self {
        Self::Entry { parent: self, key }
    }

    pub(crate) fn index(&'a self, index: usize) -> Self {
        Self::Item { parent: self, list: "", index }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match *self {
            Self::Root => String::new(),
            Self::Field { parent, name } => path::join(&parent.to_string(), name),
            Self::Entry { parent, key } => path::key(&parent.to_string(), key),
            Self::Item { parent, list, index } => {
                path::index(&parent.field(list).to_string(), index)
            }
        };
        f.write_str(&text)
    }
}

/// A field of a spec that is being validated.
pub(crate) struct Field<'a> {
    path: Path<'a>,
    violations: &'a RefCell<Violations>,
}

impl<'a> Field<'a> {
    pub(crate) fn root(violations: &'a RefCell<Violations>) -> Self {
        Self { path: Path::Root, violations }
    }

    /// Returns the nested field at the relative path `name`.
    pub(crate) fn field(&'a self, name: &'a str) -> Self {
        Self { path: self.path.field(name), ..*self }
    }

    pub(crate) fn key(&'a self, key: &'a str) -> Self {
        Self { path: self.path.key(key), ..*self }
    }

    /// Returns the items of the list at the relative path `list`, each with its field.
    pub(crate) fn each<T>(
        &'a self,
        list: &'a str,
        items: impl IntoIterator<Item = T>,
    ) -> impl Iterator<Item = (Self, T)> {
        items.into_iter().enumerate().map(move |(index, item)| {
            let path = Path::Item { parent: &self.path, list, index };
            (Self { path, ..*self }, item)
        })
    }

    pub(crate) fn reject(&self, reason: impl Into<String>) {
        self.violations.borrow_mut().add(self.path.to_string(), reason);
    }

    /// Rejects the nested field `name`, or this one if `name` is empty, unless `is_valid`.
    pub(crate) fn ensure(&self, is_valid: bool, name: &str, reason: &str) {
        if !is_valid {
            self.field(name).reject(reason);
        }
    }

    /// Checks a union of named blocks: only the one that `type` selects may be set, and it must be.
    pub(crate) fn union(&self, blocks: &[(&str, bool, bool)]) {
        for &(name, is_selected, is_set) in blocks {
            self.ensure(is_set || !is_selected, name, "must be defined for this type");
            self.ensure(!is_set || is_selected, name, "must not be set for this type");
        }
    }
}

/// Maximum number of characters of user input echoed in a path or message.
const MAX_EXCERPT_CHARS: usize = 64;

/// Truncates user input and replaces unprintable characters, for use in a message.
pub fn excerpt(text: &str) -> String {
    if text.len() <= MAX_EXCERPT_CHARS && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return text.to_owned();
    }
    let prefix: String = text
        .chars()
        .take(MAX_EXCERPT_CHARS)
        .map(|c| if is_unprintable(c) { '?' } else { c })
        .collect();
    if text.chars().count() > MAX_EXCERPT_CHARS { format!("{prefix}…") } else { prefix }
}

/// Returns whether `c` is a control, bidirectional formatting or invisible character.
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{61c}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
                | '\u{fff9}'..='\u{fffb}'
                | '\u{e0000}'..='\u{e007f}'
        )
}

/// Builders for field paths in Kuma's format.
pub mod path {
    use super::excerpt;

    pub fn field(path: &str, name: &str) -> String {
        if path.is_empty() { excerpt(name) } else { [path, ".", &excerpt(name)].concat() }
    }

    /// Appends `child`, which may be empty, to `path`.
    pub fn join(path: &str, child: &str) -> String {
        match child {
            "" => path.to_owned(),
            child if path.is_empty() => child.to_owned(),
            child => format!("{path}.{child}"),
        }
    }

    /// Returns whether `path` equals or is nested in `parent`.
    pub(crate) fn is_within(path: &str, parent: &str) -> bool {
        let rest = path.strip_prefix(parent);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    }

    pub fn index(path: &str, index: usize) -> String {
        format!("{path}[{index}]")
    }

    pub fn key(path: &str, key: &str) -> String {
        [path, "[\"", &excerpt(key), "\"]"].concat()
    }
}
