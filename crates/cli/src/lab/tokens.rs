//! The tokens of a lab's proxies and ingresses, signed by a key of its own: its proxies start before anybody made their mesh.

use std::collections::BTreeMap;
use std::path::Path;

use higuma_model::DEFAULT_MESH;
use higuma_model::spec::SERVICE_TAG;
use higuma_serve::pki::write_key;
use higuma_tokens::{DataplaneClaims, INGRESS_SCOPE, ZoneClaims};

use super::topology::{Layout, proxies, zones};
use crate::certificates;
use crate::commands::validity;
use crate::failure::Failure;
use crate::generate::signing_key;

/// How the lab's control planes know its key.
pub(super) const TOKEN_KEY: &str = "lab";
/// As long as its certificates.
const VALIDITY: &str = "30d";

/// Whom a token is for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Bearer<'a> {
    /// A proxy of this name and service alone.
    Proxy { mesh: &'a str, name: &'a str, service: &'a str },
    /// The ingresses of a zone.
    Ingresses(&'a str),
}

impl Bearer<'_> {
    /// Of its file.
    pub(super) fn name(self) -> String {
        match self {
            Self::Proxy { name, .. } => name.to_owned(),
            Self::Ingresses(zone) => format!("ingress-{zone}"),
        }
    }

    pub(super) fn token(self, key: &str) -> Result<String, Failure> {
        let validity = validity(VALIDITY)?;
        let signed = match self {
            Self::Proxy { mesh, name, service } => {
                let claims = DataplaneClaims {
                    name: name.to_owned(),
                    mesh: mesh.to_owned(),
                    tags: BTreeMap::from([(SERVICE_TAG.to_owned(), vec![service.to_owned()])]),
                    strict_tags: false,
                    kind: String::new(),
                    workload: String::new(),
                    validity,
                };
                higuma_tokens::sign(&claims, TOKEN_KEY, key.as_bytes())
            }
            Self::Ingresses(zone) => {
                let scope = vec![INGRESS_SCOPE.to_owned()];
                let claims = ZoneClaims { zone: zone.to_owned(), scope, validity };
                higuma_tokens::sign(&claims, TOKEN_KEY, key.as_bytes())
            }
        };
        signed.map_err(|why| Failure::error(why.to_string()))
    }
}

/// The key of a folder, which stays as long as that does: what it signed is good for its control planes.
pub(super) fn key(folder: &Path) -> Result<String, Failure> {
    let (key, _) = certificates::signing_key(folder);
    if !key.exists() {
        return signing_key::create(folder);
    }
    let refused = |why| Failure::error(format!("cannot read {}: {why}", key.display()));
    std::fs::read_to_string(&key).map_err(refused)
}

pub(super) fn are_there(layout: &Layout) -> bool {
    certificates::signing_key(&layout.pki()).0.exists()
}

/// Makes a token for each proxy and for each zone's ingresses.
pub(super) fn make(layout: &Layout) -> Result<(), Failure> {
    let refused = |why: &dyn std::fmt::Display| Failure::error(why.to_string());
    let key = key(&layout.pki())?;
    std::fs::create_dir_all(layout.proxies()).map_err(|why| refused(&why))?;
    let proxies =
        proxies().map(|(name, service)| Bearer::Proxy { mesh: DEFAULT_MESH, name, service });
    for bearer in proxies.chain(zones().map(Bearer::Ingresses)) {
        let written = write_key(&layout.token(&bearer.name()), &bearer.token(&key)?);
        written.map_err(|why| refused(&why))?;
    }
    Ok(())
}
