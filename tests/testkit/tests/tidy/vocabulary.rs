//! Keeps retired, nonstandard terms out of code and documentation.

use crate::{assert_none, files, relative, root};

/// Retired words and phrases, separated by `|`, and the standard term for each.
const RETIRED: &[(&str, &str)] = &[
    ("anew", "again"),
    ("arrows", "dependencies"),
    ("complaints|seldom", "log rate limiter"),
    ("door|doors", "SNI route"),
    ("figures", "measurements"),
    ("folder|folders", "directory"),
    ("for good", "permanently"),
    ("harm", "fault"),
    ("in force", "in effect"),
    ("intake", "in-flight limit"),
    ("judge|judged|judges", "validate, verify or check"),
    ("left out", "skipped or omitted"),
    ("mend|mended|mends", "fix"),
    ("patience", "timeout"),
    ("put aside|left aside", "quarantined or ignored"),
    ("roster", "membership"),
    ("said", "reported, or output"),
    ("shelf", "history database"),
    ("somebody|whoever", "the actor's name"),
    ("stranger|strangers", "unauthenticated client"),
    ("turned away", "rejected"),
    ("warden", "disk monitor"),
];

/// Returns the retired terms in `text`, including those inside identifiers.
fn retired_terms(text: &str) -> Vec<(&'static str, &'static str)> {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for c in text.chars().chain([' ']) {
        if previous.is_ascii_lowercase() && c.is_ascii_uppercase() {
            words.push(' ');
        }
        words.push(if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { ' ' });
        previous = c;
    }
    let terms = RETIRED.iter().flat_map(|(old, new)| old.split('|').map(|old| (old, *new)));
    terms.filter(|(old, _)| words.contains(&format!(" {old} "))).collect()
}

#[test]
fn retired_terms_are_not_used() {
    let mut problems = Vec::new();
    for path in files(&root()).iter().filter(|path| !path.ends_with(file!())) {
        // Binary fixtures are not text.
        let Ok(text) = std::fs::read_to_string(path) else { continue };
        let path = relative(path);
        for (old, new) in retired_terms(&format!("{path} {text}")) {
            problems.push(format!("{path}: replace \"{old}\" with {new}"));
        }
    }
    assert_none(&problems, "retired terms");
}

#[test]
fn detects_terms_in_prose_and_identifiers() {
    for line in ["the data folder.", "DataFolder", "DATA_FOLDER", "LeftOut"] {
        assert_eq!(retired_terms(line).len(), 1, "{line}");
    }
    assert_eq!(retired_terms("configures a harmless amendment"), []);
}
