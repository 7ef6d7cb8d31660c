//! Keeps a caller's timeouts from ejecting instances.
//!
//! Envoy's router reports a request timeout and a per-try timeout to outlier detection with the status that it
//! would respond with. Its only setting for that status is the header `x-envoy-upstream-rq-timeout-alt-response`,
//! which selects 204. An outbound therefore sets this header, and turns the local reply back into a 504. Both happen
//! in the connection manager, so that no update can separate them.

use envoy_types::pb::envoy::extensions::filters::network::http_connection_manager::v3 as hcm;
use higuma_model::message;
use serde_json::Value;

use super::message::{inline_text, uint32};
use super::{failures, mutation};

const FILTER: &str = "higuma.timeouts";
const ALTERNATE_STATUS_HEADER: &str = "x-envoy-upstream-rq-timeout-alt-response";
const GATEWAY_TIMEOUT: u32 = 504;
/// Envoy's own body for a timeout.
const BODY: &str = "upstream request timeout";

/// Hides the timeouts of an outbound from outlier detection.
pub(super) fn hide_from_outlier_detection(manager: &mut hcm::HttpConnectionManager) {
    let mutations = vec![mutation::set(ALTERNATE_STATUS_HEADER, "true")];
    manager.http_filters.insert(0, mutation::filter(FILTER, mutations));

    let mapper = message!(hcm::ResponseMapper {
        filter: Some(failures::timeout()),
        status_code: uint32(GATEWAY_TIMEOUT),
        body: Some(inline_text(BODY.to_owned())),
    });
    manager.local_reply_config.get_or_insert_default().mappers.push(mapper);
}

/// Restores Envoy's own timeouts wherever a patch has changed the mappers of local replies. Otherwise a timeout could
/// reach the caller as a 204, or miss the patch's mapper. `listener` is an Envoy listener as JSON.
pub(crate) fn yield_to_patched_replies(listener: &mut Value) {
    let is_own = |mapper: &Value| {
        mapper["statusCode"] == GATEWAY_TIMEOUT && mapper["body"]["inlineString"] == BODY
    };

    for chain in list(listener, "/filterChains").into_iter().flatten() {
        for manager in list(chain, "/filters").into_iter().flatten() {
            if let Some(mappers) = list(manager, "/typedConfig/localReplyConfig/mappers") {
                if matches!(&mappers[..], [only] if is_own(only)) {
                    continue;
                }
                mappers.retain(|mapper| !is_own(mapper));
            }
            if let Some(filters) = list(manager, "/typedConfig/httpFilters") {
                filters.retain(|filter| filter["name"] != FILTER);
            }
        }
    }
}

fn list<'a>(value: &'a mut Value, pointer: &str) -> Option<&'a mut Vec<Value>> {
    value.pointer_mut(pointer)?.as_array_mut()
}
