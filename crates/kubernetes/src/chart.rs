//! Rendering of the Helm chart without Helm. Its templates use only Go's built-in functions, `toJson`,
//! `dict`, `join`, `list`, `mergeOverwrite`, `repeat`, `fail` and `lookup`, which finds nothing here.

use gotmpl::{Template, TemplateError};
use serde_json::{Value, json};

const VALUES: &str = include_str!("../../../deploy/chart/values.yaml");
const SCHEMA: &str = include_str!("../../../deploy/chart/values.schema.json");
const TEMPLATES: &[&str] = &[
    include_str!("../../../deploy/chart/templates/_helpers.tpl"),
    include_str!("../../../deploy/chart/templates/cni.yaml"),
    include_str!("../../../deploy/chart/templates/control-plane.yaml"),
    include_str!("../../../deploy/chart/templates/access.yaml"),
    include_str!("../../../deploy/chart/templates/backup.yaml"),
    include_str!("../../../deploy/chart/templates/monitoring.yaml"),
    include_str!("../../../deploy/chart/templates/injector.yaml"),
    include_str!("../../../deploy/chart/templates/ingress.yaml"),
    include_str!("../../../deploy/chart/templates/egress.yaml"),
    include_str!("../../../deploy/chart/templates/rbac.yaml"),
    include_str!("../../../deploy/chart/templates/pod-security.yaml"),
];

/// Invalid values for the chart.
#[derive(Debug, thiserror::Error)]
pub enum ChartError {
    #[error("value {path}: {reason}")]
    Value { path: String, reason: String },
    #[error("{0}")]
    Template(#[from] TemplateError),
}

/// Returns the chart's objects, without its CRDs, as a YAML stream. Later values override earlier ones.
///
/// # Errors
/// Fails if a value is unknown or invalid.
pub fn render(namespace: &str, overrides: &[Value]) -> Result<String, ChartError> {
    let mut values: Value =
        serde_saphyr::from_str(VALUES).expect("invariant: values.yaml is valid");
    overrides.iter().filter(|it| !it.is_null()).for_each(|it| json_patch::merge(&mut values, it));
    check(&values, &serde_json::from_str(SCHEMA).expect("invariant: the schema is valid"), "")?;
    let data = json!({
        "Values": values,
        "Release": {"Namespace": namespace},
        "Chart": {"AppVersion": env!("CARGO_PKG_VERSION")},
    });
    let argument = |args: &[gotmpl::Value]| args.first().map(to_json).unwrap_or_default();
    let template = Template::new("chart")
        .func("toJson", move |args| Ok(argument(args).to_string().into()))
        .func("dict", |args| Ok(from_json(&dict(args))))
        .func("mergeOverwrite", |args| Ok(from_json(&merge_overwrite(args))))
        .func("join", |args| Ok(join(args).into()))
        .func("list", |args| Ok(args.to_vec().into()))
        .func("repeat", |args| Ok(repeat(args).into()))
        .func("lookup", |_| Ok(gotmpl::Value::Nil))
        .func("fail", move |args| Err(TemplateError::Exec(argument(args).to_string())));
    Ok(template.parse(&TEMPLATES.join("\n"))?.execute_to_string(&from_json(&data))?)
}

/// Helm's `dict KEY VALUE…`.
fn dict(args: &[gotmpl::Value]) -> Value {
    let mut fields = json!({});
    for [key, value] in args.as_chunks::<2>().0 {
        fields[crate::api::text(&to_json(key))] = to_json(value);
    }
    fields
}

/// Helm's `mergeOverwrite DICT…`, in which later values take precedence.
fn merge_overwrite(args: &[gotmpl::Value]) -> Value {
    let mut merged = json!({});
    for fields in args.iter().map(to_json).filter(Value::is_object) {
        json_patch::merge(&mut merged, &fields);
    }
    merged
}

/// Helm's `join SEPARATOR LIST`, for a list of strings.
fn join(args: &[gotmpl::Value]) -> String {
    let [separator, list] = args else { return String::new() };
    let list = to_json(list);
    let items = Vec::from_iter(crate::api::items(&list).iter().filter_map(Value::as_str));
    items.join(to_json(separator).as_str().unwrap_or_default())
}

/// Helm's `repeat COUNT STRING`.
fn repeat(args: &[gotmpl::Value]) -> String {
    let [gotmpl::Value::Int(count), gotmpl::Value::String(text)] = args else {
        return String::new();
    };
    text.repeat(usize::try_from(*count).unwrap_or_default())
}

/// Applies the keywords that the chart's schema uses, except for patterns.
fn check(value: &Value, schema: &Value, path: &str) -> Result<(), ChartError> {
    let invalid = |reason: String| Err(ChartError::Value { path: path.to_owned(), reason });
    let matches = match schema["type"].as_str() {
        Some("object") => value.is_object(),
        Some("array") => value.is_array(),
        Some("string") => value.is_string(),
        Some("boolean") => value.is_boolean(),
        Some("integer") => value.as_i64().is_some() && value.as_i64() >= schema["minimum"].as_i64(),
        _ => true,
    };
    if schema.is_null() {
        return invalid("is not a value of this chart".to_owned());
    } else if !matches {
        let minimum =
            schema.get("minimum").map(|it| format!(" of at least {it}")).unwrap_or_default();
        return invalid(format!("must be of type {}{minimum}", schema["type"]));
    } else if schema["enum"].as_array().is_some_and(|all| !all.contains(value)) {
        return invalid(format!("must be one of {}", schema["enum"]));
    }
    if let Some(item_schema) = schema.get("items") {
        for (index, item) in crate::api::items(value).iter().enumerate() {
            check(item, item_schema, &format!("{path}[{index}]"))?;
        }
    }

    let Some(additional) = schema.get("additionalProperties") else { return Ok(()) };
    for (name, field) in value.as_object().into_iter().flatten() {
        let field_schema =
            if additional.is_object() { additional } else { &schema["properties"][name] };
        check(field, field_schema, format!("{path}.{name}").trim_start_matches('.'))?;
    }
    Ok(())
}

fn from_json(value: &Value) -> gotmpl::Value {
    match value {
        Value::Null => gotmpl::Value::Nil,
        Value::Bool(value) => gotmpl::Value::Bool(*value),
        Value::Number(number) => number.as_i64().map_or_else(
            || gotmpl::Value::Float(number.as_f64().unwrap_or_default()),
            gotmpl::Value::Int,
        ),
        Value::String(text) => text.as_str().into(),
        Value::Array(items) => items.iter().map(from_json).collect::<Vec<_>>().into(),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.clone(), from_json(value)));
            fields.collect::<std::collections::BTreeMap<_, _>>().into()
        }
    }
}

fn to_json(value: &gotmpl::Value) -> Value {
    match value {
        gotmpl::Value::Bool(value) => json!(value),
        gotmpl::Value::Int(number) => json!(number),
        gotmpl::Value::Float(number) => json!(number),
        gotmpl::Value::String(text) => json!(text),
        gotmpl::Value::List(items) => items.iter().map(to_json).collect(),
        gotmpl::Value::Map(fields) => {
            fields.iter().map(|(name, it)| (name.to_string(), to_json(it))).collect()
        }
        _ => Value::Null,
    }
}
