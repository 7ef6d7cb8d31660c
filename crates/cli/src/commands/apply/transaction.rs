//! Batching, preview and submission of documents as transactions.

use higuma_model::{Key, Kind, MAX_OPERATIONS, MAX_TRANSACTION_BYTES};
use serde_json::{Value, json};

use super::{diff, explain, result_line, warn};
use crate::args::ApplyArgs;
use crate::client::{CallError, Rejection, Request};
use crate::commands::{Session, batch, changes};
use crate::failure::{Exit, Failure};
use crate::manifest::Manifest;

/// Maximum diff lines displayed per resource. `-o yaml` shows everything.
const MAX_DIFF_LINES: usize = 40;

/// Overhead per document in a transaction: `{"put":…,"ifMatch":18446744073709551615},`.
const OPERATION_OVERHEAD_BYTES: usize = 48;

/// Options for submitting documents.
#[derive(Debug, Clone, Default)]
pub(in crate::commands) struct WriteOptions {
    /// Whether unknown fields are ignored.
    pub(in crate::commands) lenient: bool,
    /// Whether the change may disable mTLS for a mesh.
    pub(in crate::commands) disable_mtls: bool,
    pub(in crate::commands) reason: Option<String>,
}

impl From<&ApplyArgs> for WriteOptions {
    fn from(args: &ApplyArgs) -> Self {
        let ApplyArgs { lenient, disable_mtls, audit, .. } = args;
        Self { lenient: *lenient, disable_mtls: *disable_mtls, reason: audit.reason.clone() }
    }
}

/// Documents that fit one transaction.
pub(in crate::commands) struct Batch<'a>(pub(in crate::commands) &'a [Manifest]);

/// The server's response to a dry run.
pub(in crate::commands) struct Preview(Value);

/// Splits documents into transactions, preserving order.
pub(in crate::commands) fn batches(documents: &[Manifest]) -> Vec<Batch<'_>> {
    batch::split(documents, size).into_iter().map(Batch).collect()
}

/// Returns the error message for documents that do not fit in one transaction.
pub(in crate::commands) fn too_large(documents: &[Manifest]) -> String {
    let bytes: usize = documents.iter().map(size).sum();
    format!(
        "{} documents ({bytes} bytes) exceed the transaction limit ({MAX_OPERATIONS} \
         documents, {MAX_TRANSACTION_BYTES} bytes). Nothing was sent.\nUse --batch to split \
         them into several transactions, use --each to apply them one by one, or apply fewer \
         documents.",
        documents.len()
    )
}

fn size(document: &Manifest) -> usize {
    document.body.to_string().len() + OPERATION_OVERHEAD_BYTES
}

impl Batch<'_> {
    pub(in crate::commands) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) async fn preview(
        &self,
        session: &Session,
        lenient: bool,
    ) -> Result<Preview, Failure> {
        // Allow disabling mTLS in the dry run so that the user can review it in the preview.
        let request = self.with_disable_mtls(self.request(lenient, None), true);
        let request = request.dry_run();
        let response = session.client.send(&request).await.map_err(|error| self.failure(error))?;
        self.warn(&response.body);
        Ok(Preview(response.body))
    }

    /// Applies the batch. If `confirmed` is set, the resources must be unchanged since that
    /// preview.
    pub(in crate::commands) async fn send(
        &self,
        session: &Session,
        options: &WriteOptions,
        confirmed: Option<&Preview>,
    ) -> Result<Value, Failure> {
        let request =
            self.request(options.lenient, confirmed).reason(options.reason.clone()).idempotent()?;
        let request = self.with_disable_mtls(request, options.disable_mtls);
        let result = session.client.send(&request).await;
        let response = result.map_err(|error| self.failure(error))?;
        if confirmed.is_none() {
            self.warn(&response.body);
        }
        Ok(response.body)
    }

    fn request(&self, lenient: bool, confirmed: Option<&Preview>) -> Request {
        let previewed = confirmed.and_then(|preview| preview.0["operations"].as_array());
        let operation = |(index, document): (usize, &Manifest)| {
            let mut operation = json!({"put": document.body});
            match previewed
                .and_then(|previewed| previewed.get(index))
                .map(|previewed| &previewed["modifiedAt"])
            {
                None => {}
                Some(Value::Null) => operation["ifAbsent"] = true.into(),
                Some(version) => operation["ifMatch"] = version.clone(),
            }
            operation
        };
        let operations: Vec<Value> = self.0.iter().enumerate().map(operation).collect();
        let request = Request::post(&["_transactions"], json!({ "operations": operations }));
        if lenient { request } else { request.query("strict", "true") }
    }

    /// Adds `disable-mtls` only if a Mesh in the batch lacks mTLS, because servers running the
    /// previous release reject the unknown parameter.
    fn with_disable_mtls(&self, request: Request, allowed: bool) -> Request {
        let lacks_mtls = |document: &Manifest| {
            let backend = document.body["mtls"]["enabledBackend"].as_str();
            document.key.kind() == Kind::Mesh && backend.is_none_or(str::is_empty)
        };
        let is_needed = allowed && self.0.iter().any(lacks_mtls);
        if is_needed { request.query("disable-mtls", "true") } else { request }
    }

    fn warn(&self, body: &Value) {
        let operations = body["operations"].as_array().into_iter().flatten();
        for (document, operation) in self.0.iter().zip(operations) {
            warn(document, operation.get("warnings"));
        }
    }

    /// Converts an error to a failure that shows the offending source lines.
    pub(in crate::commands) fn failure(&self, error: CallError) -> Failure {
        let CallError::Rejected(rejection) = error else { return error.into() };
        let mut errors: Vec<String> = Vec::new();
        for (field, reason) in &rejection.fields {
            match self.document(field) {
                Some((document, field)) => {
                    let fields = vec![(field.to_owned(), reason.clone())];
                    errors.push(explain(document, &Rejection { fields, ..rejection.clone() }));
                }
                None => errors.push(format!("{field}: {reason}")),
            }
        }
        if errors.is_empty() {
            return Failure::new(Exit::Failed, rejection.to_string());
        }
        Failure::new(Exit::Failed, format!("{}\n\nNothing was applied.", errors.join("\n\n")))
    }

    /// Resolves a path such as `operations[3].put.mtls.backends` to a document and its field.
    fn document<'f>(&self, field: &'f str) -> Option<(&Manifest, &'f str)> {
        let (index, inner) = field.strip_prefix("operations[")?.split_once(']')?;
        let document = self.0.get(index.parse::<usize>().ok()?)?;
        let inner = inner.strip_prefix(".put").unwrap_or(inner);
        Some((document, inner.strip_prefix('.').unwrap_or(inner)))
    }
}

impl Preview {
    pub(super) fn body(&self) -> &Value {
        &self.0
    }

    /// Converts the preview of a no-op transaction to the response that applying it would return.
    pub(super) fn to_result(&self) -> Value {
        let mut result = self.0.clone();
        if let Value::Object(fields) = &mut result {
            ["dryRun", "alsoDeleted", "advice"]
                .iter()
                .for_each(|field| drop(fields.shift_remove(*field)));
        }
        result
    }

    /// Returns the warnings to show before applying.
    pub(super) fn warnings(&self) -> Vec<String> {
        let operations = self.0["operations"].as_array().into_iter().flatten();
        let mtls_warning =
            |operation: &Value| changes::mtls_warning(&operation["before"], &operation["after"]);
        let warnings = self.0["advice"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let warnings = warnings.map(|line| format!("warning: {line}"));
        operations.filter_map(mtls_warning).chain(warnings).collect()
    }

    /// Returns the name of a mesh that switches to another CA or stops trusting one.
    pub(super) fn changes_ca(&self) -> Option<&str> {
        let cas = |mesh: &Value| {
            let backends = mesh["mtls"]["backends"].as_array().into_iter().flatten();
            let names: Vec<_> = backends.map(|backend| backend["name"].clone()).collect();
            (mesh["mtls"]["enabledBackend"].clone(), names)
        };
        let changes = |operation: &&Value| {
            let (before, after) = (cas(&operation["before"]), cas(&operation["after"]));
            let mtls_enabled = before.0.is_string() && after.0.is_string();
            mtls_enabled
                && (before.0 != after.0 || !before.1.iter().all(|name| after.1.contains(name)))
        };
        let mut operations = self.0["operations"].as_array().into_iter().flatten();
        operations.find(changes).and_then(|operation| operation["name"].as_str())
    }

    /// Returns the number of resources that would change.
    pub(super) fn changes(&self) -> usize {
        let operations = self.0["operations"].as_array().into_iter().flatten();
        operations.filter(|operation| operation["result"] != "unchanged").count()
    }

    /// Formats the expected result and diff of each resource.
    pub(super) fn lines(&self, suffix: &str) -> String {
        let operations = self.0["operations"].as_array().into_iter().flatten();
        let mut lines = Vec::new();
        for operation in operations {
            lines.push(format!("{}{suffix}", describe(operation, None)));
            lines.extend(diff_lines(operation));
        }
        lines.join("\n")
    }
}

/// Formats the result for each resource, with its diff if `preview` is set.
pub(in crate::commands) fn lines(result: &Value, preview: Option<&Preview>) -> String {
    let version = result["version"].as_u64();
    let previewed = preview.and_then(|preview| preview.0["operations"].as_array());
    let mut lines = Vec::new();
    for (index, operation) in result["operations"].as_array().into_iter().flatten().enumerate() {
        lines.push(describe(operation, version));
        // Omit the diff if a concurrent write made the result differ from the preview.
        let previewed = previewed.and_then(|previewed| previewed.get(index));
        lines.extend(
            previewed
                .filter(|previewed| previewed["result"] == operation["result"])
                .map(diff_lines)
                .into_iter()
                .flatten(),
        );
    }
    lines.join("\n")
}

fn describe(operation: &Value, version: Option<u64>) -> String {
    let text = |name: &str| operation[name].as_str().unwrap_or_default();
    match text("type").parse::<Kind>() {
        Ok(kind) => {
            result_line(text("result"), &Key::new(kind, text("mesh"), text("name")), version)
        }
        Err(_) => format!("{} {} {}", text("result"), text("type"), text("name")),
    }
}

fn diff_lines(operation: &Value) -> Vec<String> {
    let (before, after) = (&operation["before"], &operation["after"]);
    if operation["result"] != "updated" || !before.is_object() || !after.is_object() {
        return Vec::new();
    }
    let mut lines: Vec<String> =
        diff::between(before, after).into_iter().map(|line| format!("  {line}")).collect();
    if lines.len() > MAX_DIFF_LINES {
        let omitted = lines.len() - MAX_DIFF_LINES;
        lines.truncate(MAX_DIFF_LINES);
        lines.push(format!("  … and {omitted} more; use --dry-run -o yaml to see all changes"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::{LoadOptions, tests::load_text};

    fn documents(count: usize, padding: usize) -> Vec<Manifest> {
        let document = |n| {
            let services = (0..padding / 280)
                .map(|_| format!("- match: {{kuma.io/service: {}}}\n", "x".repeat(250)))
                .collect::<String>();
            format!(
                "type: TrafficPermission\nname: p{n}\nmesh: default\nsources:\n\
                 - match: {{kuma.io/service: a}}\n{services}destinations:\n\
                 - match: {{kuma.io/service: b}}\n"
            )
        };
        let text: Vec<_> = (0..count).map(document).collect();
        let options = LoadOptions { mesh_flag: None, default_mesh: "default", strict: true };
        load_text(&text.join("---\n"), options)
    }

    #[test]
    fn splits_documents_by_count_and_size() {
        for (count, padding, sizes) in [
            (1, 0, &[1][..]),
            (128, 0, &[128]),
            (129, 0, &[128, 1]),
            (300, 0, &[128, 128, 44]),
            (4, 700_000, &[2, 2]),
        ] {
            let documents = documents(count, padding);
            let actual: Vec<_> = batches(&documents).iter().map(Batch::len).collect();
            assert_eq!(actual, sizes, "{count} of {padding} bytes");
        }
        let text = too_large(&documents(129, 0));
        assert!(text.contains("129 documents") && text.contains("--batch"), "{text}");
    }

    #[test]
    fn rejection_shows_source_line() {
        let documents = documents(2, 0);
        let rejection = Rejection {
            status: reqwest::StatusCode::BAD_REQUEST,
            title: "Could not apply a transaction".to_owned(),
            detail: "…".to_owned(),
            fields: vec![
                ("operations[1].put.sources[0].match".to_owned(), "is wrong".to_owned()),
                ("operations[0].put".to_owned(), "mesh \"default\" is not found".to_owned()),
                ("body".to_owned(), "is odd".to_owned()),
            ],
            server: String::new(),
        };
        let text = Batch(&documents).failure(CallError::Rejected(rejection)).message;
        assert!(text.starts_with("m.yaml:13:3: sources[0].match: is wrong\n"), "{text}");
        assert!(text.contains("m.yaml:1:1: mesh \"default\" is not found"), "{text}");
        assert!(text.contains("body: is odd") && text.ends_with("Nothing was applied."), "{text}");
    }

    #[test]
    fn detects_ca_change() {
        let mesh = |enabled: &str, names: &[&str]| {
            let backends: Vec<_> = names.iter().map(|name| json!({ "name": name })).collect();
            json!({"type": "Mesh", "mtls": {"enabledBackend": enabled, "backends": backends}})
        };
        let (single, both, new) =
            (mesh("a", &["a"]), mesh("a", &["a", "b"]), mesh("b", &["a", "b"]));
        for (before, after, changes) in [
            (&single, &both, false),
            (&both, &new, true),
            (&new, &mesh("b", &["b"]), true),
            (&json!({"type": "Mesh"}), &single, false),
            (&Value::Null, &single, false),
        ] {
            let operation = json!({"name": "shop", "before": before, "after": after});
            let preview = Preview(json!({ "operations": [operation] }));
            assert_eq!(preview.changes_ca().is_some(), changes, "{before} → {after}");
        }
    }

    #[test]
    fn confirmed_preview_adds_preconditions() {
        let documents = documents(2, 0);
        let preview = Preview(json!({"operations": [
            {"result": "updated", "type": "TrafficPermission", "mesh": "default", "name": "p0",
             "modifiedAt": 7, "before": {"a": 1}, "after": {"a": 2}},
            {"result": "created", "type": "TrafficPermission", "mesh": "default", "name": "p1",
             "modifiedAt": null},
        ]}));
        let body = Batch(&documents).request(false, Some(&preview)).body.unwrap();
        assert_eq!(
            (&body["operations"][0]["ifMatch"], &body["operations"][1]["ifAbsent"]),
            (&json!(7), &json!(true))
        );
        let body = Batch(&documents).request(false, None).body.unwrap();
        assert!(body["operations"][0].get("ifMatch").is_none());
        assert_eq!(preview.changes(), 2);
        assert_eq!(
            preview.lines(" (dry run)"),
            "updated TrafficPermission p0 in mesh default (dry run)\n  ~ a: 1 → 2\n\
             created TrafficPermission p1 in mesh default (dry run)"
        );
        let result = json!({"version": 9, "operations": [
            {"result": "updated", "type": "TrafficPermission", "mesh": "default", "name": "p0"},
        ]});
        assert_eq!(
            lines(&result, Some(&preview)),
            "updated TrafficPermission p0 in mesh default (version 9)\n  ~ a: 1 → 2"
        );
    }
}
