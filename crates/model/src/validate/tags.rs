//! Validation of proxy tags and selector tags.

use super::Report;
use crate::spec::{PROTOCOL_TAG, SERVICE_TAG, Selector, Tags};
use crate::violation::path;

/// The context of a tag set, which determines the allowed values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TagContext {
    /// Tags that describe a proxy.
    Proxy,
    /// Tags that select proxies. Values may contain `/` or be the wildcard `*`.
    Selector,
}

/// Kuma's protocols.
const PROTOCOLS: [&str; 5] = ["grpc", "http", "http2", "kafka", "tcp"];

/// Maximum length of a tag name or value. Both appear in certificates, SNIs and cluster names.
const MAX_TAG_BYTES: usize = 255;

/// Maximum number of tags per proxy or selector. A zone ingress has a filter chain for each.
const MAX_TAGS: usize = 64;

/// Checks the number and syntax of tags.
pub(super) fn check(tags: &Tags, context: TagContext, at: &str, report: &mut Report) {
    let common = |c: u8| c.is_ascii_alphanumeric() || b".-_:".contains(&c);
    if tags.len() > MAX_TAGS {
        report.reject(at, format!("has {} tags; at most {MAX_TAGS} are allowed", tags.len()));
    }
    for (key, value) in tags {
        let field = path::key(at, key);
        for (part, text) in [("name", key), ("value", value)] {
            if text.len() > MAX_TAG_BYTES {
                let len = text.len();
                let reason =
                    format!("tag {part} has {len} bytes; at most {MAX_TAG_BYTES} are allowed");
                report.reject(&field, reason);
            }
        }
        if key.is_empty() {
            report.reject(&field, "tag name cannot be empty");
        } else if !key.bytes().all(|c| common(c) || c == b'/') {
            report.reject(&field, "tag name may contain only letters, digits and . - _ : /");
        }
        let selector = context == TagContext::Selector;
        if value.is_empty() {
            report.reject(&field, "tag value cannot be empty");
        } else if selector && value != "*" && !value.bytes().all(|c| common(c) || c == b'/') {
            let reason = "tag value must be * or contain only letters, digits and . - _ : /";
            report.reject(&field, reason);
        } else if !selector && !value.bytes().all(common) {
            report.reject(&field, "tag value may contain only letters, digits and . - _ :");
        }
    }
}

/// Checks the tags and requires a service tag.
pub(super) fn check_with_service(tags: &Tags, context: TagContext, at: &str, report: &mut Report) {
    check(tags, context, at, report);
    if !tags.contains_key(SERVICE_TAG) {
        report.reject(path::key(at, SERVICE_TAG), "tag has to exist");
    }
}

/// Checks a proxy's protocol tag, if there is one.
pub(super) fn check_protocol(tags: &Tags, at: &str, report: &mut Report) {
    let Some(protocol) = tags.get(PROTOCOL_TAG) else { return };
    let field = path::key(at, PROTOCOL_TAG);
    if !PROTOCOLS.contains(&protocol.as_str()) {
        report.reject(&field, format!("must be one of {}", PROTOCOLS.join(", ")));
    } else if protocol == "kafka" {
        let text = format!("Higuma proxies {protocol} as plain TCP");
        report.warn(&field, &text);
    }
}

/// Checks that there is at least one selector and that none is empty.
pub(super) fn check_selectors(selectors: &[Selector], at: &str, report: &mut Report) {
    if selectors.is_empty() {
        report.reject(at, "must have at least one element");
    }
    for (index, selector) in selectors.iter().enumerate() {
        let field = path::field(&path::index(at, index), "match");
        if selector.tags.is_empty() {
            report.reject(&field, "must have at least one tag");
        }
        check(&selector.tags, TagContext::Selector, &field, report);
    }
}
