//! Expiry of tokens, certificates and CAs. One list feeds the metric, the log, the warnings of
//! `apply` and `GET /_credentials`, which `higuma inspect` prints.

mod monitor;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::extract::{Request, State};
use higuma_api::progress::{Notice, Notices};
use higuma_model::spec::Mesh;
use higuma_model::{Key, Kind, Snapshot, Timestamp, ca_certificate_key, rfc3339, zone_ca_key};
use higuma_serve::Transport;
use higuma_serve::pki::CertInfo;
use higuma_tokens::VerifiedCredential;

use crate::api::{Api, Shared, now};
use crate::caller::Caller;
use crate::cluster;
use crate::response::ApiResponse;

pub use monitor::monitor;

const DAY: i64 = 24 * 60 * 60;

/// Users whose last token is tracked. Each is one time series.
const MAX_USERS: usize = 1024;

/// A kind of credential that expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CredentialKind {
    MeshCa,
    ZoneCa,
    ControlPlaneCa,
    ControlPlaneCertificate,
    ClientCertificate,
    DataplaneToken,
    ZoneToken,
    UserToken,
}

impl CredentialKind {
    /// Returns the metric's `kind` label, the name in messages, and the renewal instructions.
    fn texts(self) -> [&'static str; 3] {
        const FILE: &str = "replace the file; no restart is needed";
        match self {
            Self::MeshCa => [
                "mesh_ca",
                "mesh CA",
                "replace the CA: add a new backend to mtls.backends of the Mesh, enable it, then \
                 remove the old one",
            ],
            Self::ZoneCa => [
                "zone_ca",
                "zone CA",
                "connect the zone to the global control plane, which renews it",
            ],
            Self::ControlPlaneCa => [
                "control_plane_ca",
                "control plane CA",
                "add a new CA to the file everywhere, reissue the certificates, then remove the \
                 old CA",
            ],
            Self::ControlPlaneCertificate => {
                ["control_plane_certificate", "control plane certificate", FILE]
            }
            Self::ClientCertificate => [
                "client_certificate",
                "client certificate for",
                "replace it using `higuma generate dataplane-tls`",
            ],
            Self::DataplaneToken => [
                "dataplane_token",
                "dataplane token for",
                "replace it using `higuma generate dataplane-token`",
            ],
            Self::ZoneToken => {
                ["zone_token", "zone token for", "replace it using `higuma generate zone-token`"]
            }
            Self::UserToken => {
                ["user_token", "user token for", "replace it using `higuma generate user-token`"]
            }
        }
    }

    /// Seconds of advance warning. Keep in sync with `deploy/prometheus/alerts.yml`.
    fn warning_period(self) -> i64 {
        match self {
            Self::MeshCa | Self::ZoneCa | Self::ControlPlaneCa => 30 * DAY,
            _ => 7 * DAY,
        }
    }
}

/// A credential and its expiry time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Expiry {
    pub kind: CredentialKind,
    /// A non-secret name that is unique within the kind.
    pub name: Arc<str>,
    /// Unix seconds.
    pub at: i64,
}

impl Expiry {
    /// Returns whether it has expired, or will within 30 days (a CA) or 7 days (anything else).
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.at.saturating_sub(now.0 / 1000) < self.kind.warning_period()
    }

    /// Returns whether the expiry time has passed.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.at <= now.0 / 1000
    }

    /// Returns a warning with the expiry time and remedy, if it [is due](Self::is_due).
    pub fn warning(&self, now: Timestamp) -> Option<String> {
        let verb = if self.is_expired(now) { "expired" } else { "expires" };
        let at = Timestamp(self.at.saturating_mul(1000));
        self.is_due(now).then(|| self.message(&format!("{verb} at {}", rfc3339(at))))
    }

    /// Formats a `problem`, such as "is revoked", with its remedy.
    pub fn message(&self, problem: &str) -> String {
        let [_, noun, remedy] = self.kind.texts();
        format!("the {noun} {} {problem}; {remedy}", self.name)
    }
}

/// The credentials of a control plane that are not in its store. Clones share state.
#[derive(Clone, Default)]
pub struct Credentials {
    transports: Vec<Transport>,
    /// The token that each user presented last. Tokens are not stored when they are issued.
    users: Arc<Mutex<BTreeMap<Arc<str>, VerifiedCredential>>>,
}

impl Credentials {
    /// Tracks the TLS files of `transports`, and user tokens as they are used.
    pub fn new(transports: impl IntoIterator<Item = Transport>) -> Self {
        Self { transports: transports.into_iter().collect(), users: Arc::default() }
    }

    /// Returns the TLS files in use, named by path.
    pub fn files(&self) -> Vec<Expiry> {
        let mut files = BTreeMap::new();
        for transport in &self.transports {
            files.insert(transport.certificate_expiry(), CredentialKind::ControlPlaneCertificate);
            files.extend(transport.ca_expiry().map(|ca| (ca, CredentialKind::ControlPlaneCa)));
        }
        let files = files.into_iter();
        files
            .map(|((path, at), kind)| Expiry { kind, name: path.to_string_lossy().into(), at })
            .collect()
    }

    /// Returns a warning for each TLS file that has expired or expires soon.
    pub fn file_warnings(&self) -> Vec<String> {
        self.files().iter().filter_map(|file| file.warning(now())).collect()
    }

    pub(crate) fn record(&self, caller: &Caller) {
        let Some(token) = caller.token() else { return };
        let mut users = self.users();
        if users.len() < MAX_USERS || users.contains_key(&caller.name) {
            users.insert(caller.name.clone(), token.clone());
        }
    }

    /// Forgets a token once it is revoked, or a day after it expired.
    fn user_tokens(&self, snapshot: &Snapshot) -> Vec<Expiry> {
        let yesterday = Timestamp(now().0 - DAY * 1000);
        let mut users = self.users();
        users.retain(|_, token| token.check(snapshot, yesterday).is_ok());
        let kind = CredentialKind::UserToken;
        users
            .iter()
            .map(|(name, token)| Expiry { kind, name: name.clone(), at: token.expires_at() })
            .collect()
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, VerifiedCredential>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the CAs of the Mesh at `key`, and those that they signed for `zones`.
fn authorities(snapshot: &Snapshot, key: &Key, zones: &[String]) -> Vec<Expiry> {
    let expiry = |key: Key| {
        let pem = std::str::from_utf8(&snapshot.get(&key)?.secret()?.bytes).ok()?;
        Some(CertInfo::from_pem(pem).ok()?.not_after)
    };
    let resource = snapshot.get(key).filter(|_| key.kind() == Kind::Mesh);
    let mtls = resource.and_then(|mesh| mesh.decode::<Mesh>().ok()?.mtls);
    let (mesh, mut all) = (key.name(), Vec::new());
    for backend in mtls.iter().flat_map(|mtls| &mtls.backends).map(|backend| &backend.name) {
        let Some(root) = expiry(ca_certificate_key(mesh, backend)) else { continue };
        let name = format!("{mesh}/{backend}").into();
        all.push(Expiry { kind: CredentialKind::MeshCa, name, at: root });
        for zone in zones {
            let Some(at) = expiry(zone_ca_key(mesh, backend, zone)) else { continue };
            let name = format!("{mesh}/{backend}/{zone}").into();
            all.push(Expiry { kind: CredentialKind::ZoneCa, name, at });
        }
    }
    all
}

/// Returns warnings about the CAs of the resource at `key`, if it is a Mesh.
pub(crate) fn mesh_warnings(snapshot: &Snapshot, key: &Key) -> Vec<String> {
    authorities(snapshot, key, &[]).iter().filter_map(|ca| ca.warning(now())).collect()
}

pub(crate) fn zones(api: &Api, snapshot: &Snapshot) -> Vec<String> {
    match api.role.zone() {
        Some(own) => vec![own.to_string()],
        None => snapshot.of_kind(Kind::Zone).map(|zone| zone.key.name().to_owned()).collect(),
    }
}

/// Returns all expiries known to this node, with the earliest time for each name.
fn all(api: &Api) -> Vec<Expiry> {
    let snapshot = api.store.snapshot();
    let zones = zones(api, &snapshot);
    let mut all = api.credentials.files();
    all.extend(
        snapshot.of_kind(Kind::Mesh).flat_map(|mesh| authorities(&snapshot, &mesh.key, &zones)),
    );
    all.extend(api.credentials.user_tokens(&snapshot));
    all.extend(api.progress.proxy_credentials());
    all.sort();
    all.dedup_by(|a, b| a.kind == b.kind && a.name == b.name);
    all
}

/// `GET /_credentials`: the notices about resources that the caller may read.
pub(crate) async fn list(State(api): Shared, request: Request) -> ApiResponse {
    let caller = Caller::from_request(&request.into_parts().0);
    api.progress.refresh().await;
    cluster::respond(&api, Notices { items: notices(&api, &caller) })
}

pub(crate) fn notices(api: &Api, caller: &Caller) -> Vec<Notice> {
    let snapshot = api.store.snapshot();
    let zones = zones(api, &snapshot);
    let notice = |mesh: &str, expiry: &Expiry| {
        Some(Notice { mesh: mesh.to_owned(), message: expiry.warning(now())?, ..Notice::default() })
    };
    let mut items: Vec<_> =
        zones.iter().flat_map(|zone| api.progress.credential_notices(zone)).collect();
    // A zone's own files are part of its report.
    if api.role.zone().is_none() {
        let mut by_node = api.progress.peer_credential_warnings();
        by_node.insert(api.store.node(), api.credentials.file_warnings());
        for (node, warnings) in by_node {
            for warning in warnings {
                items.push(Notice {
                    message: format!("node {node}: {warning}"),
                    ..Notice::default()
                });
            }
        }
    }
    for mesh in snapshot.of_kind(Kind::Mesh) {
        let cas = authorities(&snapshot, &mesh.key, &zones);
        items.extend(cas.iter().filter_map(|ca| notice(mesh.key.name(), ca)));
    }
    items.retain(|item| {
        caller.can_read(&match (&*item.mesh, &*item.proxy) {
            ("", "") => Key::new(Kind::Zone, "", &item.zone),
            (scope, proxy) => Key::proxy(scope, proxy),
        })
    });
    let mut users = api.credentials.user_tokens(&snapshot);
    users.retain(|token| caller.is_admin() || token.name == caller.name);
    items.extend(users.iter().filter_map(|token| notice("", token)));
    items
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use higuma_model::Owner;
    use higuma_model::testing::{mesh, secret, snapshot};
    use higuma_serve::pki::Authority;

    use super::*;

    #[test]
    fn warns_thirty_days_before_ca_expiry() {
        let root = Authority::generate("m", Duration::from_hours(100 * 24)).unwrap();
        let zone = root.subordinate("east", Duration::from_hours(40 * 24)).unwrap();
        let stored = |key: Key, ca: &Authority| {
            secret("m", key.name(), ca.certificate_pem().as_bytes(), Owner::Global, 1)
        };
        let state = snapshot([
            mesh("m").mtls("ca").resource(Owner::Global, 1),
            stored(ca_certificate_key("m", "ca"), &root),
            stored(zone_ca_key("m", "ca", "east"), &zone),
        ]);
        let cas = authorities(&state, &Key::mesh_resource("m"), &["east".to_owned()]);
        let warnings = |days: i64| -> String {
            cas.iter().filter_map(|ca| ca.warning(Timestamp(now().0 + days * DAY * 1000))).collect()
        };
        assert_eq!(warnings(9), "");
        assert!(warnings(11).starts_with("the zone CA m/ca/east expires at"));
        assert!(warnings(71).starts_with("the mesh CA m/ca expires at"));
        assert!(warnings(101).starts_with("the mesh CA m/ca expired at"));
    }
}
