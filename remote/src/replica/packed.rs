//! Compact storage for long-lived documents.

use std::sync::Arc;

use higuma_model::{Document, Labels};
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec;
use serde_json::{Map, Value};

/// The fastest compression level, which suffices for repetitive lists of outbounds.
const LEVEL: u8 = 1;

/// A document with its spec as compressed JSON. 100 outbounds take less than 1 kB.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PackedDocument {
    /// The document without its spec.
    envelope: Document,
    spec: Arc<[u8]>,
}

impl From<Document> for PackedDocument {
    fn from(mut document: Document) -> Self {
        let spec = Value::Object(std::mem::take(&mut document.spec)).to_string();
        Self { envelope: document, spec: compress_to_vec(spec.as_bytes(), LEVEL).into() }
    }
}

impl PackedDocument {
    pub(crate) fn labels(&self) -> &Labels {
        &self.envelope.labels
    }

    pub(crate) fn name(&self) -> &str {
        &self.envelope.name
    }

    pub(crate) fn unpack(&self) -> Document {
        let json = decompress_to_vec(&self.spec).expect("invariant: the spec was compressed");
        let spec = serde_json::from_slice::<Map<String, Value>>(&json);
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
