//! Identity and permissions of the caller.

use std::net::IpAddr;
use std::sync::Arc;

use higuma_kubernetes::{Account, AccountToken};
use higuma_model::{Key, Kind, Principal, Snapshot, Timestamp, rfc3339};
use higuma_serve::Peer;
use higuma_tokens::{TokenError, VerifiedCredential};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Uri, Version, header};

use crate::api::now;
use crate::error::ApiError;
use crate::roles::{Access, MeshScope, Roles, User};

/// Built-in users and groups, named as in Kuma.
pub(crate) const ADMIN: &str = "mesh-system:admin";
pub(crate) const AUTHENTICATED: &str = "mesh-system:authenticated";
pub(crate) const ANONYMOUS: &str = "mesh-system:anonymous";
pub(crate) const UNAUTHENTICATED: &str = "mesh-system:unauthenticated";

/// Name recorded in the history for the local administrator.
const LOCALHOST: &str = "localhost admin";

/// Prefixes of headers that reverse proxies add. If one is present, the peer is not the real
/// caller.
const FORWARDING_HEADERS: [&str; 14] = [
    "cdn-loop",
    "cf-",
    "client-ip",
    "fastly-",
    "forwarded",
    "true-client-ip",
    "via",
    "x-client-ip",
    "x-cluster-client-ip",
    "x-envoy-",
    "x-forwarded",
    "x-original-",
    "x-proxy",
    "x-real-ip",
];

const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// A user and their authentication method.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    pub(crate) name: Arc<str>,
    pub(crate) groups: Vec<Arc<str>>,
    auth: AuthMethod,
    /// Role bindings, which apply unless the user is an administrator.
    roles: Arc<Roles>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum AuthMethod {
    /// The local administrator's credential, or a loopback address with `--localhost-is-admin`.
    Local,
    Token(VerifiedCredential),
    /// A token that Kubernetes has issued. Its rights do not depend on the roles file.
    ServiceAccount {
        expiry: Timestamp,
    },
    Anonymous,
}

impl Caller {
    /// Treats a loopback caller as administrator, as Kuma does, and any other as anonymous.
    pub(crate) fn from_address(request: &Parts) -> Self {
        if is_local(request) { Self::local_admin() } else { Self::anonymous() }
    }

    pub(crate) fn local_admin() -> Self {
        let groups = vec![ADMIN.into(), AUTHENTICATED.into()];
        Self { name: ADMIN.into(), groups, auth: AuthMethod::Local, roles: Arc::default() }
    }

    /// Creates a caller from a verified token.
    pub(crate) fn from_token<'a>(
        name: &str,
        groups: impl Iterator<Item = &'a str>,
        token: VerifiedCredential,
    ) -> Self {
        let groups = groups.map(Into::into).collect();
        Self { name: name.into(), groups, auth: AuthMethod::Token(token), roles: Arc::default() }
    }

    pub(crate) fn from_service_account(token: AccountToken) -> Self {
        let groups = match token.account {
            Account::Admin => vec![ADMIN.into(), AUTHENTICATED.into()],
            Account::Viewer => vec![AUTHENTICATED.into()],
        };
        let roles = Arc::new(Roles::read_only(&token.user));
        let auth = AuthMethod::ServiceAccount { expiry: token.expiry };
        Self { name: token.user.into(), groups, auth, roles }
    }

    pub(crate) fn anonymous() -> Self {
        let groups = vec![UNAUTHENTICATED.into()];
        Self { name: ANONYMOUS.into(), groups, auth: AuthMethod::Anonymous, roles: Arc::default() }
    }

    /// Returns the caller that the guard authenticated, or the anonymous caller.
    pub(crate) fn from_request(request: &Parts) -> Self {
        request.extensions.get().cloned().unwrap_or_else(Self::anonymous)
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        self.auth == AuthMethod::Anonymous
    }

    pub(crate) fn is_local_admin(&self) -> bool {
        self.auth == AuthMethod::Local
    }

    pub(crate) fn is_admin(&self) -> bool {
        self.groups.iter().any(|group| **group == *ADMIN)
    }

    pub(crate) fn bind(&mut self, roles: Arc<Roles>) {
        if !matches!(self.auth, AuthMethod::ServiceAccount { .. }) {
            self.roles = roles;
        }
    }

    /// Returns the caller's user token, if any.
    pub(crate) fn token(&self) -> Option<&VerifiedCredential> {
        match &self.auth {
            AuthMethod::Token(token) => Some(token),
            AuthMethod::Local | AuthMethod::ServiceAccount { .. } | AuthMethod::Anonymous => None,
        }
    }

    /// Checks that the caller's token is still valid.
    pub(crate) fn revalidate(&self, snapshot: &Snapshot, now: Timestamp) -> Result<(), TokenError> {
        match &self.auth {
            AuthMethod::Token(token) => token.check(snapshot, now),
            AuthMethod::ServiceAccount { expiry } if now >= *expiry => {
                Err(TokenError::Expired(rfc3339(*expiry)))
            }
            AuthMethod::ServiceAccount { .. } | AuthMethod::Local | AuthMethod::Anonymous => Ok(()),
        }
    }

    /// Fails with 401 if the caller's token is revoked in `snapshot`, or has expired.
    pub(crate) fn require_valid_token(&self, snapshot: &Snapshot) -> Result<(), ApiError> {
        let validated = self.revalidate(snapshot, now());
        validated.map_err(|error| ApiError::unauthenticated(error.to_string()))
    }

    fn user(&self) -> User<'_> {
        User { name: &self.name, groups: &self.groups }
    }

    /// Returns whether the caller may read a resource.
    pub(crate) fn can_read(&self, key: &Key) -> bool {
        self.is_admin()
            || self.roles.allow(&self.user(), Access::Read, key.kind(), &MeshScope::from_key(key))
    }

    /// Describes the first of these permissions that the caller lacks.
    pub(crate) fn missing_permission(
        &self,
        permissions: &[(Access, Kind, MeshScope)],
    ) -> Option<String> {
        if self.is_admin() {
            return None;
        }
        let is_missing = |(access, kind, scope): &&(Access, Kind, MeshScope)| {
            !self.roles.allow(&self.user(), *access, *kind, scope)
        };
        let (access, kind, scope) = permissions.iter().find(is_missing)?;
        Some(format!("may not {} {kind} {scope}", access.verb()))
    }

    pub(crate) fn can_issue_tokens(&self, scope: &MeshScope) -> bool {
        self.is_admin() || self.roles.allow_tokens(&self.user(), scope)
    }

    /// Returns the caller as the author of a change to `key`.
    pub(crate) fn principal(&self, key: &Key) -> Principal {
        if self.is_admin() {
            return Principal::Administrator;
        }
        Principal::User(self.roles.capabilities(&self.user(), key))
    }

    /// Returns whether the caller may read or write anything in `scope`.
    pub(crate) fn has_access_in(&self, scope: &MeshScope) -> bool {
        self.is_admin() || self.roles.allow_scope(&self.user(), scope)
    }

    pub(crate) fn has_any_access(&self, access: Access) -> bool {
        self.is_admin() || self.roles.allow_any(&self.user(), access)
    }

    /// Returns the name to record in the history.
    pub(crate) fn audit_name(&self) -> &str {
        if self.auth == AuthMethod::Local { LOCALHOST } else { &self.name }
    }
}

/// Returns whether a request originates on this host, excluding reverse proxies and cross-origin
/// browser requests (Kuma's `localhostIsAdmin`).
fn is_local(request: &Parts) -> bool {
    let headers = &request.headers;
    let host = host(&request.uri, headers);
    is_from_loopback(request)
        && !is_forwarded(request)
        && host.as_deref().is_none_or(is_loopback_host)
        && is_same_origin(headers, host.as_deref())
}

/// Returns whether the connection of a request has a loopback source address.
pub(crate) fn is_from_loopback(request: &Parts) -> bool {
    request.extensions.get::<Peer>().is_some_and(|peer| is_loopback(peer.addr.ip()))
}

/// Detects a reverse proxy. A plain nginx `proxy_pass` adds no header but uses HTTP/1.0, unlike
/// Higuma's clients.
fn is_forwarded(request: &Parts) -> bool {
    let is_forwarding = |name: &HeaderName| {
        FORWARDING_HEADERS.iter().any(|prefix| name.as_str().starts_with(prefix))
    };
    request.version < Version::HTTP_11 || request.headers.keys().any(is_forwarding)
}

fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Returns the request's authority: from the URI in HTTP/2, from the `Host` header in HTTP/1.1.
fn host(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let header = headers.get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes()));
    uri.authority().map(ToString::to_string).or_else(|| header.map(|host| host.into_owned()))
}

fn is_loopback_host(authority: &str) -> bool {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|c| c.is_ascii_digit()) => host,
        _ => authority,
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || bare.parse().is_ok_and(is_loopback)
}

/// Returns false if browser headers indicate a cross-origin request.
fn is_same_origin(headers: &HeaderMap, host: Option<&str>) -> bool {
    let site = headers.get(FETCH_SITE).map(|site| site.as_bytes());
    let origin = headers.get(header::ORIGIN).map(|origin| origin.as_bytes());
    let matches_host = |origin: &[u8]| {
        let page = std::str::from_utf8(origin).ok().and_then(|origin| origin.split_once("://"));
        page.is_some_and(|(_, page)| Some(page) == host)
    };
    site.is_none_or(|site| matches!(site, b"same-origin" | b"none"))
        && origin.is_none_or(matches_host)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn from_address(from: &str, uri: &str, headers: &[(&str, &str)]) -> Caller {
        let mut request = Request::get(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut parts = request.body(()).unwrap().into_parts().0;
        let addr = from.parse().unwrap();
        parts.extensions.insert(Peer { addr, tls: false, certificate: None });
        Caller::from_address(&parts)
    }

    #[test]
    fn only_local_callers_are_admin() {
        let host = ("host", "127.0.0.1:5681");
        for (from, uri, headers, expected) in [
            ("127.0.0.1:9", "/", &[host][..], true),
            ("127.77.0.1:9", "/", &[("host", "127.77.0.1:5681")], true),
            ("[::1]:9", "/", &[("host", "[::1]:5681")], true),
            ("[::ffff:127.0.0.1]:9", "/", &[("host", "localhost")], true),
            ("127.0.0.1:9", "http://localhost:5681/", &[], true),
            ("127.0.0.1:9", "/", &[], true),
            ("127.0.0.1:9", "/", &[host, ("sec-fetch-site", "same-origin")], true),
            ("127.0.0.1:9", "/", &[host, ("origin", "http://127.0.0.1:5681")], true),
            ("10.0.0.1:9", "/", &[host], false),
            ("127.0.0.1:9", "/", &[("host", "evil.example:5681")], false),
            ("127.0.0.1:9", "/", &[("host", "127.0.0.1.evil.example")], false),
            ("127.0.0.1:9", "http://evil.example/", &[host], false),
            ("127.0.0.1:9", "/", &[host, ("forwarded", "for=10.0.0.1")], false),
            ("127.0.0.1:9", "/", &[host, ("x-forwarded-for", "10.0.0.1")], false),
            ("127.0.0.1:9", "/", &[host, ("x-real-ip", "10.0.0.1")], false),
            ("127.0.0.1:9", "/", &[host, ("x-forwarded-proto", "https")], false),
            ("127.0.0.1:9", "/", &[host, ("via", "1.1 proxy")], false),
            ("127.0.0.1:9", "/", &[host, ("cf-connecting-ip", "10.0.0.1")], false),
            ("127.0.0.1:9", "/", &[host, ("x-envoy-internal", "true")], false),
            ("127.0.0.1:9", "/", &[host, ("sec-fetch-site", "cross-site")], false),
            ("127.0.0.1:9", "/", &[host, ("sec-fetch-site", "same-site")], false),
            ("127.0.0.1:9", "/", &[host, ("origin", "https://evil.example")], false),
            ("127.0.0.1:9", "/", &[host, ("origin", "null")], false),
        ] {
            let caller = from_address(from, uri, headers);
            assert_eq!(caller.is_admin(), expected, "{from} {uri} {headers:?}: {caller:?}");
        }
        let mut parts = Request::get("/").body(()).unwrap().into_parts().0;
        assert_eq!(Caller::from_address(&parts), Caller::anonymous(), "no peer address");
        let addr = "127.0.0.1:9".parse().unwrap();
        parts.extensions.insert(Peer { addr, tls: false, certificate: None });
        parts.version = Version::HTTP_10;
        assert_eq!(
            Caller::from_address(&parts),
            Caller::anonymous(),
            "default nginx configuration"
        );
    }
}
