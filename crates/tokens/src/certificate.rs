//! Dataplane claims in client certificates, encoded as a URI of the form
//! `higuma://mesh/MESH/dataplane/NAME?TAG=VALUE&TAG=VALUE`.

use std::collections::BTreeMap;

use higuma_model::PROXY_URI_PREFIX;
use ipnet::IpNet;

use crate::dataplane::DataplaneClaims;
use crate::validity::Validity;

const NAME_SEPARATOR: &str = "/dataplane/";
/// Query items without a value. Older versions reject such a certificate rather than ignore the restriction.
const STRICT_TAGS: &str = "strict-tags";
const STRICT_LABELS: &str = "strict-labels";
/// Precedes a network. Such an item has no value either.
const ADDRESS_PREFIX: &str = "address:";

/// Builds the certificate URI for a proxy and its allowed tag values. See
/// [`DataplaneClaims::strict_tags`] and [`DataplaneClaims::addresses`].
pub fn dataplane_uri(
    mesh: &str,
    name: &str,
    tags: &BTreeMap<String, Vec<String>>,
    strict_tags: bool,
    addresses: &[IpNet],
) -> String {
    let values = |(tag, values): (&String, &Vec<String>)| {
        values.iter().map(|value| format!("{tag}={value}")).collect::<Vec<_>>()
    };
    let mut query: Vec<_> = tags.iter().flat_map(values).collect();
    if strict_tags {
        query.extend([STRICT_TAGS, STRICT_LABELS].map(str::to_owned));
    }
    query.extend(addresses.iter().map(|network| format!("{ADDRESS_PREFIX}{network}")));
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{PROXY_URI_PREFIX}{mesh}{NAME_SEPARATOR}{name}{separator}{}", query.join("&"))
}

impl DataplaneClaims {
    /// Parses the claims in a certificate's URIs, or returns `None` if there is no valid proxy URI.
    /// `serial` is the ID for revocation, and `expires_at` is in Unix seconds.
    pub fn from_certificate(uris: &[String], serial: String, expires_at: i64) -> Option<Self> {
        let uri = uris.iter().find_map(|uri| uri.strip_prefix(PROXY_URI_PREFIX))?;
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        let (mesh, name) = path.split_once(NAME_SEPARATOR)?;
        if mesh.is_empty() || name.is_empty() {
            return None;
        }
        let mut tags = BTreeMap::<String, Vec<String>>::new();
        let mut addresses = Vec::new();
        for item in query.split('&') {
            if let Some((tag, value)) = item.split_once('=') {
                tags.entry(tag.to_owned()).or_default().push(value.to_owned());
            } else if !["", STRICT_TAGS, STRICT_LABELS].contains(&item) {
                let network = item.strip_prefix(ADDRESS_PREFIX)?;
                addresses.push(network.parse().ok()?);
            }
        }

        Some(Self {
            name: name.to_owned(),
            mesh: mesh.to_owned(),
            tags,
            strict_tags: query.split('&').any(|item| item == STRICT_TAGS),
            strict_labels: query.split('&').any(|item| item == STRICT_LABELS),
            addresses,
            kind: String::new(),
            workload: String::new(),
            validity: Validity { exp: expires_at, nbf: 0, iat: 0, jti: serial },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_uri_round_trips() {
        let values = ["web", "api"].map(str::to_owned).to_vec();
        for tags in [BTreeMap::new(), BTreeMap::from([("kuma.io/service".to_owned(), values)])] {
            let strict = !tags.is_empty();
            let addresses = ["10.1.0.0/24", "fd00::3/128"].map(|text| text.parse().unwrap());
            let uri = dataplane_uri("shop", "web-1", &tags, strict, &addresses);
            let uris = ["spiffe://shop/web".to_owned(), uri];
            let claims = DataplaneClaims::from_certificate(&uris, "0a".to_owned(), 7).unwrap();
            assert_eq!((&*claims.mesh, &*claims.name, &claims.tags), ("shop", "web-1", &tags));
            assert_eq!(claims.strict_tags, strict);
            assert_eq!(claims.strict_labels, strict);
            assert_eq!(claims.addresses, addresses);
            assert_eq!((claims.validity.exp, &*claims.validity.jti), (7, "0a"));
        }
        for uri in [
            "higuma://cluster/prod/zone/east",
            "higuma://mesh/shop/dataplane/",
            "higuma://mesh//dataplane/web-1",
            "higuma://mesh/shop",
            "higuma://mesh/shop/dataplane/web-1?service",
            "higuma://mesh/shop/dataplane/web-1?address:web.internal",
        ] {
            let claims = DataplaneClaims::from_certificate(&[uri.to_owned()], String::new(), 0);
            assert_eq!(claims, None, "{uri}");
        }
    }
}
