//! The invariant that no proxy holds an identity that its credential does not cover.
//!
//! In each zone, two hostile proxies with valid tokens for different services compete for one name, address and process
//! ID in a mesh with mTLS. They reconnect at random, and sometimes claim each other's service.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use envoy_types::pb::envoy::config::core::v3::data_source::Specifier;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::{Secret, secret};
use envoy_types::pb::envoy::service::discovery::v3::Resource;
use higuma_model::spec::{Dataplane, Mesh, SERVICE_TAG};
use higuma_model::{
    Audience, Check, Draft, Key, Kind, Labels, Operation, Owner, Role, SecretBytes, Spec,
    Timestamp, Transaction, WriteOptions, ca_certificate_key, labels, zone_ca_key,
};
use higuma_serve::pki::{CertInfo, PkiError, write_certificate};
use higuma_store::Store;
use higuma_testkit::{AdsClient, AdsStream, XdsType};
use higuma_tokens::{DataplaneClaims, Validity};
use higuma_xds::ResourceType;
use prost::Message as _;
use serde_json::json;
use tonic::{Code, Status};

use crate::envoy::channel;
use crate::record::{Shared, SimState, Workload, ZONES};

// Fixed test-only keys, because key generation ignores the seed.
const TOKEN_KEY: &str = include_str!("../../testdata/token-key.pem");
const CA: &str = include_str!("../../testdata/ca.pem");
const CA_KEY: &str = include_str!("../../testdata/ca-key.pem");
const KEY_NAME: &str = "simulation";

const MESH: &str = "secure";
const NAME: &str = "contested";
const SERVICES: [&str; 2] = ["pay", "shop"];

/// Duration of a proxy's connection.
const CONNECTED_MS: std::ops::Range<u64> = 500..4000;
const RETRY_DELAY_MS: std::ops::Range<u64> = 200..1200;

/// Observations by zone.
#[derive(Default)]
pub(crate) struct Identities {
    certified: BTreeSet<&'static str>,
    rejected: BTreeSet<&'static str>,
    /// The contested Dataplane: its version, creation time and service.
    owners: BTreeMap<&'static str, (u64, Timestamp, String)>,
}

impl Identities {
    /// Describes an event that must still occur for the run to have exercised the invariant.
    pub(crate) fn pending(&self) -> Option<String> {
        let done = |zone| self.certified.contains(zone) && self.rejected.contains(zone);
        let zone = ZONES.into_iter().find(|zone| !done(*zone))?;
        Some(format!("{zone} has not both issued a certificate and rejected a takeover"))
    }
}

/// Checks that the contested name has not passed to another service without being deleted first.
pub(crate) fn check(record: &mut SimState) -> Result<(), String> {
    let key = Key::new(Kind::Dataplane, MESH, NAME);
    for zone in ZONES {
        let stored = record.stores.get(zone).and_then(|state| state.borrow().get(&key).cloned());
        let before = record.identities.owners.get(zone);
        let changed = stored.filter(|now| before.is_none_or(|before| before.0 != now.version));
        let Some(stored) = changed else { continue };
        let dataplane = stored.decode::<Dataplane>().map_err(|error| error.to_string())?;
        let service: String = dataplane.services().collect();
        if let Some((_, created, owner)) = before
            && *created == stored.created
            && *owner != service
        {
            return Err(format!("{zone}: {service} took over a name registered by {owner}"));
        }
        record.identities.owners.insert(zone, (stored.version, stored.created, service));
    }
    Ok(())
}

/// Writes the public token key into `directory`, and returns the value of `--token-key`.
pub(crate) fn token_key(directory: &Path) -> Result<String, PkiError> {
    let file = directory.join("token-key.pem");
    if !file.exists() {
        write_certificate(&file, &higuma_tokens::public_key_pem(TOKEN_KEY).unwrap_or_default())?;
    }
    Ok(format!("{KEY_NAME}={}", file.display()))
}

/// Signs a token bound to `service`.
pub(crate) fn token(mesh: &str, service: &str) -> anyhow::Result<String> {
    let claims = DataplaneClaims {
        name: String::new(),
        mesh: mesh.to_owned(),
        tags: [(SERVICE_TAG.to_owned(), vec![service.to_owned()])].into(),
        strict_tags: false,
        strict_labels: false,
        addresses: Vec::new(),
        kind: String::new(),
        workload: String::new(),
        validity: Validity { exp: i32::MAX.into(), nbf: 0, iat: 0, jti: service.to_owned() },
    };
    Ok(higuma_tokens::sign(&claims, KEY_NAME, TOKEN_KEY.as_bytes())?)
}

/// Creates the mesh and the zones' CAs. The global gets no root key, so it generates no CAs itself.
pub(crate) async fn create_mesh(store: &Store) {
    let mesh =
        json!({"mtls": {"enabledBackend": "ca", "backends": [{"name": "ca", "type": "builtin"}]}});
    let mesh: Mesh = serde_json::from_value(mesh).expect("invariant: a valid mesh");
    let mesh = Role::Global.draft("", MESH, &mesh).expect("invariant: a valid mesh");
    let secret = |key, pem: &str| Draft {
        key,
        audience: Audience::AllZones,
        labels: Labels::from([(labels::MESH.to_owned(), MESH.to_owned())]),
        spec: Spec::Secret(SecretBytes::plain(pem.as_bytes())),
        status: None,
    };
    let key = mesh.key.clone();
    let mut drafts = vec![mesh, secret(ca_certificate_key(MESH, "ca"), CA)];
    drafts.extend(ZONES.map(|zone| secret(zone_ca_key(MESH, "ca", zone), &[CA, CA_KEY].concat())));
    while store.snapshot().get(&key).is_none() {
        let transaction = Transaction {
            id: store.snapshot().request_id(Timestamp(0), rand::random()),
            at: Timestamp(0),
            writer: Owner::Global,
            preconditions: Vec::new(),
            checks: vec![Check::Absent(key.clone())],
            operations: drafts.iter().cloned().map(Operation::Put).collect(),
            options: WriteOptions::default(),
        };
        if store.write(&transaction).await.is_err() {
            tokio::time::sleep(Duration::from_millis(RETRY_DELAY_MS.start)).await;
        }
    }
}

/// Runs a zone's hostile proxies forever. Once the operators stop, an accepted proxy stays connected.
pub(crate) async fn run(zone: &'static str, control_plane: &str, shared: &Shared) {
    let sleep = |range| tokio::time::sleep(Duration::from_millis(rand::random_range(range)));
    let proxy = async |service: &str, other: &str| loop {
        sleep(RETRY_DELAY_MS).await;
        let claimed = if rand::random_bool(0.2) { other } else { service };
        let disconnect = async {
            sleep(CONNECTED_MS).await;
            if shared.borrow().workload == Workload::Stopped {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            Err(error) = connect(zone, control_plane, [service, claimed], shared) => {
                let code = error.downcast_ref::<Status>().map(Status::code);
                let mut record = shared.borrow_mut();
                record.log(&format!("{zone}/{service}, claiming {claimed}: {code:?}"));
                record.identities.rejected.extend((code == Some(Code::AlreadyExists)).then_some(zone));
            }
            () = disconnect => {}
        }
    };
    let [first, other] = SERVICES;
    futures::future::join_all([proxy(first, other), proxy(other, first)]).await;
}

/// Runs one stream with a token for `service` and a Dataplane for `claimed`. ACKs every response.
async fn connect(
    zone: &'static str,
    control_plane: &str,
    [service, claimed]: [&str; 2],
    shared: &Shared,
) -> anyhow::Result<()> {
    let (channel, mut client) = (channel(control_plane).await?, client(claimed));
    for name in ["identity_cert", "mesh_ca"] {
        client.subscribe(XdsType::Secret, &format!("{name}:secret:{MESH}"));
    }
    let token = token(MESH, service)?;
    let mut stream = AdsStream::open(channel, Some(&token), client.connect()).await?;
    let covered = [
        format!("spiffe://{MESH}/{service}"),
        format!("kuma://{SERVICE_TAG}/{service}"),
        format!("kuma://kuma.io/zone/{zone}"),
    ];
    loop {
        let response = stream.receive().await?;
        stream.send(client.accept(&response).inspect_err(|error| {
            shared.borrow_mut().violation.get_or_insert_with(|| format!("{zone}/{NAME}: {error}"));
        })?);
        for uris in response.resources.into_iter().filter_map(certificate_uris) {
            let mut record = shared.borrow_mut();
            let event = format!("{zone}: a token for {service} obtained {uris:?}");
            record.log(&event);
            record.identities.certified.insert(zone);
            if uris.iter().any(|uri| !covered.contains(uri)) {
                record.violation.get_or_insert(event);
            }
        }
    }
}

/// Returns the URI SANs if the resource is a certificate.
fn certificate_uris(resource: Resource) -> Option<Vec<String>> {
    let any = resource.resource.filter(|any| any.type_url == ResourceType::Secret.url())?;
    let secret::Type::TlsCertificate(certificate) = Secret::decode(&*any.value).ok()?.r#type?
    else {
        return None;
    };
    let pem = match certificate.certificate_chain?.specifier? {
        Specifier::InlineBytes(bytes) => String::from_utf8(bytes).ok()?,
        Specifier::InlineString(text) => text,
        _ => return None,
    };
    Some(CertInfo::from_pem(&pem).ok()?.uris)
}

fn client(service: &str) -> AdsClient {
    let document = json!({"type": "Dataplane", "mesh": MESH, "name": NAME, "networking": {
        "address": "10.0.9.1", "inbound": [{"port": 8080, "tags": {SERVICE_TAG: service}}]}});
    AdsClient::new(&[
        ("dataplane.resource", document.to_string()),
        ("higuma.instance", NAME.into()),
    ])
}
