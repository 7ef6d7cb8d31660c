//! A fixture for evaluating policies, written in YAML, against one proxy.

mod merging;
mod permissions;
mod scope;

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::*;
use crate::kind::{SpecSource, part};
use crate::kinds::*;
use crate::plan::Limit;
use crate::{Inbound, Labels, Metadata, NAMESPACE_LABEL, Origin, Proxy, Tags};

const KINDS: [&PolicyKind; 12] = [
    &MESH_ACCESS_LOG,
    &MESH_HTTP_ROUTE,
    &MESH_RATE_LIMIT,
    &MESH_RETRY,
    &MESH_TCP_ROUTE,
    &MESH_TIMEOUT,
    &MESH_TRAFFIC_PERMISSION,
    &RETRY,
    &TIMEOUT,
    &TRAFFIC_LOG,
    &TRAFFIC_PERMISSION,
    &TRAFFIC_ROUTE,
];

fn yaml(text: &str) -> Value {
    serde_saphyr::from_str(&text.replace("SERVICE", "kuma.io/service")).unwrap()
}

/// The policies of a mesh, and a proxy `api-1` in zone `east`.
struct Fixture {
    policies: Policies<usize>,
    zone: &'static str,
    labels: Labels,
    /// The ports of the proxy's inbounds. Port 9000 is named `admin`.
    ports: Vec<u16>,
    tags: Tags,
}

/// Every service has HTTP instances, in zone `east` and in the namespace of its own name, except
/// that `db` is TCP, `rpc` is gRPC and `ghost` has none. In `west`, `shared` is in another namespace.
/// `twin` also runs in `north`.
impl Services for Fixture {
    fn protocol(&self, service: &str) -> Option<Protocol> {
        match service {
            "ghost" => None,
            "db" => Some(Protocol::Tcp),
            "rpc" => Some(Protocol::Grpc),
            _ => Some(Protocol::Http),
        }
    }

    fn exists(&self, service: &str) -> bool {
        service != "ghost"
    }

    fn runs_in(&self, service: &str, namespace: &str, zone: Option<&str>) -> bool {
        let home = Destination::namespace_of(service).unwrap_or(service);
        let is_home = |zone| zone == "east" || service == "twin" && zone == "north";
        self.exists(service) && home == namespace && zone.is_none_or(is_home)
    }

    fn namespaces(&self, service: &str) -> BTreeSet<String> {
        [service.to_owned()].into()
    }

    fn other_zones(&self, service: &str, zone: &str) -> Vec<Arc<str>> {
        if service != "twin" || zone == self.zone {
            return Vec::new();
        }
        ["east", "north"].into_iter().filter(|other| *other != zone).map(Arc::from).collect()
    }

    fn runs_locally_outside(&self, service: &str, _: &str) -> bool {
        service == "shared" && self.zone == "west"
    }
}

impl Fixture {
    /// Each policy is `KIND NAME [KEY=VALUE…]: SPEC`, where the keys are `zone`, `namespace` and
    /// `created`. Without a zone, the global control plane owns it.
    fn new(policies: &[&str]) -> Self {
        let mut all = Policies::default();
        for (index, text) in policies.iter().enumerate() {
            let (head, spec) = text.split_once(": ").unwrap();
            let words: Vec<&str> = head.split(' ').collect();
            let option =
                |key: &str| words.iter().find_map(|w| w.strip_prefix(key)?.strip_prefix('='));
            let kind = KINDS.into_iter().find(|kind| kind.name == words[0]).unwrap();
            let labels = option("namespace").map(|name| (NAMESPACE_LABEL.into(), name.into()));
            let meta = Metadata {
                name: words[1],
                stored_name: words[1],
                origin: option("zone").map_or(Origin::Global, |zone| Origin::Zone(zone.into())),
                labels: &labels.into_iter().collect(),
                created: option("created").map_or(0, |time| time.parse().unwrap()),
            };
            match Policy::new(kind, meta, &yaml(spec).to_string().into()) {
                Ok(policy) => all.insert(index, Arc::new(policy)),
                // A zone skips such a policy.
                Err(violation) => assert!(violation.reason.contains("producer"), "{violation:?}"),
            }
        }
        let tags = part(&yaml("{SERVICE: api, version: v1}"));
        Self { policies: all, zone: "east", labels: Labels::new(), ports: vec![8080], tags }
    }

    fn label(mut self, key: &str, value: &str) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    fn evaluate<T>(
        &self,
        plan: impl FnOnce(&Selector<'_>, Context<'_>, &mut Report) -> T,
    ) -> (T, Report) {
        let name = |port: &u16| if *port == 9000 { "admin" } else { "" };
        let inbounds = self.ports.iter().map(|port| Inbound {
            address: "",
            port: *port,
            name: name(port),
            tags: &self.tags,
        });
        let (zone, labels, inbounds) = (self.zone, &self.labels, inbounds.collect());
        let proxy = Proxy { name: "api-1", zone, labels, is_gateway: false, inbounds };
        let (cx, mut report) =
            (Context { mesh: &MeshContext::default(), services: self }, Report::detailed());
        (plan(&self.policies.selector(&proxy), cx, &mut report), report)
    }

    fn inbound(&self, index: usize) -> (InboundPlan, Report) {
        self.evaluate(|policies, cx, report| {
            policies.inbound(index).inbound("api", Protocol::Http, cx, report)
        })
    }

    fn outbound(&self, service: &str) -> (OutboundPlan, Report) {
        let destination = Destination { service: service.into(), tags: Tags::new() };
        self.evaluate(|policies, cx, report| {
            policies.outbound(service, self).outbound(&destination, cx, report)
        })
    }

    /// Returns the request timeout of the last route to `service`, in seconds.
    fn request_timeout(&self, service: &str) -> Option<u64> {
        seconds(self.outbound(service).0.routes.last().unwrap().timeouts.request)
    }
}

fn seconds(limit: Limit) -> Option<u64> {
    match limit {
        Limit::After(time) => Some(Duration::as_secs(&time)),
        Limit::Never => None,
    }
}

/// Returns `FIELD=VALUE(POLICY)` for each field that a policy set.
fn settings(report: &Report) -> String {
    let fields =
        report.effective.iter().flatten().flat_map(|Effective { conf, origins, .. }| {
            origins.iter().map(move |(path, policy)| {
                let value =
                    conf.pointer(&format!("/{}", path.replace('.', "/"))).and_then(Value::as_str);
                format!("{path}={}({})", value.unwrap_or("…"), policy.name)
            })
        });
    fields.collect::<Vec<_>>().join(" ")
}

fn notes(report: &Report) -> Vec<String> {
    report.notes.iter().map(|note| format!("{}: {}", note.policy, note.message)).collect()
}

#[test]
fn reports_every_violation_with_its_path() {
    let to = |conf: &str| format!("{{to: [{{targetRef: {{kind: Mesh}}, default: {conf}}}]}}");
    let rule = |rule: &str| {
        format!("{{to: [{{targetRef: {{kind: MeshService, name: a}}, rules: [{rule}]}}]}}")
    };
    for (kind, spec, fields) in [
        (&MESH_TIMEOUT, "{}".to_owned(), &[""][..]),
        (&MESH_TIMEOUT, "{to: [{default: {idleTimeout: 1h}}]}".into(), &["to[0].targetRef"]),
        (&MESH_TIMEOUT, to("{}"), &["to[0].default"]),
        (
            &MESH_TIMEOUT,
            "{targetRef: {kind: MeshGateway, name: g}, to: [{targetRef: {kind: MeshSubset}, default: \
             {connectionTimeout: 0s, http: {requestTimeout: 15}}}, {targetRef: {kind: Mesh, name: a}, \
             default: {}}], rules: [{matches: [{}], default: {idleTimeout: 1h}}]}".into(),
            &[
                "targetRef.kind", "to[0].targetRef.kind", "to[0].default.connectionTimeout",
                "to[0].default.http.requestTimeout", "to[1].targetRef.name", "to[1].default",
                "rules[0].matches[0]", "rules[0].default.idleTimeout",
            ],
        ),
        (&MESH_TRAFFIC_PERMISSION, "{from: [{targetRef: {kind: Mesh}, default: {}}]}".into(), &["from[0].default.action"]),
        (
            &MESH_TRAFFIC_PERMISSION,
            "{targetRef: {kind: MeshSubset, tags: {team: '*'}}, rules: [{default: {}}, {default: {deny: [{}, \
             {sni: {}}, {spiffeID: {type: Exact, value: 'spiffe://m//web'}}]}}]}".into(),
            &[
                r#"targetRef.tags["team"]"#, "rules[1].default.deny[1].sni",
                "rules[1].default.deny[2].spiffeID.value", "rules[0].default", "rules[1].default.deny[0]",
            ],
        ),
        (
            &MESH_HTTP_ROUTE,
            rule("{matches: [{path: {type: RegularExpression, value: '(open'}, method: get}], default: \
                {backendRefs: [{kind: MeshService, name: a, namespace: b}], filters: [{type: URLRewrite}]}}"),
            &[
                "to[0].rules[0].matches[0].method", "to[0].rules[0].matches[0].path.value",
                "to[0].rules[0].default.filters[0].urlRewrite", "to[0].rules[0].default.backendRefs[0].port",
            ],
        ),
        (
            &MESH_ACCESS_LOG,
            to("{backends: [{type: File, file: {path: a, format: {type: Plain, plain: '%OTHER%'}}}]}"),
            &["to[0].default.backends[0].file.format.plain", "to[0].default.backends[0].file.path"],
        ),
        (
            &MESH_RETRY,
            to("{http: {retryOn: [5XX], backOff: {baseInterval: 2s, maxInterval: 1s}}, grpc: {}}"),
            &["to[0].default.grpc", "to[0].default.http.backOff.maxInterval", "to[0].default.http.retryOn[0]"],
        ),
    ] {
        let violations = kind.parse(&yaml(&spec), SpecSource::User).violations;
        let found: Vec<_> = violations.iter().map(|violation| &violation.field).collect();
        assert_eq!(found, fields, "{spec}: {violations:?}");
    }
}

#[test]
fn canonical_form_is_stable() {
    let selectors = r#""sources":[{"match":{"a":"1","kuma.io/service":"*"}}]"#;
    for (kind, spec, canonical, unknown) in [
        (
            &MESH_TIMEOUT,
            "{from: [], to: [{default: {tcp: 1, idleTimeout: 60s}, targetRef: {kind: Mesh}}]}",
            r#"{"to":[{"targetRef":{"kind":"Mesh"},"default":{"idleTimeout":"1m0s"}}]}"#.to_owned(),
            &["to[0].default.tcp"][..],
        ),
        (
            &MESH_TRAFFIC_PERMISSION,
            "{from: [{targetRef: {kind: Mesh}, default: {action: ALLOW}}]}",
            r#"{"from":[{"targetRef":{"kind":"Mesh"},"default":{"action":"Allow"}}]}"#.to_owned(),
            &[],
        ),
        (
            &TRAFFIC_ROUTE,
            "{conf: {load_balancer: {roundRobin: {}}, split: [{weight: '0', destination: {}}]}, \
             sources: [{match: {SERVICE: '*', a: '1'}}]}",
            format!(
                r#"{{{selectors},"conf":{{"split":[{{"weight":0}}],"loadBalancer":{{"roundRobin":{{}}}}}}}}"#
            ),
            &[],
        ),
    ] {
        let parsed = kind.parse(&yaml(spec), SpecSource::Stored);
        assert_eq!((parsed.canonical.to_string(), &parsed.violations[..]), (canonical, &[][..]));
        assert_eq!(parsed.unknown, unknown);
        assert_eq!(kind.parse(&parsed.canonical, SpecSource::Stored).canonical, parsed.canonical);
    }
}
