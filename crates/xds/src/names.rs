//! Names that Envoy sees: clusters, SNIs, secrets, statistics. Kuma's (`names`, `SNI`), so that
//! dashboards and a Kuma zone on the other side understand them.

use std::net::{IpAddr, SocketAddr};

use higuma_model::spec::{Protocol, Tags};
use sha2::{Digest, Sha256};

/// The most bytes of an SNI: what TLS clients send and what Envoy's validation lets pass.
pub(crate) const MAX_SNI_BYTES: usize = 255;

/// Bytes of the hash that tells clusters of one service apart; nobody finds two tag sets with one.
const CLUSTER_HASH_BYTES: usize = 16;

/// Parts the names that users choose from what is added here: no tag may hold it, so no service,
/// whatever it is called, has the cluster of another one or of an application.
const MARK: char = '|';

/// The cluster of a service: its name, as in Kuma; narrowed by tags (`tags` without the service's own)
/// with their hash.
pub(crate) fn cluster(service: &str, tags: &Tags) -> String {
    if tags.is_empty() {
        return service.to_owned();
    }
    let mut hash = Sha256::new();
    for text in tags.iter().flat_map(|(key, value)| [key, value]) {
        hash.update((text.len() as u64).to_be_bytes());
        hash.update(text);
    }
    format!("{service}{MARK}{}", hex::encode(&hash.finalize()[..CLUSTER_HASH_BYTES]))
}

/// The cluster of an application beside a proxy.
pub(crate) fn application(host: IpAddr, port: u16, protocol: Protocol) -> String {
    let protocol = format!("{protocol:?}").to_lowercase();
    format!("application{MARK}{}{MARK}{protocol}", SocketAddr::new(host, port))
}

/// The cluster of the zone's control plane, of an Envoy's bootstrap.
pub(crate) fn control_plane() -> String {
    format!("control-plane{MARK}ads")
}

/// What a client asks an ingress for: `service{mesh=m,tag=value}`, tags in the order of keys.
pub(crate) fn sni(mesh: &str, service: &str, tags: &Tags) -> String {
    let mut all = tags.clone();
    all.insert("mesh".to_owned(), mesh.to_owned());
    let pairs: Vec<String> = all.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("{service}{{{}}}", pairs.join(","))
}

/// A name as a part of a statistic's name.
pub(crate) fn stat(name: &str) -> String {
    let keep = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    name.chars().map(|c| if keep(c) { c } else { '_' }).collect()
}

/// The SDS secret with the certificate and the key of a proxy.
pub(crate) fn identity_secret(mesh: &str) -> String {
    format!("identity_cert:secret:{mesh}")
}

/// The SDS secret with the roots of trust of a mesh.
pub(crate) fn ca_secret(mesh: &str) -> String {
    format!("mesh_ca:secret:{mesh}")
}

/// The identity of a service, a URI of its proxies' certificates.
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
    fn a_service_has_the_cluster_of_its_name() {
        assert_eq!(cluster("backend", &tags(&[])), "backend");
        let narrowed = cluster("backend", &tags(&[("version", "v1")]));
        assert_eq!(narrowed, "backend|63acdb7eb64af305282f9beb816b942a");
        let local = application([127, 0, 0, 1].into(), 8080, Protocol::Http);
        assert_eq!(local, "application|127.0.0.1:8080|http");
    }

    proptest::proptest! {
        /// Whatever users choose for names, keys and values: two clusters of one name are one.
        #[test]
        fn no_two_clusters_share_a_name(
            sets in proptest::collection::vec(
                (
                    "[a-b.:|_/-]{1,3}|localhost:80",
                    proptest::collection::btree_map("[ab:/]{1,2}", "[ab:/]{1,2}", 0..3),
                ),
                2..40,
            ),
        ) {
            let legal = |service: &str| !service.contains(MARK);
            let mut seen = std::collections::BTreeMap::new();
            for set in sets.into_iter().filter(|(service, _)| legal(service)) {
                let name = cluster(&set.0, &set.1.clone().into());
                assert_ne!(name, application([127, 0, 0, 1].into(), 80, Protocol::Tcp));
                assert_ne!(name, control_plane());
                let first = seen.entry(name).or_insert_with(|| set.clone());
                assert_eq!(*first, set);
            }
        }
    }

    #[test]
    fn snis_are_kumas() {
        assert_eq!(sni("default", "backend", &tags(&[])), "backend{mesh=default}");
        let narrowed = tags(&[("version", "v2"), ("kuma.io/zone", "east")]);
        assert_eq!(
            sni("default", "backend", &narrowed),
            "backend{kuma.io/zone=east,mesh=default,version=v2}"
        );
    }

    #[test]
    fn statistics_have_plain_names() {
        assert_eq!(stat("localhost:80"), "localhost_80");
        assert_eq!(stat("a-b_c.d"), "a-b_c_d");
    }
}
