//! Test cases from `testdata/`: YAML resources as seen from zone `east`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use higuma_model::resource::Timestamp;
use higuma_model::{
    Audience, ClusterId, Key, Kind, Labels, Loopback, Owner, Resource, Scope, Snapshot, Spec,
};
use higuma_xds::{Config, Identity, Problem, Proxy, World};
use serde_json::Value as Json;

pub(crate) const ZONE: &str = "east";

pub(crate) struct Case {
    pub(crate) dir: PathBuf,
    pub(crate) snapshot: Snapshot,
}

/// Returns all cases, sorted by name.
pub(crate) fn all() -> Vec<Case> {
    let testdata = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata");
    let entries = std::fs::read_dir(&testdata).expect("testdata");
    let mut dirs: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    dirs.sort();
    assert!(dirs.len() >= 10, "cases are missing in {}", testdata.display());
    dirs.into_iter().map(Case::read).collect()
}

impl Case {
    fn read(dir: PathBuf) -> Self {
        let yaml = std::fs::read_to_string(dir.join("in.yaml")).expect("read in.yaml");
        Self { dir, snapshot: snapshot(&resources(&yaml)) }
    }

    pub(crate) fn name(&self) -> String {
        self.dir.file_name().unwrap().to_string_lossy().into_owned()
    }

    /// Returns the zone's proxies, ordered by key.
    pub(crate) fn proxies(&self) -> Vec<Proxy> {
        let proxy = |resource: &Arc<Resource>| Proxy {
            // Cases that define VIPs test the VIP listeners.
            bind_outbounds: self.snapshot.of_kind(Kind::Vip).next().is_some()
                && self.name() != "transparent",
            metrics: Some(([127, 0, 0, 1], 9990).into()),
            ..Proxy::new(resource.key.clone(), ZONE.into())
        };
        let is_local = |resource: &&Arc<Resource>| resource.owner == Owner::zone(ZONE);
        let sidecars = self.snapshot.of_kind(Kind::Dataplane).filter(is_local);
        let ingresses = self.snapshot.of_kind(Kind::ZoneIngress).filter(is_local);
        sidecars.chain(ingresses).map(proxy).collect()
    }

    pub(crate) fn config(&self, proxy: &Proxy) -> (Config, Vec<Problem>) {
        let world = World::new(ZONE, Loopback::Allowed, &self.snapshot);
        let generated = higuma_xds::configure(&world, proxy, identity());
        (generated.config, generated.problems)
    }
}

/// Parses documents with `type`, `name`, `mesh` and spec fields. A ZoneIngress is owned by its
/// `zone`.
pub(crate) fn resources(yaml: &str) -> Vec<Resource> {
    let documents: Vec<Json> = serde_saphyr::from_multiple(yaml).expect("YAML documents");
    documents.into_iter().enumerate().map(|(index, document)| resource(index, document)).collect()
}

fn resource(index: usize, document: Json) -> Resource {
    let Json::Object(mut fields) = document else { panic!("document {index} is not an object") };
    let mut text = |field: &str| match fields.shift_remove(field) {
        Some(Json::String(text)) => text,
        None => String::new(),
        Some(other) => panic!("{field} is {other}"),
    };
    let (kind, name, mesh) = (text("type"), text("name"), text("mesh"));
    let kind: Kind = kind.parse().expect("valid kind");
    assert_eq!(kind.scope() == Scope::Mesh, !mesh.is_empty(), "mesh of {name}");
    let owner = match (kind, fields.get("zone").and_then(Json::as_str)) {
        (Kind::ZoneIngress, Some(zone)) => Owner::zone(zone),
        (Kind::ZoneIngress | Kind::Dataplane | Kind::Vip | Kind::MtlsProgress, _) => {
            Owner::zone(ZONE)
        }
        (Kind::MeshService, _) => {
            Owner::zone(fields["labels"]["kuma.io/zone"].as_str().expect("zone label"))
        }
        _ => Owner::Global,
    };
    let labels = fields.shift_remove("labels").map(serde_json::from_value::<Labels>);
    if kind.info().has_envelope() {
        let Some(Json::Object(spec)) = fields.shift_remove("spec") else {
            panic!("{name}: no spec")
        };
        fields = spec;
    }
    let version = index as u64 + 1;
    Resource {
        key: Key::new(kind, &mesh, &name),
        owner,
        version,
        modified_at: version,
        created: Timestamp(index as i64),
        modified: Timestamp(index as i64),
        audience: Audience::AllZones,
        labels: labels.transpose().expect("labels").unwrap_or_default(),
        spec: Spec::Json(Json::Object(fields).to_string().into()),
        status: None,
    }
}

pub(crate) fn snapshot(resources: &[Resource]) -> Snapshot {
    let mut snapshot = Snapshot::new(ClusterId(1));
    for resource in resources {
        snapshot.put(Arc::new(resource.clone()));
    }
    snapshot
}

/// Builds a snapshot for `version` from the documents. `zone` owns the Dataplanes.
pub(crate) fn state(version: u64, zone: &str, documents: &[&str]) -> Snapshot {
    let mut resources = resources(&documents.join("---\n"));
    for resource in &mut resources {
        resource.modified_at += version * 100;
        if resource.key.kind() == Kind::Dataplane {
            resource.owner = Owner::zone(zone);
        }
    }
    snapshot(&resources)
}

/// Returns a valid identity, generated once.
pub(crate) fn identity() -> &'static Identity {
    static IDENTITY: OnceLock<Identity> = OnceLock::new();
    IDENTITY.get_or_init(|| {
        let key =
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("generate key");
        let mut params = rcgen::CertificateParams::new(Vec::new()).expect("valid params");
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let uri = "spiffe://default/web".try_into().expect("ASCII");
        params.subject_alt_names = vec![rcgen::SanType::URI(uri)];
        let certificate = params.self_signed(&key).expect("sign certificate").pem();
        Identity {
            cert_chain_pem: certificate.as_bytes().into(),
            key_pem: key.serialize_pem().as_bytes().into(),
            ca_pem: certificate.as_bytes().into(),
            crl_pem: Arc::default(),
        }
    })
}
