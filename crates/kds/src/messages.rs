//! Helpers to build and parse KDS discovery messages.

use envoy_types::pb::envoy::config::core::v3::{ControlPlane, Node};
use envoy_types::pb::envoy::service::discovery::v3 as discovery;
pub(crate) use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest as Request, DeltaDiscoveryResponse as Response,
};
use envoy_types::pb::google::protobuf::Any;
use envoy_types::pb::google::rpc::Status;
use higuma_model::message;
use prost::Message;

use crate::batch::{MAX_REASON_CHARS, MAX_VERDICTS, Verdict};
use crate::proto::higuma::Commit;
use crate::wire::Direction;

/// gRPC codes in a Commit NACK: rejected entirely, or applied except for the listed resources.
pub(crate) const FENCED: i32 = 9;
pub(crate) const PARTIALLY_APPLIED: i32 = 3;

const COMMIT: &str = "type.googleapis.com/higuma.Commit";
const VERDICT: &str = "type.googleapis.com/higuma.Verdict";

/// Five maximum-length UTF-8 fields and their tags.
const MAX_VERDICT_BYTES: usize = 5 * (4 * MAX_REASON_CHARS + 3);

const WILDCARD: &str = "*";

/// Builds a wildcard subscription. `node` identifies the zone in both directions.
pub(crate) fn subscription(direction: &Direction, type_url: &str) -> Request {
    message!(Request {
        node: node(direction),
        type_url: type_url.to_owned(),
        resource_names_subscribe: vec![WILDCARD.to_owned()],
    })
}

pub(crate) fn ack(direction: &Direction, type_url: &str, nonce: &str) -> Request {
    message!(Request {
        node: node(direction),
        type_url: type_url.to_owned(),
        response_nonce: nonce.to_owned(),
    })
}

/// Builds a NACK, which repeats the subscription.
pub(crate) fn nack(ack: Request, code: i32, message: String, verdicts: &[Verdict]) -> Request {
    let detail = |verdict: &Verdict| {
        message!(Any { type_url: VERDICT.to_owned(), value: verdict.encode_to_vec() })
    };
    let details = verdicts.iter().take(MAX_VERDICTS).map(detail).collect();
    message!(Request {
        resource_names_subscribe: vec![WILDCARD.to_owned()],
        error_detail: Some(message!(Status { code, message, details })),
        ..ack
    })
}

/// Summarizes rejected resources in one line.
pub(crate) fn summary(verdicts: &[Verdict]) -> String {
    let first = verdicts.iter().take(3);
    let details = first.map(|v| format!("{} {}.{}: {}", v.r#type, v.name, v.mesh, v.reason));
    format!("{} rejected: {}", verdicts.len(), details.collect::<Vec<_>>().join("; "))
}

pub(crate) fn decode_verdicts(status: &Status) -> Vec<Verdict> {
    let details = status.details.iter().take(MAX_VERDICTS);
    details
        .filter(|any| any.type_url == VERDICT && any.value.len() <= MAX_VERDICT_BYTES)
        .filter_map(|any| Verdict::decode(&*any.value).ok())
        .collect()
}

pub(crate) fn response(direction: &Direction, type_url: &str, nonce: String) -> Response {
    let identifier = match direction {
        Direction::ToZone(_) => "global".to_owned(),
        Direction::ToGlobal(zone) => zone.to_string(),
    };
    message!(Response {
        type_url: type_url.to_owned(),
        nonce,
        control_plane: Some(message!(ControlPlane { identifier })),
    })
}

pub(crate) fn commit_response(direction: &Direction, commit: &Commit, nonce: String) -> Response {
    let resource = message!(discovery::Resource {
        name: Commit::TYPE.to_owned(),
        version: commit.version.to_string(),
        resource: Some(message!(Any {
            type_url: COMMIT.to_owned(),
            value: commit.encode_to_vec(),
        })),
    });
    message!(Response { resources: vec![resource], ..response(direction, Commit::TYPE, nonce) })
}

/// Decodes the commit in a response of the Commit type.
pub(crate) fn decode_commit(response: &Response) -> Option<Commit> {
    let [resource] = response.resources.as_slice() else { return None };
    Commit::decode(&*resource.resource.as_ref()?.value).ok()
}

fn node(direction: &Direction) -> Option<Node> {
    Some(message!(Node { id: direction.zone().to_string() }))
}
