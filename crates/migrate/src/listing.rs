//! The meshes and Dataplanes of a Kuma zone.

use std::collections::BTreeMap;

use higuma_model::spec::MtlsMode;
use higuma_model::{Key, Kind, Labels, labels};
use serde::Deserialize;

use crate::client::{KumaClient, KumaError, excerpt};
use crate::plan::is_own;
use crate::proxy::Proxy;

/// Leaves room for 128 inbounds and a few thousand outbounds.
const MAX_DATAPLANE_BYTES: usize = 512 << 10;
/// Kuma's limit for the name of a resource.
const MAX_NAME_BYTES: usize = 253;

#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// The mode of each mesh, or `None` if it has no mTLS.
    pub(crate) meshes: BTreeMap<String, Option<MtlsMode>>,
    /// `None` for a Dataplane that is malformed or too large.
    pub(crate) proxies: BTreeMap<Key, Option<Proxy>>,
    /// Whether the zone has a global control plane.
    pub(crate) is_federated: bool,
    /// Whether the Dataplanes changed between pages, so that some may be missing. A busy zone must
    /// still be mirrored, but such a list cannot show that something is absent.
    pub(crate) is_unstable: bool,
}

#[derive(Deserialize)]
struct Name {
    mesh: String,
    name: String,
}

#[derive(Deserialize)]
struct Mesh {
    name: String,
    #[serde(default)]
    labels: Labels,
    #[serde(default)]
    mtls: Mtls,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Mtls {
    enabled_backend: String,
    backends: Vec<Backend>,
}

#[derive(Deserialize)]
struct Backend {
    name: String,
    #[serde(default)]
    mode: MtlsMode,
}

impl Listing {
    pub(crate) async fn fetch(kuma: &KumaClient) -> Result<Self, KumaError> {
        let dataplane = |json: &str| {
            let Name { mesh, name } = serde_json::from_str(json)?;
            let proxy = Some(json).filter(|json| json.len() <= MAX_DATAPLANE_BYTES);
            Ok((mesh, name, proxy.and_then(|json| serde_json::from_str(json).ok())))
        };
        // Higuma has the same API and port, so a zone could otherwise mirror itself.
        let is_kuma = async {
            match kuma.metadata("", "/product").await.as_deref() {
                Some("Higuma") => Err(kuma.invalid(
                    "",
                    "this is Higuma, not Kuma: use a URL at which the zone's replicas reach Kuma",
                )),
                _ => Ok(()),
            }
        };
        let ((), meshes, (dataplanes, is_stable)) = tokio::try_join!(
            is_kuma,
            kuma.list("meshes", |json| serde_json::from_str::<Mesh>(json)),
            kuma.pages("dataplanes", dataplane)
        )?;
        let mut listing = Self { is_unstable: !is_stable, ..Self::default() };
        for Mesh { name, labels, mtls } in meshes {
            let enabled = mtls.backends.iter().find(|it| it.name == mtls.enabled_backend);
            listing.is_federated |= labels.get(labels::ORIGIN).is_some_and(|it| it == "global");
            listing.meshes.insert(name, enabled.map(|backend| backend.mode));
        }
        // Names become parts of URLs and log lines.
        let is_name = |name: &str| {
            name.len() <= MAX_NAME_BYTES
                && name.bytes().any(|c| c != b'.')
                && name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-_.".contains(&c))
        };
        for (mesh, name, proxy) in dataplanes {
            let proxy = proxy.filter(|_| is_name(&mesh) && is_name(&name));
            let [mesh, name] = [mesh, name]
                .map(|name| if is_name(&name) { name } else { format!("\"{}\"", excerpt(&name)) });
            let key = Key::new(Kind::Dataplane, &mesh, &name);
            listing.is_unstable |= listing.proxies.insert(key, proxy).is_some();
        }
        Ok(listing)
    }

    /// Returns the reason that this Kuma zone cannot be mirrored with `zone`, if any.
    pub(crate) fn mismatch(&self, zone: &str) -> Option<String> {
        let values =
            |label| self.proxies.values().flatten().filter_map(move |it| it.labels.get(label));
        if values(labels::ENV).next().is_some()
            && values(labels::ENV).all(|env| env == "kubernetes")
        {
            let reason = "mirroring with Kuma on Kubernetes is not supported: import its resources \
                instead, as described in docs/guides/migrate-from-kuma.md";
            return Some(reason.to_owned());
        }
        let other =
            values(labels::ZONE).next().filter(|_| values(labels::ZONE).all(|it| it != zone))?;
        Some(other_zone(other, zone))
    }

    /// Returns the Dataplanes that are not mirrors, including malformed ones.
    pub(crate) fn instances(&self) -> impl Iterator<Item = (&Key, Option<&Proxy>)> {
        let all = self.proxies.iter().map(|(key, proxy)| (key, proxy.as_ref()));
        all.filter(|(key, proxy)| proxy.is_none_or(|proxy| !is_own(key, proxy)))
    }
}

pub(crate) fn other_zone(kuma: &str, own: &str) -> String {
    format!(
        "Kuma's zone is named {}, but this zone is {own}: both must have the same name, so that \
         rules on kuma.io/zone keep their meaning",
        excerpt(kuma)
    )
}
