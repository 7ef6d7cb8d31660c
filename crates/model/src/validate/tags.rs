//! Validation of proxy tags and selector tags.

pub(super) use higuma_policy::tags::TagContext;

use super::Report;
use crate::spec::{PROTOCOL_TAG, SERVICE_TAG, Tags};
use crate::violation::path;

/// Kuma's protocols.
const PROTOCOLS: [&str; 5] = ["grpc", "http", "http2", "kafka", "tcp"];

/// Checks the number and syntax of tags.
pub(super) fn check(tags: &Tags, context: TagContext, at: &str, report: &mut Report) {
    higuma_policy::tags::check(tags, context, at, &mut report.violations);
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
