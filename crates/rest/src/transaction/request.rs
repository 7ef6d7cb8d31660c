//! Parsing of a transaction's body: a list of put and delete operations.

use higuma_model::{
    Document, Key, Kind, MAX_VIOLATIONS, Precondition, Role, Scope, Violation, check,
};
use serde_json::{Map, Value};

use super::violation;
use crate::path::read_only_reason;

/// A parsed operation.
#[derive(Debug)]
pub(super) struct RequestOp {
    pub(super) key: Key,
    pub(super) change: Change,
    pub(super) precondition: Option<Precondition>,
}

#[derive(Debug)]
pub(super) enum Change {
    Put { document: Document, warnings: Vec<String> },
    Delete,
}

impl RequestOp {
    /// Returns the operation's field path in the body.
    pub(super) fn path(&self, index: usize) -> String {
        let change = match self.change {
            Change::Put { .. } => "put",
            Change::Delete => "delete",
        };
        format!("operations[{index}].{change}")
    }

    /// Returns the Secret that the operation writes, if any.
    pub(super) fn secret(&self) -> Option<&Document> {
        match &self.change {
            Change::Put { document, .. } if document.kind == Kind::Secret => Some(document),
            _ => None,
        }
    }

    /// Describes the operation's resource for error messages.
    pub(super) fn subject(&self) -> String {
        self.key.to_string()
    }
}

/// Parses all operations, or returns all of their violations.
pub(super) fn parse(
    body: Value,
    role: &Role,
    strict: bool,
    limit: usize,
) -> Result<Vec<RequestOp>, Vec<Violation>> {
    let shape = "must be an array of operations, such as {\"operations\": [{\"put\": {…}}]}";
    let Value::Object(mut fields) = body else {
        return Err(vec![violation("operations", shape)]);
    };
    let Some(Value::Array(operations)) = fields.remove("operations") else {
        return Err(vec![violation("operations", shape)]);
    };
    let mut violations: Vec<Violation> =
        fields.keys().map(|key| violation(key, "unknown field in a transaction")).collect();
    let count = operations.len();
    if count == 0 || count > limit {
        let reason = format!("found {count} operations; expected 1 to {limit}");
        violations.push(violation("operations", reason));
        return Err(violations);
    }
    let mut ops = Vec::with_capacity(count);
    for (index, operation) in operations.into_iter().enumerate() {
        match parse_operation(operation, role, strict) {
            Ok(op) => ops.push(op),
            Err(errors) => violations.extend(errors.into_iter().map(|error| Violation {
                field: match &*error.field {
                    "" => format!("operations[{index}]"),
                    field => format!("operations[{index}].{field}"),
                },
                ..error
            })),
        }
    }
    if violations.len() > MAX_VIOLATIONS {
        let more = violations.len() - MAX_VIOLATIONS;
        violations.truncate(MAX_VIOLATIONS);
        violations.push(violation("", format!("{more} more problems are not listed")));
    }
    if violations.is_empty() { Ok(ops) } else { Err(violations) }
}

fn parse_operation(
    operation: Value,
    role: &Role,
    strict: bool,
) -> Result<RequestOp, Vec<Violation>> {
    let Value::Object(mut fields) = operation else {
        return Err(vec![violation("", "must be a JSON object")]);
    };
    let (put, delete) = (fields.remove("put"), fields.remove("delete"));
    let mut violations = Vec::new();
    let precondition = precondition(&mut fields, delete.is_some(), &mut violations);
    violations.extend(fields.keys().map(|key| violation(key, "unknown field in an operation")));
    let change = match (put, delete) {
        (Some(document), None) => parse_put(document, role, strict),
        (None, Some(name)) => parse_delete(name),
        _ => Err(vec![violation("", "must have either put or delete")]),
    };
    match (change, violations.is_empty()) {
        (Ok((key, change)), true) => Ok(RequestOp { key, change, precondition }),
        (Ok(_), false) => Err(violations),
        (Err(errors), _) => Err(errors.into_iter().chain(violations).collect()),
    }
}

fn parse_put(document: Value, role: &Role, strict: bool) -> Result<(Key, Change), Vec<Violation>> {
    let in_put = |errors: Vec<Violation>| prefix_fields("put", errors);
    let document = Document::parse(document).map_err(in_put)?;
    if let Some(reason) = read_only_reason(document.kind) {
        return Err(in_put(vec![violation("type", reason)]));
    }
    // Check the kind first, so that users do not fix fields only to learn that the resource belongs
    // elsewhere.
    role.check_writable(document.kind)
        .map_err(|reason| in_put(vec![violation("type", reason.to_string())]))?;
    let warnings = check(&document, strict).map_err(in_put)?.warnings;
    Ok((document.key(), Change::Put { document, warnings }))
}

/// Parses `{"type": …, "mesh": …, "name": …}`. The mesh has no default, to prevent accidental
/// deletes.
fn parse_delete(name: Value) -> Result<(Key, Change), Vec<Violation>> {
    let mut violations = Vec::new();
    let Value::Object(mut fields) = name else {
        return Err(vec![violation("delete", "must be an object with type, mesh and name")]);
    };
    let mut text = |name: &str| match fields.remove(name) {
        Some(Value::String(text)) => Some(text),
        _ => None,
    };
    let (kind, mesh, name) = (text("type"), text("mesh"), text("name"));
    violations.extend(fields.keys().map(|key| violation(key, "unknown field in a delete")));
    let kind = match kind.map(|kind| kind.parse::<Kind>()) {
        Some(Ok(kind)) => kind,
        Some(Err(unknown)) => {
            return Err(prefix_fields("delete", vec![violation("type", unknown.to_string())]));
        }
        None => {
            return Err(prefix_fields(
                "delete",
                vec![violation("type", "must be a resource type")],
            ));
        }
    };
    if let Some(reason) = read_only_reason(kind) {
        violations.push(violation("type", reason));
    }
    let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| {
        violations.push(violation("name", "must be the resource's name"));
        String::new()
    });
    let mesh = mesh.unwrap_or_default();
    match (kind.scope(), mesh.is_empty()) {
        (Scope::Mesh, true) => violations.push(violation("mesh", "must be the resource's mesh")),
        (Scope::Global, false) => {
            violations.push(violation("mesh", format!("{kind} is not mesh-scoped")))
        }
        _ => {}
    }
    if violations.is_empty() {
        return Ok((Key::new(kind, &mesh, &name), Change::Delete));
    }
    Err(prefix_fields("delete", violations))
}

/// Parses `ifAbsent`, or `ifMatch` with the resource's version as a number or an ETag.
fn precondition(
    fields: &mut Map<String, Value>,
    is_delete: bool,
    violations: &mut Vec<Violation>,
) -> Option<Precondition> {
    let (if_match, absent) = (fields.remove("ifMatch"), fields.remove("ifAbsent"));
    if if_match.is_some() && absent.is_some() {
        violations.push(violation("ifMatch", "cannot be used together with ifAbsent"));
    }
    let absent = match absent {
        None | Some(Value::Bool(false)) => None,
        Some(Value::Bool(true)) if is_delete => {
            violations.push(violation("ifAbsent", "cannot delete an absent resource"));
            None
        }
        Some(Value::Bool(true)) => Some(Precondition::Absent),
        Some(_) => {
            violations.push(violation("ifAbsent", "must be true or false"));
            None
        }
    };
    let version = match if_match {
        None => return absent,
        Some(Value::Number(number)) => number.as_u64(),
        Some(Value::String(tag)) => tag.trim_matches('"').parse().ok(),
        Some(_) => None,
    };
    if version.is_none() {
        let reason = "must be the version of the resource's last change: a number, or its ETag";
        violations.push(violation("ifMatch", reason));
    }
    version.map(Precondition::Version)
}

fn prefix_fields(field: &str, errors: Vec<Violation>) -> Vec<Violation> {
    let prefix = |violation: Violation| Violation {
        field: match &*violation.field {
            "" => field.to_owned(),
            inner => format!("{field}.{inner}"),
        },
        ..violation
    };
    errors.into_iter().map(prefix).collect()
}
