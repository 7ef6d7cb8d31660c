//! Envoy accepts the configuration for everything that validation accepts.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use higuma_model::Kind;
use higuma_policy::kinds::LOG_OPERATORS;
use higuma_xds::Config;
use serde_json::{Value as Json, json};

use super::specs::{Generator, words};
use super::{admit, configure, kinds};
use crate::{envoy, reflect};

/// The number of policy sets that one Envoy validates.
const BATCH_SIZE: usize = 128;

type Policies = Vec<(Kind, Json)>;

/// Combines the distinct resources of `configs` in one bootstrap, because starting Envoy is slow.
fn bootstrap(configs: &[Config]) -> Json {
    let (mut all, mut versions) = (json!({}), HashSet::new());
    for config in configs {
        for (part, resources) in [
            ("clusters", &config.clusters),
            ("endpoints", &config.endpoints),
            ("listeners", &config.listeners),
            ("routes", &config.routes),
            ("filters", &config.filters),
        ] {
            for (name, encoded) in resources {
                if !versions.insert((part, encoded.version())) {
                    continue;
                }
                let (mut resource, number) = (reflect::resource(encoded), versions.len());
                let is_taken = all[part].get(&**name).is_some();
                let name = if is_taken { format!("{number}-{name}") } else { name.to_string() };
                if part == "clusters" || part == "listeners" {
                    resource["name"] = json!(name);
                }
                if part == "listeners" && resource.get("internalListener").is_none() {
                    resource["address"]["socketAddress"]["portValue"] = json!(number);
                }
                all[part][name] = resource;
            }
        }
    }
    let secrets = configs[0].secrets.values().map(|secret| reflect::resource(secret));
    envoy::bootstrap(&all, secrets.collect())
}

fn policies_bootstrap(sets: &[Policies]) -> Json {
    bootstrap(&sets.iter().flat_map(|policies| configure(policies)).collect::<Vec<_>>())
}

/// Panics if Envoy rejects the bootstrap for `inputs`, after bisecting them to find the cause.
fn assert_accepted<T>(inputs: &[T], bootstrap: fn(&[T]) -> Json, describe: fn(&T) -> String) {
    let Err(output) = envoy::check(&bootstrap(inputs)) else { return };
    if inputs.len() > 1 {
        let halves = inputs.chunks(inputs.len().div_ceil(2));
        halves.for_each(|half| assert_accepted(half, bootstrap, describe));
    }
    let inputs: Vec<_> = inputs.iter().map(describe).collect();
    panic!("Envoy rejected {}:\n{output}", inputs.join("\n"));
}

#[test]
fn envoy_accepts_random_policies() {
    let (mut generator, kinds) = (Generator::random(), kinds().collect::<Vec<_>>());
    let (mut sets, mut counts) = (Vec::<Policies>::new(), BTreeMap::<_, (usize, usize)>::new());
    for case in 0..generator.cases() {
        let mut chosen = vec![kinds[case % kinds.len()]];
        chosen.extend((0..generator.below(6)).map(|_| generator.pick(&kinds)));
        let policies = chosen.into_iter().filter_map(|(kind, policy)| {
            let (spec, (valid, all)) =
                (generator.spec(kind), counts.entry(policy.name).or_default());
            (*valid, *all) = (*valid + usize::from(spec.is_some()), *all + 1);
            Some((kind, spec?))
        });
        sets.push(policies.collect());
    }
    assert!(
        counts.values().all(|(valid, all)| 3 * valid >= *all),
        "too few valid specs: {counts:?}"
    );
    let unchanged = configure(&[]);
    let effective = sets[..64].iter().filter(|policies| configure(policies) != unchanged).count();
    assert!(effective >= 20, "only {effective} of 64 sets select the sidecar");
    for batch in sets.chunks(BATCH_SIZE) {
        assert_accepted(batch, policies_bootstrap, |policies| {
            policies
                .iter()
                .map(|(kind, spec)| format!("\n{kind:?} {spec}"))
                .collect::<Vec<_>>()
                .concat()
        });
    }
}

/// Returns a policy that logs `format` to a file and to OpenTelemetry, for all protocols.
fn log_policy(format: &str) -> (Kind, Json) {
    let formats = [
        json!({"type": "Plain", "plain": format}),
        json!({"type": "Json", "json": [{"key": "k", "value": format}]}),
    ];
    let [plain, json] = formats
        .map(|format| json!({"type": "File", "file": {"path": "/dev/null", "format": format}}));
    let otel =
        json!({"type": "OpenTelemetry", "openTelemetry": {"endpoint": "otel", "body": format}});
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"backends": [plain, json, otel]}});
    (Kind::MeshAccessLog, json!({"to": [to]}))
}

/// Header values take the same operators as logs.
fn header_policy(value: &str) -> (Kind, Json) {
    let filter = json!({"type": "RequestHeaderModifier",
        "requestHeaderModifier": {"set": [{"name": "x-value", "value": value}]}});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "api"},
        "rules": [{"matches": [{}], "default": {"filters": [filter]}}]});
    (Kind::MeshHTTPRoute, json!({"to": [to]}))
}

#[test]
fn envoy_accepts_log_operators() {
    let is_valid = |format: &String| admit(Kind::MeshAccessLog, &log_policy(format).1).is_ok();
    let mut operators: Vec<_> =
        LOG_OPERATORS.split_whitespace().map(|name| format!("%{name}%")).collect();
    for name in words("log-operators") {
        let forms = words("log-arguments").into_iter().flat_map(|argument| {
            ["", ":0", ":65535"].map(|length| format!("%{name}{argument}{length}%"))
        });
        let valid: Vec<_> = forms.filter(is_valid).collect();
        assert!(!valid.is_empty(), "no form of {name} is valid");
        operators.extend(valid);
    }
    let bootstrap = |operators: &[String]| {
        let sets = operators.chunks(64).map(|chunk| {
            let mut in_header = chunk.to_vec();
            in_header.retain(|operator| !operator.starts_with("%QUERY_PARAM"));
            vec![log_policy(&chunk.join(" ")), header_policy(&in_header.join(" "))]
        });
        policies_bootstrap(&sets.collect::<Vec<_>>())
    };
    assert_accepted(&operators, bootstrap, String::clone);
}

#[test]
fn envoy_accepts_random_regexes() {
    let (mut generator, tokens) = (Generator::random(), words("regex-tokens"));
    let is_valid = |regex: &String| {
        let any = json!({"kuma.io/service": "*"});
        let rule = json!({"match": {"path": {"regex": regex}}, "destination": any});
        let spec = json!({"sources": [{"match": any}], "destinations": [{"match": any}],
            "conf": {"destination": any, "http": [rule]}});
        admit(Kind::TrafficRoute, &spec).is_ok()
    };
    let (mut patterns, count) = (BTreeSet::new(), 16 * generator.cases());
    for _ in 0..count {
        let mut pattern = String::new();
        for _ in 0..=generator.below(5) {
            // A token with `@` wraps what precedes it.
            pattern = match generator.pick(&tokens) {
                token if token.contains('@') => token.replace('@', &pattern),
                token => pattern + token,
            };
        }
        patterns.insert(pattern);
    }
    let valid: Vec<_> = patterns.into_iter().filter(is_valid).collect();
    assert!(valid.len() >= count / 10, "only {} of {count} patterns are valid", valid.len());
    let bootstrap = |patterns: &[String]| {
        let routes = patterns.iter().map(|regex| {
            json!({"match": {"safeRegex": {"regex": regex}}, "directResponse": {"status": 200}})
        });
        let host = json!({"name": "all", "domains": ["*"], "routes": routes.collect::<Json>()});
        envoy::bootstrap(&json!({"routes": {"all": {"virtualHosts": [host]}}}), Vec::new())
    };
    valid.chunks(4096).for_each(|batch| assert_accepted(batch, bootstrap, String::clone));
}
