//! Rules for dependencies between crates (see `ARCHITECTURE.md`).

use std::collections::BTreeMap;

use cargo_metadata::{DependencyKind, Metadata, MetadataCommand};

use crate::{assert_none, root};

/// The workspace crates that each crate may use. A new crate needs an ADR that names the dependency
/// it rules out.
const ALLOWED_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("api", &[]),
    ("gui", &[]),
    ("meter", &[]),
    ("policy", &["meter"]),
    ("model", &["meter", "policy"]),
    ("files", &[]),
    ("resolver", &[]),
    ("store", &["model", "files", "resolver"]),
    ("kds", &["model", "resolver"]),
    ("xds", &["api", "meter", "model", "policy"]),
    ("dns", &["model"]),
    ("serve", &["files"]),
    ("tokens", &["model"]),
    ("kubernetes", &["api", "model", "serve", "tokens"]),
    (
        "rest",
        &["api", "gui", "kubernetes", "meter", "model", "store", "xds", "files", "serve", "tokens"],
    ),
    ("migrate", &["api", "model", "store", "rest", "serve"]),
    ("global", &["api", "kubernetes", "files", "model", "store", "rest", "kds", "xds", "serve"]),
    (
        "remote",
        &[
            "api",
            "kubernetes",
            "meter",
            "migrate",
            "model",
            "store",
            "rest",
            "kds",
            "xds",
            "dns",
            "files",
            "serve",
            "tokens",
        ],
    ),
    ("dp", &["api", "model", "dns", "files", "resolver", "serve"]),
    ("ingress", &["model", "dp"]),
    (
        "cli",
        &[
            "api",
            "kubernetes",
            "migrate",
            "model",
            "global",
            "remote",
            "dp",
            "ingress",
            "files",
            "resolver",
            "serve",
            "tokens",
            "lab",
        ],
    ),
    ("testkit", &["model", "serve"]),
    ("lab", &[]),
    ("e2e", &["lab"]),
    ("jepsen-style-tests", &["lab"]),
    ("bench", &["api", "e2e", "lab", "testkit"]),
    ("fuzz", &["meter", "model", "kds", "xds", "dns", "tokens"]),
    (
        "simulation",
        &[
            "model", "store", "kds", "xds", "dns", "serve", "rest", "global", "remote", "dp",
            "ingress", "tokens", "testkit",
        ],
    ),
];

/// External crates (or prefixes ending in `*`) and the only crates that may use them.
const EXCLUSIVE: &[(&str, &[&str])] = &[
    ("openraft", &["store"]),
    ("sled", &["store"]),
    ("kube", &["kubernetes"]),
    ("k8s-openapi", &["kubernetes"]),
    ("hickory*", &["dns", "e2e", "jepsen-style-tests"]),
    // `remote` implements the ADS service trait; it forwards Envoy messages but builds none.
    // A test of `policy` reads the crate's .proto files.
    ("envoy-types", &["xds", "kds", "remote", "policy", "testkit", "fuzz", "simulation"]),
    // Others mount routers through `serve::axum`.
    ("axum", &["serve", "rest"]),
];

/// Crates banned from the dependency graph, with the reason.
const BANNED: &[(&str, &str)] = &[
    ("aws-lc-sys", "TLS is rustls with ring: one provider, no C toolchain"),
    ("openssl-sys", "TLS is rustls with ring: one provider, no C toolchain"),
];

fn metadata() -> Metadata {
    MetadataCommand::new()
        .manifest_path(root().join("Cargo.toml"))
        .no_deps()
        .other_options(["--offline".to_owned(), "--locked".to_owned()])
        .exec()
        .expect("cargo metadata")
}

fn short_name(name: &str) -> &str {
    name.strip_prefix("higuma-").unwrap_or(name)
}

#[test]
fn workspace_dependencies_are_allowed() {
    let allowed: BTreeMap<_, _> = ALLOWED_DEPENDENCIES.iter().copied().collect();
    let metadata = metadata();
    let mut problems = Vec::new();
    for package in metadata.workspace_packages() {
        let Some(permitted) = allowed.get(short_name(&package.name)) else {
            problems.push(format!("{} is not in the table", package.name));
            continue;
        };
        for dependency in package.dependencies.iter().filter(|d| d.path.is_some()) {
            let (to, dev) =
                (short_name(&dependency.name), dependency.kind == DependencyKind::Development);
            // A crate's tests may use its own builders (a feature) and testkit.
            let for_tests = dev && (to == "testkit" || to == short_name(&package.name));
            if !for_tests && !permitted.contains(&to) {
                problems.push(format!("{} -> {} ({})", package.name, to, dependency.kind));
            }
        }
    }
    assert_none(&problems, "dependencies missing from ALLOWED_DEPENDENCIES");
}

#[test]
fn exclusive_crates_have_only_listed_users() {
    let metadata = metadata();
    let mut problems = Vec::new();
    for package in metadata.workspace_packages() {
        for dependency in &package.dependencies {
            for (name, users) in EXCLUSIVE {
                let is_match = match name.strip_suffix('*') {
                    Some(prefix) => dependency.name.starts_with(prefix),
                    None => dependency.name == *name,
                };
                if is_match && !users.contains(&short_name(&package.name)) {
                    problems.push(format!(
                        "{} uses {}, which is restricted to {}",
                        package.name,
                        dependency.name,
                        users.join(", ")
                    ));
                }
            }
        }
    }
    assert_none(&problems, "disallowed uses of restricted crates");
}

#[test]
fn banned_crates_are_not_locked() {
    let lock = crate::read(&root().join("Cargo.lock"));
    let problems: Vec<_> = BANNED
        .iter()
        .filter(|(name, _)| lock.lines().any(|line| line == format!("name = \"{name}\"")))
        .map(|(name, reason)| format!("{name}: {reason}"))
        .collect();
    assert_none(&problems, "banned crates (find dependents with `cargo tree -i NAME`)");
}

/// A crate's clippy.toml replaces the root file instead of extending it.
#[test]
fn crates_repeat_the_common_lints() {
    let common = crate::read(&root().join("clippy.toml"));
    let mut problems = Vec::new();
    for name in ["policy", "model", "xds"] {
        let own = crate::read(&root().join("crates").join(name).join("clippy.toml"));
        for line in common.lines().filter(|line| !own.contains(line)) {
            problems.push(format!("{name}/clippy.toml lacks `{line}`"));
        }
        for clock in ["std::time::Instant::now", "std::time::SystemTime::now"] {
            if !own.contains(clock) {
                problems.push(format!("{name}/clippy.toml allows {clock}"));
            }
        }
    }
    assert_none(&problems, "lints missing from a crate's clippy.toml");
}
