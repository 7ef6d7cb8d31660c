//! Generation of random policy specs from their schemas.

use std::sync::LazyLock;

use higuma_model::{Document, Kind, Labels, Spec, Violation};
use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::{Map, Value as Json, json};

const MAX_REPAIRS: usize = 12;
/// The key of the entry in a generated map of objects.
const MAP_KEY: &str = "x-key";

static VALUES: LazyLock<Json> =
    LazyLock::new(|| serde_saphyr::from_str(include_str!("values.yaml")).expect("valid YAML"));

/// The field names and list indexes that lead to a part of a spec.
pub type Path = [String];

/// Validates a spec as the API does, and returns what it would store.
pub fn admit(kind: Kind, spec: &Json) -> Result<Spec, Vec<Violation>> {
    let document = Document {
        kind,
        mesh: "default".to_owned(),
        name: "policy".to_owned(),
        labels: Labels::new(),
        spec: spec.as_object().expect("a spec is an object").clone(),
    };
    higuma_model::check(&document, true).map(|validated| validated.spec)
}

fn list(value: &Json) -> &[Json] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a list of strings from `values.yaml`.
pub fn words(name: &str) -> Vec<&'static str> {
    let words: Vec<_> = list(&VALUES["words"][name]).iter().filter_map(Json::as_str).collect();
    assert!(!words.is_empty(), "values.yaml has no words for {name}");
    words
}

/// Returns the schemas of the supported fields, items or entries in `schema`. A leaf has none.
pub fn children(schema: &Json) -> Vec<(&str, &Json)> {
    let fields = schema["properties"].as_object().into_iter().flatten();
    let fields = fields.filter(|(_, field)| field.get("x-unsupported").is_none());
    let entry = Some(&schema["additionalProperties"]).filter(|entry| entry["type"] == "object");
    let fields = fields.map(|(name, field)| (name.as_str(), field));
    fields
        .chain(schema.get("items").map(|item| ("0", item)))
        .chain(entry.map(|e| (MAP_KEY, e)))
        .collect()
}

fn is_index(step: &str) -> bool {
    step.parse::<usize>().is_ok()
}

fn is_required(schema: &Json, name: &str) -> bool {
    list(&schema["required"]).iter().any(|required| required == name)
}

/// Returns the JSON pointer for a path.
pub fn pointer(path: &Path) -> String {
    path.iter().flat_map(|step| ["/", step.as_str()]).collect()
}

/// Returns the `ordinary` or `extreme` values of the leaf at `path`.
pub fn values(schema: &Json, path: &Path, class: &str) -> Vec<Json> {
    if let Some(values) = schema["enum"].as_array() {
        return values.clone();
    }
    if schema["properties"].is_object() {
        return vec![json!({})];
    }
    if schema["type"] == "integer" {
        let min = schema["minimum"].as_u64().unwrap_or(0);
        let max = schema["maximum"].as_u64().unwrap_or(u64::MAX);
        return match class {
            "ordinary" => vec![json!(min + 2), json!(min + 3), json!(min + 1)],
            _ => vec![json!(min), json!(max / 2), json!(max)],
        };
    }
    let mut names = path.iter().rev().filter(|step| !is_index(step));
    let field = names.next().expect("a leaf is in a field");
    let qualified = format!("{}.{field}", names.next().map_or("", String::as_str));
    let (group, name) = match (schema["format"].as_str(), schema["type"].as_str()) {
        _ if VALUES["fields"].get(&qualified).is_some() => ("fields", qualified.as_str()),
        _ if VALUES["fields"].get(field).is_some() => ("fields", field.as_str()),
        (Some(format), _) => ("formats", format),
        (None, name) => ("types", name.unwrap_or("any")),
    };
    let known = list(&VALUES[group][name][class]);
    assert!(!known.is_empty(), "add {group}.{name}.{class} to values.yaml for {}", pointer(path));
    [known, list(&schema["examples"])].concat()
}

/// A source of random specs and numbers.
#[derive(Debug)]
pub struct Generator {
    runner: TestRunner,
    /// A leaf that every spec has. Such specs are small and have only ordinary values.
    focus: Option<Vec<String>>,
}

impl Generator {
    /// Creates a generator that always produces the same sequence for a seed.
    pub fn seeded(seed: u64) -> Self {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        Self { runner: TestRunner::new_with_rng(Config::default(), rng), focus: None }
    }

    /// Creates a generator that `PROPTEST_RNG_SEED` makes repeatable.
    pub fn random() -> Self {
        Self { runner: TestRunner::default(), focus: None }
    }

    /// Creates a generator of small specs that all have the leaf at `path`.
    pub fn with_leaf(path: &Path) -> Self {
        Self { runner: TestRunner::deterministic(), focus: Some(path.to_vec()) }
    }

    /// Returns the number of cases to run, which `PROPTEST_CASES` can raise.
    pub fn cases(&self) -> usize {
        self.runner.config().cases.max(256) as usize
    }

    /// Returns a number less than `limit`.
    pub fn below(&mut self, limit: usize) -> usize {
        (0..limit).new_tree(&mut self.runner).expect("invariant: a range has no filter").current()
    }

    /// Returns one of `values`.
    pub fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.below(values.len())].clone()
    }

    /// Returns true with a probability in percent.
    pub fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// Tries to generate a valid spec. The schema lacks the rules that relate fields to each other,
    /// so the parts that validation rejects are dropped or generated again.
    pub fn spec(&mut self, kind: Kind) -> Option<Json> {
        let schema = kind.info().policy?.schema();
        let mut spec = self.value(schema, &[]);
        for _ in 0..MAX_REPAIRS {
            let Err(violations) = admit(kind, &spec) else { return Some(spec) };
            for violation in violations {
                // A map is replaced as a whole.
                let field = violation.field.split("[\"").next().unwrap_or_default();
                let steps =
                    field.split(['.', '[', ']']).filter(|step| !["", "spec"].contains(step));
                let path: Vec<_> = steps.map(str::to_owned).collect();
                self.repair(schema, &mut spec, &path, 0);
            }
        }
        None
    }

    /// Changes the part at `path`. `value` is the part that its first `depth` steps lead to.
    fn repair(&mut self, schema: &Json, value: &mut Json, path: &Path, depth: usize) {
        let is_last = depth + 1 == path.len();
        let step = path.get(depth).filter(|_| !is_last || !self.leads_to_focus(path));
        let child = step.and_then(|step| {
            let name = if is_index(step) { "0" } else { step.as_str() };
            Some((step, children(schema).into_iter().find(|child| child.0 == name)?.1))
        });
        let Some((step, child)) = child else {
            *value = self.value(schema, &path[..depth]);
            return;
        };
        let is_present = value.get(step).is_some();
        if is_last && is_present && !is_required(schema, step) && self.chance(70) {
            value
                .as_object_mut()
                .expect("invariant: only objects have optional parts")
                .shift_remove(step);
        } else if let Some(part) = value.pointer_mut(&format!("/{step}")) {
            self.repair(child, part, path, depth + 1);
        } else if value.is_object() {
            value[step] = self.value(child, &path[..=depth]);
        }
    }

    fn leads_to_focus(&self, path: &Path) -> bool {
        self.focus.as_ref().is_some_and(|focus| focus.starts_with(path))
    }

    fn value(&mut self, schema: &Json, path: &Path) -> Json {
        let (is_small, children) = (self.focus.is_some(), children(schema));
        if children.is_empty() {
            let class = if is_small || self.chance(50) { "ordinary" } else { "extreme" };
            let values = values(schema, path, class);
            // The first ordinary value selects the sidecar and its traffic.
            let is_first = class == "ordinary" && self.chance(40);
            return if is_first { values[0].clone() } else { self.pick(&values) };
        }
        let at = |step: &str| [path, &[step.to_owned()]].concat();
        if let Some(item) = schema.get("items") {
            let len = self.pick(if is_small { &[1, 1, 1, 2] } else { &[0, 1, 1, 1, 1, 2, 2, 3] });
            return (0..len).map(|index| self.value(item, &at(&index.to_string()))).collect();
        }
        // In a union, `type` names the one field that must be set.
        let field_of = |name: &Json| {
            let names = children.iter().map(|child| child.0);
            names
                .into_iter()
                .find(|field| name.as_str().is_some_and(|n| n.eq_ignore_ascii_case(field)))
        };
        let types = list(&schema["properties"]["type"]["enum"]).iter();
        let union: Vec<_> = types.filter_map(|name| Some((name, field_of(name)?))).collect();
        let focused = union.iter().copied().find(|(_, field)| self.leads_to_focus(&at(field)));
        let variant = focused.or_else(|| (!union.is_empty()).then(|| self.pick(&union)));
        let mut fields = Map::new();
        for &(name, field) in &children {
            let is_set = match variant {
                Some((_, chosen)) if union.iter().any(|(_, other)| *other == name) => {
                    name == chosen
                }
                _ if is_required(schema, name) || self.leads_to_focus(&at(name)) => true,
                _ => self.chance(if is_small { 20 } else { 50 }),
            };
            if is_set {
                fields.insert(name.to_owned(), self.value(field, &at(name)));
            }
        }
        fields.extend(variant.map(|(name, _)| ("type".to_owned(), name.clone())));
        Json::Object(fields)
    }
}
