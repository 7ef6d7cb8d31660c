//! A source resource and its import outcome.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_model::{DEFAULT_MESH, Kind, Scope, Timestamp, labels, parse_rfc3339};
use serde_json::{Value, json};

use crate::manifest::{Form, GLOBAL_SECRET, read_form};

/// The label of every imported resource. Only those are pruned.
pub(crate) const IMPORTED_FROM: (&str, &str) = ("higuma.io/imported-from", "kuma");
/// The label of an imported resource that one zone of a multi-zone Kuma had created.
pub(crate) const IMPORTED_ZONE: &str = "higuma.io/imported-zone";

/// The import outcome of a resource. Later variants take precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    Imported,
    /// Imported with a modification that is reported to the user.
    Changed,
    /// Imported earlier, and no longer in the source.
    Deleted,
    /// Valid, but its mesh cannot be imported safely.
    Withheld,
    Rejected,
    /// Not needed by Higuma, so it is safe to skip.
    Skipped,
}

impl Outcome {
    pub(crate) const ALL: [Self; 6] = [
        Self::Imported,
        Self::Changed,
        Self::Deleted,
        Self::Withheld,
        Self::Rejected,
        Self::Skipped,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Imported => "imported",
            Self::Changed => "changed",
            Self::Deleted => "deleted",
            Self::Withheld => "withheld",
            Self::Rejected => "rejected",
            Self::Skipped => "skipped",
        }
    }
}

pub(crate) struct Entry {
    /// The document in the universal format; always a JSON object. May hold a secret.
    pub(crate) body: Value,
    /// The Kubernetes namespace.
    pub(crate) namespace: Option<String>,
    /// Whether `namespace` comes from Kubernetes metadata instead of a label.
    pub(crate) is_kubernetes: bool,
    pub(crate) created: Option<Timestamp>,
    pub(crate) outcome: Outcome,
    pub(crate) reasons: Vec<String>,
}

impl Entry {
    pub(crate) fn new(mut document: Value) -> Self {
        // The plan applies the namespace once it knows the original name and the system namespace.
        let metadata = document.get_mut("metadata").and_then(Value::as_object_mut);
        let declared = metadata.and_then(|metadata| metadata.remove("namespace"));
        let metadata = &document["metadata"];
        let namespace = declared.as_ref().or_else(|| document["labels"].get(labels::NAMESPACE));
        let created = metadata.get("creationTimestamp").or_else(|| document.get("creationTime"));
        let mut entry = Self {
            body: json!({"type": document["kind"], "name": metadata["name"]}),
            namespace: namespace.and_then(Value::as_str).map(str::to_owned),
            is_kubernetes: declared.is_some(),
            created: created.and_then(Value::as_str).and_then(parse_rfc3339),
            outcome: Outcome::Imported,
            reasons: Vec::new(),
        };
        let is_global_secret = document["type"] == GLOBAL_SECRET;
        if is_global_secret {
            entry.body["data"] = document["data"]["value"].clone();
        }
        match read_form(document) {
            _ if is_global_secret => entry.body["type"] = Kind::GlobalSecret.name().into(),
            Form::Universal(body) | Form::Kubernetes(body) if body.is_object() => entry.body = body,
            Form::Foreign(reason) => entry.mark(Outcome::Skipped, reason),
            _ => entry.mark(Outcome::Rejected, "the document is not an object"),
        }
        let is_global = match entry.kind().parse::<Kind>() {
            Ok(kind) => kind.scope() == Scope::Global,
            Err(_) => matches!(entry.kind(), "HostnameGenerator" | "MeshInsight" | "ZoneEgress"),
        };
        if !is_global && entry.text("mesh").is_empty() && entry.is_written() {
            entry.body["mesh"] = entry.label(labels::MESH).unwrap_or(DEFAULT_MESH).into();
        }
        entry
    }

    pub(crate) fn text(&self, field: &str) -> &str {
        self.body[field].as_str().unwrap_or_default()
    }

    pub(crate) fn kind(&self) -> &str {
        self.text("type")
    }

    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind() == kind.name()
    }

    pub(crate) fn is_proxy(&self) -> bool {
        self.kind().parse().is_ok_and(Kind::is_proxy)
    }

    pub(crate) fn name(&self) -> &str {
        self.text("name")
    }

    /// Returns the mesh that the entry is imported with, or an empty string if it has none.
    pub(crate) fn mesh(&self) -> &str {
        if self.is(Kind::Mesh) { self.name() } else { self.text("mesh") }
    }

    pub(crate) fn label(&self, key: &str) -> Option<&str> {
        self.body["labels"][key].as_str()
    }

    /// Sets a label. Malformed labels are left for validation to reject.
    pub(crate) fn set_label(&mut self, key: &str, value: &str) {
        let labels = &mut self.body["labels"];
        if labels.is_null() || labels.is_object() {
            labels[key] = value.into();
        }
    }

    /// Returns whether this is a targetRef policy, even of an unsupported kind.
    pub(crate) fn has_target_ref(&self) -> bool {
        ["targetRef", "from", "to", "rules"]
            .iter()
            .any(|field| self.body["spec"].get(field).is_some())
    }

    pub(crate) fn is_shadow(&self) -> bool {
        self.has_target_ref() && self.label(labels::EFFECT) == Some("shadow")
    }

    pub(crate) fn is_written(&self) -> bool {
        self.outcome <= Outcome::Changed
    }

    /// Returns whether the import writes or deletes the resource.
    pub(crate) fn is_sent(&self) -> bool {
        self.outcome <= Outcome::Deleted
    }

    /// Returns the operation of a transaction.
    pub(crate) fn operation(&self) -> Value {
        let verb = if self.is_written() { "put" } else { "delete" };
        json!({ verb: self.body })
    }

    /// Returns the content of a Secret or GlobalSecret, if it is text.
    pub(crate) fn secret(&self) -> Option<String> {
        let data: String = self.text("data").split_ascii_whitespace().collect();
        String::from_utf8(STANDARD.decode(data).ok()?).ok()
    }

    pub(crate) fn mark(&mut self, outcome: Outcome, reason: impl Into<String>) {
        if outcome > self.outcome {
            self.outcome = outcome;
            self.reasons.clear();
        }
        if outcome == self.outcome {
            self.reasons.push(reason.into());
        }
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind(), self.name())
    }
}
