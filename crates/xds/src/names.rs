//! Names of Envoy clusters, SNIs, secrets and stats. They follow Kuma's conventions, for
//! compatibility with dashboards and Kuma zones.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use higuma_model::SniParts;
use higuma_model::spec::{Protocol, Tags};
use higuma_policy::Destination;
use higuma_policy::plan::{Collector, CollectorProtocol};
use higuma_policy::services::{ServiceId, ServiceKind, ServicePort};
use sha2::{Digest, Sha256};

pub(crate) const TCP_PROXY_FILTER: &str = "envoy.filters.network.tcp_proxy";
pub(crate) const RBAC_FILTER: &str = "envoy.filters.network.rbac";

/// The name of a cluster that never exists.
pub(crate) const NO_BACKEND: &str = "no-backend|";

const MIRROR_SUFFIX: &str = "|mirror";

/// The longest SNI that TLS clients send and Envoy accepts.
pub(crate) const MAX_SNI_BYTES: usize = 255;

/// Length of the hash that distinguishes a service's clusters. Collisions are infeasible.
const CLUSTER_HASH_BYTES: usize = 16;

/// Separates user-chosen names from generated parts. Tags cannot contain it, so a service name
/// never collides with another cluster.
const SEPARATOR: char = '|';

/// The clusters of a sidecar that keep Kuma's names, which are also valid service names, start with these.
const RESERVED_PREFIXES: [&str; 5] =
    ["direct_access:", "inbound:", "meshpassthrough:", "metrics:", "outbound:"];

/// The cluster that calls a pod at its own address, whichever services it has.
pub(crate) const PODS_CLUSTER: &str = "direct_access:|pods";

/// Returns a service's cluster name: the service name as in Kuma, plus a hash of `tags` if there
/// are any or the name is reserved. `tags` excludes the service tag.
pub(crate) fn cluster(service: &str, tags: &Tags) -> String {
    let is_reserved = RESERVED_PREFIXES.iter().any(|prefix| service.starts_with(prefix));
    if tags.is_empty() && !is_reserved {
        return service.to_owned();
    }
    let mut hash = Sha256::new();
    for text in tags.iter().flat_map(|(key, value)| [key, value]) {
        hash.update((text.len() as u64).to_be_bytes());
        hash.update(text);
    }
    format!("{service}{SEPARATOR}{}", hex::encode(&hash.finalize()[..CLUSTER_HASH_BYTES]))
}

/// Removes the hash from the [`stat`] name of a subset's [`cluster`].
pub(crate) fn without_subset(stat: &str) -> Option<&str> {
    let (service, hash) = stat.rsplit_once('_')?;
    (hash.len() == 2 * CLUSTER_HASH_BYTES).then_some(service)
}

/// Returns the cluster name of a local application.
pub(crate) fn application(host: IpAddr, port: u16, protocol: Protocol) -> String {
    let protocol = format!("{protocol:?}").to_lowercase();
    format!("application{SEPARATOR}{}{SEPARATOR}{protocol}", SocketAddr::new(host, port))
}

/// Returns the cluster name of a backend. Traffic to one without a destination fails, because its
/// cluster never exists.
pub(crate) fn backend(destination: Option<&Destination>) -> String {
    match destination {
        Some(Destination { service, tags }) => cluster(service, tags),
        None => NO_BACKEND.to_owned(),
    }
}

/// Returns the name of the cluster for the requests that are mirrored to the endpoints of `cluster`.
pub(crate) fn mirror(cluster: &str) -> String {
    format!("{cluster}{MIRROR_SUFFIX}")
}

pub(crate) fn is_mirror(cluster: &str) -> bool {
    cluster.ends_with(MIRROR_SUFFIX)
}

/// Returns the cluster name of an OpenTelemetry collector.
pub(crate) fn collector(Collector { host, port, protocol, .. }: &Collector) -> String {
    let kind = match protocol {
        CollectorProtocol::Grpc => "opentelemetry",
        CollectorProtocol::Http => "collector",
        CollectorProtocol::Https => "collector-tls",
    };
    format!("{kind}{SEPARATOR}{host}:{port}")
}

/// Returns a listener's name, which also appears in its stats.
pub(crate) fn listener(is_inbound: bool, (host, port): (IpAddr, u16)) -> String {
    format!("{}:{host}:{port}", if is_inbound { "inbound" } else { "outbound" })
}

/// The first route of an outbound, which rejects a host that HTTP/2 does not allow.
pub(crate) const INVALID_HOST_ROUTE: &str = "invalid-host";

/// The request header that marks a proxy's health check. A sidecar removes it from its application's requests.
pub(crate) const HEALTH_CHECK_HEADER: &str = "x-higuma-health-check";

/// The cluster that passes the connections to a VIP through to the host name behind it.
pub(crate) const PASSTHROUGH_BY_NAME: &str = "outbound:passthrough:host";

/// Returns the name of the internal listener that inspects the connections redirected to `host`, and of its cluster.
pub(crate) fn inspection(host: IpAddr) -> &'static str {
    if host.is_ipv4() { "outbound:inspection:ipv4" } else { "outbound:inspection:ipv6" }
}

/// Returns whether this is a name from [`inspection`].
pub(crate) fn is_inspection(name: &str) -> bool {
    name.starts_with("outbound:inspection:")
}

pub(crate) fn is_outbound_listener(name: &str) -> bool {
    name.starts_with("outbound:")
}

/// Returns the label, in endpoint metadata, of the instances that have all of `tags`.
pub(crate) fn host_label(tags: &Tags) -> String {
    /// Each endpoint repeats its labels, so longer ones are hashed.
    const MAX_BYTES: usize = 64;

    let pairs: Vec<String> = tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let label = pairs.join(",");
    if label.len() > MAX_BYTES { crate::config::digest(label.as_bytes()) } else { label }
}

/// Returns the name of the bootstrap cluster for the zone control plane.
pub(crate) fn control_plane() -> String {
    format!("control-plane{SEPARATOR}ads")
}

/// Returns the SNI that an ingress routes by: `service{mesh=m,tag=value}`, sorted by key, or
/// `aHASH.NAME.PORT.MESH.KIND` for a port of a resource.
pub(crate) fn sni(mesh: &str, service: &str, tags: &Tags) -> String {
    let Some(ServiceId { kind, name, port, .. }) = ServiceId::parse(service) else {
        return sni_with(mesh, service, tags, |text| text, |tag| tag);
    };
    let SniParts { hash, name, mesh } = SniParts::new(mesh, name);
    let kind = abbreviations(kind)[0];
    format!("a{hash:016x}.{name}.{port}.{mesh}.{kind}")
}

/// The name of an egress's cluster for one of several MeshServices that have the same [`sni`] in different zones. The
/// egress cannot change the SNI that their ingresses expect, so clients add the zone to their ALPN list instead.
pub(crate) struct ZonalSni<'a> {
    pub(crate) sni: &'a str,
    pub(crate) zone: &'a str,
}

impl<'a> ZonalSni<'a> {
    pub(crate) fn parse(cluster: &'a str) -> Option<Self> {
        cluster.split_once(SEPARATOR).map(|(sni, zone)| Self { sni, zone })
    }

    pub(crate) fn cluster(&self) -> String {
        format!("{}{SEPARATOR}{}", self.sni, self.zone)
    }
}

/// Returns the ALPN protocol that selects a [`ZonalSni`].
pub(crate) fn zone_alpn(zone: &str) -> String {
    format!("zone={zone}")
}

/// Returns Kuma's names for a kind in SNIs and in statistics.
fn abbreviations(kind: ServiceKind) -> [&'static str; 2] {
    match kind {
        ServiceKind::MeshService => ["ms", "msvc"],
        ServiceKind::MeshMultiZoneService => ["mzms", "mzsvc"],
        ServiceKind::MeshExternalService => ["mes", "extsvc"],
    }
}

/// Returns the name of a port's cluster in statistics, `MESH_NAME_NAMESPACE_ZONE_KIND_PORT`.
pub(crate) fn port_stat(mesh: &str, ServicePort { meta, spec, .. }: &ServicePort) -> String {
    let (name, namespace) = (meta.display_name(), meta.namespace().unwrap_or_default());
    let kind = abbreviations(meta.kind)[1];
    let zone = meta.zone.as_deref().unwrap_or_default();
    stat(&format!("{mesh}_{name}_{namespace}_{zone}_{kind}_{}", spec.port))
}

/// Returns the name of a service in host headers, statistics and access logs.
pub(crate) fn short(service: &Arc<str>) -> Arc<str> {
    ServiceId::parse(service).map_or_else(|| service.clone(), |id| id.name.into())
}

/// Returns a regular expression for the lowercase [`sni`] of every subset of `tags`.
pub(crate) fn subset_snis(mesh: &str, service: &str, tags: &Tags) -> String {
    let literal = |text: String| regex_syntax::escape(&text.to_ascii_lowercase());
    sni_with(mesh, service, tags, literal, |tag| format!("(?:{})?", literal(tag)))
}

/// The same for any tags.
pub(crate) fn any_subset_sni(mesh: &str, service: &str) -> String {
    let literal = |text: &str| regex_syntax::escape(&text.to_ascii_lowercase());
    format!(r"{}\{{(?:.*,)?mesh={}(?:,.*)?\}}", literal(service), literal(mesh))
}

/// Builds an SNI, passing each tag and its separator through `tag`, and the rest through `fixed`.
fn sni_with(
    mesh: &str,
    service: &str,
    tags: &Tags,
    fixed: impl Fn(String) -> String,
    tag: impl Fn(String) -> String,
) -> String {
    let (before, after): (Vec<_>, Vec<_>) = tags.iter().partition(|(key, _)| key.as_str() < "mesh");
    // A tag named `mesh` gets a name that no tag can have.
    let pair = |(key, value): &(&String, &String)| {
        format!("{key}{}={value}", if key.eq_ignore_ascii_case("mesh") { "+" } else { "" })
    };
    let mut parts = vec![fixed(format!("{service}{{"))];
    parts.extend(before.iter().map(|entry| tag(pair(entry) + ",")));
    parts.push(fixed(format!("mesh={mesh}")));
    parts.extend(after.iter().map(|entry| tag(format!(",{}", pair(entry)))));
    parts.push(fixed("}".to_owned()));
    parts.concat()
}

/// Sanitizes `name` for use in a stat name.
pub(crate) fn stat(name: &str) -> String {
    let keep = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    name.chars().map(|c| if keep(c) { c } else { '_' }).collect()
}

/// Returns the name of the cluster and the route table of an external service at an egress. No SNI of a
/// passthrough route ends like this, so a client cannot select the cluster directly.
pub(crate) fn at_egress(sni: &str) -> String {
    // The agent repeats the name in requests to Envoy's admin interface.
    if sni.len() > MAX_SNI_BYTES {
        return at_egress(&crate::config::digest(sni.as_bytes()));
    }
    format!("external|{sni}|")
}

/// Returns whether `name` comes from [`at_egress`].
pub(crate) fn is_at_egress(name: &str) -> bool {
    name.starts_with("external|") && name.ends_with('|')
}

/// Returns the name of the SDS secret with a proxy's certificate and key.
pub(crate) fn identity_secret(mesh: &str) -> String {
    format!("identity_cert:secret:{mesh}")
}

/// Returns the name of the SDS secret with a mesh's trust roots.
pub(crate) fn ca_secret(mesh: &str) -> String {
    format!("mesh_ca:secret:{mesh}")
}

/// Returns a service's SPIFFE ID, a URI SAN in its proxies' certificates.
pub(crate) fn spiffe_id(mesh: &str, service: &str) -> String {
    format!("spiffe://{mesh}/{service}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn cluster_is_named_after_service() {
        assert_eq!(cluster("backend", &tags(&[])), "backend");
        let subset = cluster("backend", &tags(&[("version", "v1")]));
        assert_eq!(subset, "backend|63acdb7eb64af305282f9beb816b942a");
        let local = application([127, 0, 0, 1].into(), 8080, Protocol::Http);
        assert_eq!(local, "application|127.0.0.1:8080|http");
    }

    proptest::proptest! {
        #[test]
        fn cluster_names_are_unique(
            sets in proptest::collection::vec(
                (
                    "[a-b.:|_/-]{1,3}|localhost:80",
                    proptest::collection::btree_map("[ab:/]{1,2}", "[ab:/]{1,2}", 0..3),
                ),
                2..40,
            ),
        ) {
            let is_valid = |service: &str| !service.contains(SEPARATOR);
            let mut seen = std::collections::BTreeMap::new();
            for set in sets.into_iter().filter(|(service, _)| is_valid(service)) {
                let name = cluster(&set.0, &set.1.clone().into());
                assert_ne!(name, application([127, 0, 0, 1].into(), 80, Protocol::Tcp));
                assert_ne!(name, control_plane());
                let first = seen.entry(name).or_insert_with(|| set.clone());
                assert_eq!(*first, set);
            }
        }
    }

    #[test]
    fn sni_matches_kuma() {
        assert_eq!(sni("default", "backend", &tags(&[])), "backend{mesh=default}");
        let subset = tags(&[("version", "v2"), ("kuma.io/zone", "east")]);
        assert_eq!(
            sni("default", "backend", &subset),
            "backend{kuma.io/zone=east,mesh=default,version=v2}"
        );
    }

    #[test]
    fn tag_named_mesh_has_its_own_sni() {
        assert_eq!(sni("m", "api", &tags(&[("mesh", "blue")])), "api{mesh=m,mesh+=blue}");
    }

    #[test]
    fn stat_names_are_sanitized() {
        assert_eq!(stat("localhost:80"), "localhost_80");
        assert_eq!(stat("a-b_c.d"), "a-b_c_d");
    }
}
