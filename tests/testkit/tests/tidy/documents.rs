//! Documentation lints: referenced paths must exist and must not be machine-specific.

use std::path::Path;

use crate::{assert_none, read, relative, root, with_extension};

/// First components that do not start a repository path: media types and generated directories.
const IGNORED_PREFIXES: [&str; 5] = ["application", "text", "target", ".tools", ".lab"];

#[test]
fn paths_in_documents_exist() {
    let mut problems = Vec::new();
    for document in with_extension("md") {
        // The changelog may mention deleted files.
        if document.ends_with("CHANGELOG.md") {
            continue;
        }
        let dir = document.parent().expect("file has a parent").to_owned();
        let text = read(&document);
        for path in quoted_paths(&text) {
            if !root().join(path).exists() && !dir.join(path).exists() {
                problems.push(format!("{}: `{path}`", relative(&document)));
            }
        }
        for path in linked_paths(&text) {
            if !dir.join(path).exists() {
                problems.push(format!("{}: ]({path})", relative(&document)));
            }
        }
    }
    assert_none(&problems, "documents refer to missing paths");
}

#[test]
fn documents_have_no_machine_specific_paths() {
    let local_dirs = [concat!("/wo", "rk"), concat!("/ro", "ot"), concat!("/ho", "me")];
    let mut problems = Vec::new();
    let scripts = crate::files(&root().join("scripts"));
    let others = ["Makefile", ".ci/run"].map(|name| root().join(name));
    for path in with_extension("md").into_iter().chain(scripts).chain(others) {
        for line in
            read(&path).lines().filter(|line| local_dirs.iter().any(|m| mentions_dir(line, m)))
        {
            problems.push(format!("{}: {}", relative(&path), line.trim()));
        }
    }
    assert_none(&problems, "machine-specific absolute paths");
}

/// Returns whether `line` contains the absolute path `dir` or a path under it.
fn mentions_dir(line: &str, dir: &str) -> bool {
    line.match_indices(dir).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + dir.len()..].chars().next();
        let is_path_char = |c: char| c.is_alphanumeric() || "_-./}".contains(c);
        !before.is_some_and(is_path_char) && !after.is_some_and(|c| c != '/' && is_path_char(c))
    })
}

/// Returns the inline code spans that look like repository paths.
fn quoted_paths(text: &str) -> Vec<&str> {
    let mut fenced = false;
    let mut found = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        } else if !fenced {
            found.extend(line.split('`').skip(1).step_by(2).filter(|word| is_path(word)));
        }
    }
    found
}

fn is_path(word: &str) -> bool {
    let Some((first, rest)) = word.split_once('/') else {
        return Path::new(word).extension().is_some_and(|e| e == "rs" || e == "md");
    };
    let plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
    // `kuma.io/zone` is a label, `240.0.0.0/4` a network, `5681/5682` two ports.
    let ignored = first.trim_start_matches('.').contains('.')
        || first.chars().all(|c| c.is_ascii_digit())
        || IGNORED_PREFIXES.contains(&first);
    plain && !first.is_empty() && !ignored && !rest.starts_with('/')
}

/// Returns the targets of relative links, without their `#anchor`.
fn linked_paths(text: &str) -> Vec<&str> {
    text.split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .map(|target| target.split('#').next().unwrap_or(target))
        .filter(|target| !target.is_empty() && !target.contains("://") && !target.contains(' '))
        .collect()
}

#[test]
fn lints_detect_violations() {
    let text = "see `store/src/gone.rs`, `kuma.io/zone`, `5681/5682`, `/meshes/a`, `Cargo.toml`\n\
                ```\n`in/a/fence`\n```\n[x](docs/y.md#z) [web](https://example.com/a)";
    assert_eq!(quoted_paths(text), ["store/src/gone.rs"]);
    assert_eq!(linked_paths(text), ["docs/y.md"]);

    let dir = concat!("/ro", "ot");
    assert!(mentions_dir(&format!("cd {dir}/x"), dir));
    assert!(mentions_dir(&format!("`{dir}`"), dir));
    assert!(!mentions_dir("pki/root.pem and ${DIR}/root and /rooted", dir));
}
