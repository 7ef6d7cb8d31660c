//! Rules for `.rs` files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cargo_metadata::MetadataCommand;

use crate::{assert_none, read, relative, root, with_extension};

/// Banned patterns and the reason for each. They are split so that this file passes.
const BANNED: &[(&str, &str)] = &[
    (concat!("#[ig", "nore"), "ignored tests are not allowed"),
    (concat!("```ig", "nore"), "doctests must run"),
    (concat!("to", "do!("), "implement it, or remove it and document the gap"),
    (concat!("unimple", "mented!("), "implement it, or remove it and document the gap"),
    (concat!("#[al", "low("), "use #[expect(.., reason = \"..\")]"),
];
const BANNED_IN_TESTS: &[(&str, &str)] =
    &[(concat!("sl", "eep("), "wait for a condition: testkit::wait_for or poll_until")];

#[test]
fn every_source_file_is_reachable() {
    let mut visited = BTreeSet::new();
    for manifest in ["Cargo.toml", "tests/fuzz/cargo-fuzz/Cargo.toml"] {
        let metadata = MetadataCommand::new()
            .manifest_path(root().join(manifest))
            .no_deps()
            .other_options(["--offline".to_owned(), "--locked".to_owned()])
            .exec()
            .expect("cargo metadata");
        for target in metadata.workspace_packages().iter().flat_map(|package| &package.targets) {
            visit(target.src_path.as_std_path(), true, &mut visited);
        }
    }
    visit(&root().join("store/patches/base2histogram/src/lib.rs"), true, &mut visited);
    let orphans: Vec<_> = with_extension("rs")
        .iter()
        .filter(|path| !visited.contains(*path))
        .map(|path| relative(path))
        .collect();
    assert_none(&orphans, "files not declared by any `mod`");
}

/// Adds `file` and its submodules to `visited`. A crate root's submodules are in the same
/// directory.
fn visit(file: &Path, is_root: bool, visited: &mut BTreeSet<PathBuf>) {
    if !file.exists() || !visited.insert(file.to_owned()) {
        return;
    }
    let parent = file.parent().expect("file has a parent");
    let owns_dir = is_root || file.ends_with("mod.rs");
    let dir = if owns_dir { parent.to_owned() } else { file.with_extension("") };
    let mut path_override = None;
    for line in read(file).lines().map(str::trim) {
        if let Some(path) = line.strip_prefix("#[path = \"").and_then(|p| p.strip_suffix("\"]")) {
            path_override = Some(parent.join(path));
        } else if let Some(name) = module_name(line) {
            let candidates = match path_override.take() {
                Some(path) => vec![path],
                None => vec![dir.join(format!("{name}.rs")), dir.join(name).join("mod.rs")],
            };
            for candidate in candidates {
                visit(&candidate, false, visited);
            }
        }
    }
}

/// Returns the name in a `mod name;` declaration of any visibility.
fn module_name(line: &str) -> Option<&str> {
    let line = match line.strip_prefix("pub") {
        Some(rest) => rest.trim_start_matches(|c| c != ' ').trim_start(),
        None => line,
    };
    line.strip_prefix("mod ")?.strip_suffix(';')
}

#[test]
fn sources_have_no_banned_patterns() {
    let mut problems = Vec::new();
    for path in with_extension("rs") {
        let text = read(&path);
        let tests = if is_test(&path) { &text } else { code_and_tests(&text).1 };
        for (part, rules) in [(text.as_str(), BANNED), (tests, BANNED_IN_TESTS)] {
            for line in part.lines().map(str::trim).filter(|line| !line.starts_with("// ")) {
                for (pattern, reason) in rules.iter().filter(|(pattern, _)| line.contains(pattern))
                {
                    problems
                        .push(format!("{}: `{pattern}` in `{line}`: {reason}", relative(&path)));
                }
            }
        }
    }
    assert_none(&problems, "banned patterns");
}

/// Library callers must be able to match on errors. Flag parsers and tests only display theirs.
#[test]
fn libraries_return_typed_errors() {
    let is_library = |path: &Path| {
        let binaries = ["crates/cli", "jepsen-style-tests", "tests/bench", "tests/testkit"];
        let exempt_files = ["flags.rs", "duration_flag.rs", "args.rs", "testing.rs"];
        !binaries.iter().any(|name| path.starts_with(root().join(name)))
            && !exempt_files.iter().any(|name| path.ends_with(name))
            && !is_test(path)
    };
    let mut found = Vec::new();
    for path in with_extension("rs").iter().filter(|path| is_library(path)) {
        let text = read(path);
        let functions = code_and_tests(&text).0.split("pub fn ").skip(1);
        let signatures = functions.filter_map(|function| function.split(" {").next());
        let untyped = signatures.filter(|signature| {
            signature.contains("Result<") && signature.trim_end().ends_with(", String>")
        });
        found.extend(
            untyped
                .map(|signature| format!("{}: {}", relative(path), signature.replace('\n', " "))),
        );
    }
    assert_none(&found, "library functions must not return String errors");
}

/// Returns whether the file contains only tests.
fn is_test(path: &Path) -> bool {
    // The top-level `tests` directory holds whole crates, which have sources and tests of their own.
    let path = path.strip_prefix(root()).unwrap_or(path);
    path.ends_with("tests.rs") || path.iter().skip(1).any(|part| part == "tests")
}

/// Splits a file into its code and its inline test module, which may be empty.
fn code_and_tests(text: &str) -> (&str, &str) {
    match text.find("\n#[cfg(test)]\nmod tests {") {
        Some(at) => text.split_at(at),
        None => (text, ""),
    }
}

#[test]
fn lints_detect_violations() {
    assert_eq!(module_name("mod a;"), Some("a"));
    assert_eq!(module_name("pub(crate) mod b;"), Some("b"));
    assert_eq!(module_name("pub mod c;"), Some("c"));
    assert_eq!(module_name("mod d {"), None);
    assert_eq!(module_name("use e;"), None);
    assert_eq!(code_and_tests("a\n#[cfg(test)]\nmod tests {}").0, "a");
    assert!(
        is_test(Path::new("x/src/foo/tests.rs")) && !is_test(Path::new("tests/testkit/src/lib.rs"))
    );

    let dir = tempfile::tempdir().expect("tempdir");
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().expect("parent")).expect("mkdir");
        std::fs::write(&path, text).expect("write");
        path
    };
    let lib = file("lib.rs", "mod a;\n#[path = \"z/other.rs\"]\nmod moved;\n");
    let declared =
        [lib.clone(), file("a.rs", "pub mod b;\n"), file("a/b.rs", ""), file("z/other.rs", "")];
    file("a/orphan.rs", "");
    file("moved.rs", "");
    let mut visited = BTreeSet::new();
    visit(&lib, true, &mut visited);
    assert_eq!(visited, declared.into_iter().collect());
}
