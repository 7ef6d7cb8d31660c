//! Client certificates that say which proxy they are for, as dataplane tokens do: by a URI of the form
//! `higuma://mesh/MESH/dataplane/NAME?TAG=VALUE&TAG=VALUE`.

use std::collections::BTreeMap;

use higuma_model::PROXY_URI;

use crate::dataplane::DataplaneClaims;
use crate::term::Term;

const NAME: &str = "/dataplane/";
/// A query item without a value. Older versions reject such a certificate rather than ignore the restriction.
const STRICT_TAGS: &str = "strict-tags";

/// The URI of a certificate for this proxy, with the values that its tags may have. See [`DataplaneClaims::strict_tags`].
pub fn dataplane_uri(
    mesh: &str,
    name: &str,
    tags: &BTreeMap<String, Vec<String>>,
    strict_tags: bool,
) -> String {
    let values = |(tag, values): (&String, &Vec<String>)| {
        values.iter().map(|value| format!("{tag}={value}")).collect::<Vec<_>>()
    };
    let strict = strict_tags.then(|| STRICT_TAGS.to_owned());
    let query: Vec<_> = tags.iter().flat_map(values).chain(strict).collect();
    let sign = if query.is_empty() { "" } else { "?" };
    format!("{PROXY_URI}{mesh}{NAME}{name}{sign}{}", query.join("&"))
}

impl DataplaneClaims {
    /// What a certificate says of a proxy; `ends` is in Unix seconds, and by `serial` it is revoked. None: it is for no proxy.
    pub fn of_certificate(uris: &[String], serial: String, ends: i64) -> Option<Self> {
        let uri = uris.iter().find_map(|uri| uri.strip_prefix(PROXY_URI))?;
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        let (mesh, name) = path.split_once(NAME)?;
        if mesh.is_empty() || name.is_empty() {
            return None;
        }
        let mut tags = BTreeMap::<String, Vec<String>>::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty() && *pair != STRICT_TAGS) {
            let (tag, value) = pair.split_once('=')?;
            tags.entry(tag.to_owned()).or_default().push(value.to_owned());
        }
        Some(Self {
            name: name.to_owned(),
            mesh: mesh.to_owned(),
            tags,
            strict_tags: query.split('&').any(|item| item == STRICT_TAGS),
            kind: String::new(),
            workload: String::new(),
            term: Term { exp: ends, nbf: 0, iat: 0, jti: serial },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_into_a_certificate_is_read_from_it() {
        let values = ["web", "api"].map(str::to_owned).to_vec();
        for tags in [BTreeMap::new(), BTreeMap::from([("kuma.io/service".to_owned(), values)])] {
            let strict = !tags.is_empty();
            let uri = dataplane_uri("shop", "web-1", &tags, strict);
            let uris = ["spiffe://shop/web".to_owned(), uri];
            let claims = DataplaneClaims::of_certificate(&uris, "0a".to_owned(), 7).unwrap();
            assert_eq!((&*claims.mesh, &*claims.name, &claims.tags), ("shop", "web-1", &tags));
            assert_eq!(claims.strict_tags, strict);
            assert_eq!((claims.term.exp, &*claims.term.jti), (7, "0a"));
        }
        for uri in [
            "higuma://cluster/prod/zone/east",
            "higuma://mesh/shop/dataplane/",
            "higuma://mesh//dataplane/web-1",
            "higuma://mesh/shop",
            "higuma://mesh/shop/dataplane/web-1?service",
        ] {
            let found = DataplaneClaims::of_certificate(&[uri.to_owned()], String::new(), 0);
            assert_eq!(found, None, "{uri}");
        }
    }
}
