//! Compact storage for long-lived documents.

use std::sync::Arc;

use higuma_model::{Document, Labels, count_values};
use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec;
use serde_json::{Map, Value};

/// The fastest compression level, which suffices for repetitive lists of outbounds.
const LEVEL: u8 = 1;

/// Copying this much text takes about as long as validating one value.
const BYTES_PER_VALUE: usize = 256;

/// A document with its spec as compressed JSON. 100 outbounds take less than 1 kB.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PackedDocument {
    /// The document without its spec.
    envelope: Document,
    spec: Arc<[u8]>,
    weight: usize,
}

impl From<Document> for PackedDocument {
    fn from(mut document: Document) -> Self {
        let spec = Value::Object(std::mem::take(&mut document.spec));
        let json = spec.to_string();
        let weight = count_values(&spec) + document.labels.len() + json.len() / BYTES_PER_VALUE;
        Self { envelope: document, spec: compress_to_vec(json.as_bytes(), LEVEL).into(), weight }
    }
}

impl PackedDocument {
    pub(crate) fn labels(&self) -> &Labels {
        &self.envelope.labels
    }

    pub(crate) fn name(&self) -> &str {
        &self.envelope.name
    }

    /// Estimates the work of validating the document, in JSON values. An ordinary pod has fewer than 100.
    pub(crate) fn weight(&self) -> usize {
        self.weight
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
