//! Golden file tests. Run with `UPDATE_GOLDEN=1` to regenerate the files, then review the diff.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use higuma_model::Loopback;
use higuma_xds::{Config, Problem, ProxyKind, ResourceType, Resources, World};
use serde_json::{Map, Value as Json, json};

use crate::cases::{self, Case};
use crate::reflect;

/// Renders a configuration for a golden file. Secrets are listed by name only.
pub(crate) fn document(config: &Config, problems: &[Problem]) -> Json {
    let decoded = |resources: &Resources| -> Json {
        resources
            .iter()
            .map(|(name, encoded)| (name.to_string(), reflect::resource(encoded)))
            .collect()
    };
    let problems: Vec<String> = problems.iter().map(ToString::to_string).collect();
    let secrets: Vec<&str> = config.secrets.keys().map(|name| &**name).collect();
    let mut document = Map::new();
    if !problems.is_empty() {
        document.insert("problems".to_owned(), json!(problems));
    }
    for (name, resources) in [
        ("clusters", &config.clusters),
        ("endpoints", &config.endpoints),
        ("listeners", &config.listeners),
        ("routes", &config.routes),
        ("filters", &config.filters),
    ] {
        if !resources.is_empty() {
            document.insert(name.to_owned(), decoded(resources));
        }
    }
    if !config.hostnames.is_empty() {
        document
            .insert("hostnames".to_owned(), config.hostnames.keys().map(|name| &**name).collect());
    }
    if !secrets.is_empty() {
        document.insert("secrets".to_owned(), json!(secrets));
    }
    Json::Object(document)
}

fn golden_path(case: &Case, name: &str) -> PathBuf {
    case.dir.join(format!("{name}.golden.yaml"))
}

fn check(path: &Path, yaml: &str, failures: &mut Vec<String>) {
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(path, yaml).expect("write golden file");
        return;
    }
    let golden = std::fs::read_to_string(path).unwrap_or_default();
    if golden != yaml {
        let line = golden.lines().zip(yaml.lines()).position(|(a, b)| a != b).unwrap_or(0);
        let line_of = |text: &str| text.lines().nth(line).unwrap_or("(end)").to_owned();
        failures.push(format!(
            "{} differs at line {}:\n  golden: {}\n  actual: {}",
            path.display(),
            line + 1,
            line_of(&golden),
            line_of(yaml)
        ));
    }
}

#[test]
fn configs_match_golden_files() {
    let mut failures = Vec::new();
    for case in cases::all() {
        let mut expected = BTreeSet::new();
        for proxy in case.proxies() {
            let (config, problems) = case.config(&proxy);
            let mut document = document(&config, &problems);
            if proxy.kind == ProxyKind::Ingress {
                let available = higuma_xds::available_services(&World::new(
                    cases::ZONE,
                    Loopback::Allowed,
                    &case.snapshot,
                ));
                document["availableServices"] = json!(available.services);
            }
            let path = golden_path(&case, proxy.key.name());
            let yaml = serde_saphyr::to_string(&document).expect("YAML");
            check(&path, &yaml, &mut failures);
            expected.insert(path);
        }
        let files = std::fs::read_dir(&case.dir).unwrap().map(|entry| entry.unwrap().path());
        for path in files.filter(|path| !path.ends_with("in.yaml") && !expected.contains(path)) {
            failures.push(format!("{}: no matching proxy in the test case", path.display()));
        }
    }
    assert!(failures.is_empty(), "set UPDATE_GOLDEN=1 to update:\n{}", failures.join("\n"));
}

/// Protobuf maps are unordered, so two entries would make the encoding nondeterministic. JSON log
/// formats are exempt, because they are encoded in a fixed order: see the next test.
#[test]
fn maps_have_at_most_one_entry() {
    for case in cases::all() {
        for proxy in case.proxies() {
            let (config, _) = case.config(&proxy);
            for kind in ResourceType::ALL.into_iter().filter(|it| *it != ResourceType::Hostname) {
                for (name, encoded) in config.resources(kind) {
                    let message = reflect::message(&encoded.any().type_url, &encoded.any().value);
                    let max_len = reflect::max_map_len(&message);
                    assert!(max_len <= 1, "{}: {kind:?} {name}: {max_len} entries", case.name());
                }
            }
        }
    }
}

#[test]
fn json_log_fields_are_encoded_in_order() {
    let case = cases::all().into_iter().find(|case| case.name() == "access-logs").unwrap();
    let (config, _) = case.config(&case.proxies()[0]);
    let bytes = &config.listeners["outbound:127.0.0.1:9001"].any().value;
    let text = String::from_utf8_lossy(bytes);
    let offsets = ["f_status", "f_path", "f_mesh", "f_time", "f_bytes", "f_host"]
        .map(|key| text.find(key).expect("the format has the field"));
    assert!(offsets.is_sorted(), "{offsets:?}");
}
