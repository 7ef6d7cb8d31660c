//! Compact storage for long-lived documents.

use std::sync::Arc;

use higuma_model::Document;
use serde_json::{Map, Value};

/// A document with its spec as JSON text, which needs a tenth of the memory of parsed values.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PackedDocument {
    /// The document without its spec.
    envelope: Document,
    spec: Arc<str>,
}

impl From<Document> for PackedDocument {
    fn from(mut document: Document) -> Self {
        let spec = Value::Object(std::mem::take(&mut document.spec)).to_string().into();
        Self { envelope: document, spec }
    }
}

impl PackedDocument {
    pub(crate) fn name(&self) -> &str {
        &self.envelope.name
    }

    pub(crate) fn unpack(&self) -> Document {
        let spec = serde_json::from_str::<Map<String, Value>>(&self.spec);
        let spec = spec.expect("invariant: the spec was serialized from a map");
        Document { spec, ..self.envelope.clone() }
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::testing::dataplane;

    use super::*;

    #[test]
    fn document_round_trips() {
        let document = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).document();
        assert!(!document.spec.is_empty());
        assert_eq!(PackedDocument::from(document.clone()).unpack(), document);
    }
}
