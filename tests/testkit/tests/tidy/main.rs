//! Repository lints: crate dependencies, orphaned files, banned constructs, and stale
//! paths in documentation.

mod dependencies;
mod documents;
mod sources;
mod vocabulary;

use std::path::{Path, PathBuf};

/// Build output, downloaded tools, lab state and Git metadata.
const IGNORED_DIRS: [&str; 4] = ["target", ".tools", ".lab", ".git"];

fn root() -> PathBuf {
    let manifest_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_dir.ancestors().nth(2).expect("testkit is two levels below the root").to_owned()
}

/// Returns all repository files under `dir`, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).expect("read directory") {
            let path = entry.expect("read entry").path();
            let name = path.file_name().expect("entries have names").to_string_lossy().into_owned();
            if path.is_dir() {
                if !IGNORED_DIRS.contains(&name.as_str()) {
                    dirs.push(path);
                }
            } else {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn with_extension(extension: &str) -> Vec<PathBuf> {
    let mut found = files(&root());
    found.retain(|path| path.extension().is_some_and(|e| e == extension));
    found
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Formats a path relative to the repository root.
fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

fn assert_none(problems: &[String], rule: &str) {
    assert!(problems.is_empty(), "{rule}\n  {}\n", problems.join("\n  "));
}
