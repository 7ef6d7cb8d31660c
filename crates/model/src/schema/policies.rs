//! `selector.proto`, `traffic_permission.proto`, `traffic_route.proto` of `kuma.mesh.v1alpha1`.

use super::Shape::{Bool, List, Map, Message, Optional, Text, Uint32, Uint64};
use super::{Field, Shape, TAGS, field, unsupported};

const SELECTORS: Shape = List(&Message(&[field(1, "match", TAGS)]));

pub(super) const TRAFFIC_PERMISSION: &[Field] =
    &[field(1, "sources", SELECTORS), field(2, "destinations", SELECTORS)];

pub(super) const TRAFFIC_ROUTE: &[Field] = &[
    field(1, "sources", SELECTORS),
    field(2, "destinations", SELECTORS),
    field(3, "conf", Message(CONF)),
];

const CONF: &[Field] = &[
    field(1, "split", SPLIT),
    field(2, "load_balancer", Message(LOAD_BALANCER)),
    field(3, "destination", TAGS),
    unsupported(4, "http", List(&Message(HTTP))),
];

const SPLIT: Shape =
    List(&Message(&[field(1, "weight", Optional(&Uint32)), field(2, "destination", TAGS)]));

/// Defaults to round robin.
const LOAD_BALANCER: &[Field] = &[
    field(1, "round_robin", Message(&[])),
    unsupported(2, "least_request", Message(&[field(1, "choice_count", Uint32)])),
    unsupported(3, "ring_hash", Message(RING_HASH)),
    unsupported(4, "random", Message(&[])),
    unsupported(5, "maglev", Message(&[])),
];

const RING_HASH: &[Field] = &[
    field(1, "hash_function", Text),
    field(2, "min_ring_size", Uint64),
    field(3, "max_ring_size", Uint64),
];

const HTTP: &[Field] = &[
    field(1, "match", Message(HTTP_MATCH)),
    field(2, "modify", Message(HTTP_MODIFY)),
    field(3, "split", SPLIT),
    field(4, "destination", TAGS),
];

const HTTP_MATCH: &[Field] = &[
    field(1, "method", STRING_MATCHER),
    field(2, "path", STRING_MATCHER),
    field(3, "headers", Map(&STRING_MATCHER)),
];

const STRING_MATCHER: Shape =
    Message(&[field(1, "prefix", Text), field(2, "exact", Text), field(3, "regex", Text)]);

const HTTP_MODIFY: &[Field] = &[
    field(1, "path", Message(&[field(1, "rewritePrefix", Text), field(2, "regex", REGEX_REPLACE)])),
    field(2, "host", Message(&[field(1, "value", Text), field(2, "fromPath", REGEX_REPLACE)])),
    field(3, "requestHeaders", HEADERS),
    field(4, "responseHeaders", HEADERS),
];

const REGEX_REPLACE: Shape = Message(&[field(1, "pattern", Text), field(2, "substitution", Text)]);

const HEADERS: Shape = Message(&[
    field(
        1,
        "add",
        List(&Message(&[
            field(1, "name", Text),
            field(2, "value", Text),
            field(3, "append", Bool),
        ])),
    ),
    field(2, "remove", List(&Message(&[field(1, "name", Text)]))),
]);
