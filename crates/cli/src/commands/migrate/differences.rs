//! The accepted resources that behave differently in Higuma. `docs/reference/kuma-compatibility.md`
//! has the details.

use serde_json::Value;

use crate::commands::import::Entry;

/// The resources that a difference applies to.
enum When {
    Always,
    /// One of these is the name of a field, or a string value, at any depth.
    Mentions(&'static [&'static str]),
    /// The mesh has no resource of these kinds.
    MeshLacks(&'static [&'static str]),
    /// The mesh also has a resource of these kinds.
    MeshHas(&'static [&'static str]),
}

use When::{Always, Mentions, MeshHas, MeshLacks};

/// The kinds, separated by spaces, the condition and the difference.
const DIFFERENCES: &[(&str, When, &str)] = &[
    (
        "Mesh",
        MeshLacks(&["MeshTimeout", "Timeout"]),
        "requests have no default timeout; Kuma's is 15 seconds",
    ),
    (
        "Mesh",
        MeshLacks(&["MeshRetry", "Retry"]),
        "requests that reached no application are retried by default; so are safe requests that lost their connection, unless skipCreatingInitialPolicies has MeshRetry or *",
    ),
    (
        "Mesh",
        Mentions(&["Exclusive", "ReachableBackends"]),
        ".mesh names and outbounds with tags keep working in every meshServices mode",
    ),
    (
        "Mesh",
        Mentions(&["zoneEgress"]),
        "the zone egress also carries calls to MeshServices, and has no access logs, traces or patches",
    ),
    (
        "Dataplane",
        Mentions(&["redirectPortOutbound"]),
        "a transparent proxy gets only the destinations that permissions allow, and its host needs `higuma install transparent-proxy`",
    ),
    (
        "TrafficPermission",
        Mentions(&["*"]),
        "a source tag with the value * requires the caller to have that tag",
    ),
    (
        "MeshTrafficPermission",
        Mentions(&["rules"]),
        "both from and rules apply, and a denial in either wins; Kuma ignores from where rules apply",
    ),
    ("MeshTrafficPermission", Mentions(&["Prefix"]), "SPIFFE prefixes match whole path segments"),
    (
        "MeshHTTPRoute",
        Mentions(&["backendRefs"]),
        "a backend without instances fails its share of the requests; Kuma uses another backend",
    ),
    (
        "MeshHTTPRoute TrafficRoute",
        Mentions(&["path", "rewrite"]),
        "paths are not normalized: a request with . or .. segments gets 400",
    ),
    (
        "MeshHTTPRoute",
        Mentions(&["ReplacePrefixMatch"]),
        "ReplacePrefixMatch keeps the slash after the prefix",
    ),
    (
        "MeshHTTPRoute MeshTCPRoute",
        Mentions(&["producer"]),
        "a producer route can use only the backends of its own namespace and zone",
    ),
    (
        "TrafficRoute",
        Always,
        "an outbound without a TrafficRoute goes to its own service; Kuma closes it",
    ),
    (
        "TrafficRoute",
        MeshHas(&["MeshHTTPRoute", "MeshTCPRoute"]),
        "a newer route overrides it only on the outbounds that the route selects",
    ),
    ("Timeout", MeshHas(&["MeshTimeout"]), OVERRIDDEN),
    ("Retry", MeshHas(&["MeshRetry"]), OVERRIDDEN),
    ("TrafficLog", MeshHas(&["MeshAccessLog"]), OVERRIDDEN),
    ("TrafficTrace", MeshHas(&["MeshTrace"]), OVERRIDDEN),
    ("CircuitBreaker", MeshHas(&["MeshCircuitBreaker"]), OVERRIDDEN),
    ("HealthCheck", MeshHas(&["MeshHealthCheck"]), OVERRIDDEN),
    ("FaultInjection", MeshHas(&["MeshFaultInjection"]), OVERRIDDEN),
    ("RateLimit", MeshHas(&["MeshRateLimit"]), OVERRIDDEN),
    ("ProxyTemplate", MeshHas(&["MeshProxyPatch"]), OVERRIDDEN),
    (
        "MeshProxyPatch ProxyTemplate",
        Always,
        "Higuma's Envoy resources differ from Kuma's, so check that each patch still matches",
    ),
    (
        "MeshAccessLog",
        Mentions(&["producer"]),
        "a producer MeshAccessLog is skipped unless it writes to /dev/stdout",
    ),
    (
        "MeshService",
        Mentions(&["dataplaneRef"]),
        "a selector by Dataplane name does not select the mirrors of the other side's proxies",
    ),
    (
        "MeshExternalService",
        Always,
        "it needs no egress, and with a global control plane it must be applied there",
    ),
    (
        "ExternalService",
        Always,
        "in a mesh with mTLS it always needs a permission, and without caCert it is verified with the host's CAs",
    ),
    (
        "VirtualOutbound",
        Always,
        "a host name belongs to one service, even if another uses a different port",
    ),
    (
        "MeshIdentity",
        Always,
        "it turns on mTLS for its whole mesh, and all zones share its root CA",
    ),
    (
        "MeshTrust",
        Always,
        "it admits callers only by permissions that name their IDs, and does not make proxies trust servers",
    ),
];

const OVERRIDDEN: &str =
    "it is ignored wherever a policy of its successor kind applies; in Kuma, both may apply";

/// Returns the differences that apply to a resource. `mesh` has the resources of its mesh.
pub(super) fn find<'a>(
    entry: &'a Entry,
    mesh: &'a [Entry],
) -> impl Iterator<Item = &'static str> + 'a {
    let has = |kinds: &[&str]| mesh.iter().any(|other| kinds.contains(&other.kind()));
    let applies = move |(kinds, when, _): &&(&str, When, &str)| {
        kinds.split(' ').any(|kind| kind == entry.kind())
            && match when {
                Always => true,
                Mentions(words) => mentions(&entry.body, words),
                MeshLacks(kinds) => !has(kinds),
                MeshHas(kinds) => has(kinds),
            }
    };
    DIFFERENCES.iter().filter(applies).map(|(.., difference)| *difference)
}

fn mentions(value: &Value, words: &[&str]) -> bool {
    match value {
        Value::String(text) => words.contains(&&**text),
        Value::Array(items) => items.iter().any(|item| mentions(item, words)),
        Value::Object(fields) => {
            fields.iter().any(|(name, it)| words.contains(&&**name) || mentions(it, words))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use higuma_model::Kind;

    use super::*;

    #[test]
    fn names_only_existing_kinds() {
        for (kinds, when, _) in DIFFERENCES {
            let others = if let MeshHas(others) | MeshLacks(others) = when { *others } else { &[] };
            for kind in kinds.split(' ').chain(others.iter().copied()) {
                assert!(kind.parse::<Kind>().is_ok(), "{kind}");
            }
        }
    }
}
