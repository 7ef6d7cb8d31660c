//! Every field that a policy accepts changes the generated configuration.

use std::collections::BTreeMap;

use higuma_model::Kind;
use serde_json::Value as Json;

use super::specs::{self, Generator, Path};
use super::{admit, configure, kinds, read};

/// The number of specs in which a leaf is varied before it counts as having no effect.
const ATTEMPTS: usize = 200;
/// The same for a listed exception, for which the search always runs to its end.
const ATTEMPTS_FOR_EXCEPTION: usize = 20;

fn leaves<'a>(schema: &'a Json, path: &Path) -> Vec<(Vec<String>, &'a Json)> {
    let children = specs::children(schema);
    if children.is_empty() {
        return vec![(path.to_vec(), schema)];
    }
    let below =
        |(step, child): (&str, &'a Json)| leaves(child, &[path, &[step.to_owned()]].concat());
    children.into_iter().flat_map(below).collect()
}

/// Searches for two valid specs that differ only in the leaf and yield different configurations.
fn has_effect(kind: Kind, path: &Path, schema: &Json, attempts: usize) -> bool {
    let mut generator = Generator::with_leaf(path);
    let mut values = specs::values(schema, path, "ordinary");
    // Absence counts only for a leaf with one value. Otherwise the value could be ignored.
    values.extend((values.len() == 1).then_some(Json::Null));
    (0..attempts).filter_map(|_| generator.spec(kind)).any(|spec| {
        let variants = values.iter().filter_map(|value| {
            let mut spec = spec.clone();
            *spec.pointer_mut(&specs::pointer(path))? = value.clone();
            admit(kind, &spec).is_ok().then_some(spec)
        });
        let variants: Vec<_> = variants.collect();
        if variants.len() < 2 {
            return false;
        }
        let mut configs = variants.into_iter().map(|spec| configure(&[(kind, spec)]));
        configs.next().is_some_and(|first| configs.any(|other| other != first))
    })
}

/// Matches a leaf's name against a pattern that has at most one `*`.
fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == pattern,
    }
}

#[test]
fn every_field_changes_the_config() {
    let reasons: BTreeMap<String, Vec<String>> =
        serde_saphyr::from_str(&read("exceptions.yaml")).expect("valid YAML");
    let exceptions: Vec<_> = reasons.values().flatten().collect();
    let (mut unused, mut failures) = (exceptions.clone(), Vec::new());
    for (kind, policy) in kinds() {
        for (path, schema) in leaves(policy.schema(), &[]) {
            let name = format!("{}.{}", policy.name, path.join(".")).replace(".0", "[]");
            let exception = exceptions.iter().find(|pattern| matches(pattern, &name));
            unused.retain(|pattern| Some(pattern) != exception);
            let attempts = exception.map_or(ATTEMPTS, |_| ATTEMPTS_FOR_EXCEPTION);
            match (has_effect(kind, &path, schema, attempts), exception) {
                (false, None) => failures.push(format!("{name} has no effect")),
                (true, Some(pattern)) => {
                    failures.push(format!("{name} has an effect, but matches {pattern}"));
                }
                _ => {}
            }
        }
    }
    failures.extend(unused.iter().map(|pattern| format!("{pattern} matches no field")));
    assert!(failures.is_empty(), "fix the policy or exceptions.yaml:\n{}", failures.join("\n"));
}
