//! What the two ends tell each other in gRPC metadata when a stream opens.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use higuma_model::{ClusterId, Kind, ZoneRevocations};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::batch::{Position, parse_cluster};

/// The metadata in which a zone says its name.
pub const CLIENT_ID: &str = "client-id";
/// The metadata in which the server itself says with which certificate a zone came: [`Certificate`] as text. Nobody else
/// may set it.
pub const CERTIFICATE: &str = "higuma-certificate";
const FEATURES: &str = "features";
/// The zone signs with CAs of its own where it has them.
const ZONE_CAS: &str = "higuma-zone-cas";
const COMMIT: &str = "higuma-commit";
const RESUME: &str = "higuma-resume";
/// The zone's revoked certificates: `BEFORE,SERIAL,SERIAL,...`.
const REVOKED: &str = "higuma-revoked";
const STORE: &str = "higuma-store";
const FOLLOWED: &str = "higuma-followed";
const KDS_VERSION: &str = "kds-version";
const VERSION: &str = "version";

/// Bytes of a zone's name: it becomes a DNS label.
const MAX_ZONE_BYTES: usize = 63;

/// What a zone says of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub zone: Arc<str>,
    /// Where it stands: for what comes down, in the global's history, absent where it has followed
    /// none; for what goes up, in its own store's.
    pub position: Option<Position>,
    /// The zone's own store, whichever way the stream goes; absent from zones that do not say.
    pub store: Option<ClusterId>,
    /// Of which types it has all up to where it stands. Absent from zones that do not say: then of all.
    pub followed: Option<BTreeSet<Kind>>,
    /// The version of its program, for display.
    pub version: String,
    /// Whether it can do with CAs of its own, in place of the meshes' keys.
    pub own_cas: bool,
    /// With which it came, where TLS asked for one.
    pub certificate: Option<Certificate>,
}

/// What tells a zone's certificate from others: as text `SERIAL/BEGINS/ZONE/...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// In hexadecimal.
    pub serial: String,
    /// From when on it is valid, in Unix seconds.
    pub begins: i64,
    /// The zones that its URIs name.
    pub zones: Vec<String>,
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.serial, self.begins)?;
        self.zones.iter().try_for_each(|zone| write!(f, "/{zone}"))
    }
}

impl Certificate {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/').map(str::to_owned);
        let (serial, begins) = (parts.next()?, parts.next()?.parse().ok()?);
        Some(Self { serial, begins, zones: parts.collect() })
    }
}

/// `cluster/epoch/version`, the first in hexadecimal.
pub(crate) fn resume_text(position: Position) -> String {
    format!("{}/{}/{}", position.cluster, position.epoch, position.version)
}

pub(crate) fn parse_resume(text: &str) -> Option<Position> {
    let mut parts = text.split('/');
    let cluster = parse_cluster(parts.next()?)?;
    let position = Position {
        cluster,
        epoch: parts.next()?.parse().ok()?,
        version: parts.next()?.parse().ok()?,
    };
    parts.next().is_none().then_some(position)
}

impl Hello {
    /// Reads a zone's metadata; an error names the key and what belongs there.
    pub(crate) fn read(metadata: &MetadataMap) -> Result<Self, Status> {
        let zone = text(metadata, CLIENT_ID).unwrap_or_default();
        let letter = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        if zone.is_empty() || zone.len() > MAX_ZONE_BYTES || !zone.bytes().all(letter) {
            return Err(Status::invalid_argument(format!(
                "metadata {CLIENT_ID} must be the zone's name: 1 to {MAX_ZONE_BYTES} of a-z, 0-9 \
                 and '-'"
            )));
        }
        let position = peer(metadata)?;
        let store = match text(metadata, STORE) {
            None => None,
            Some(id) => Some(parse_cluster(id).ok_or_else(|| {
                Status::invalid_argument(format!("metadata {STORE} must be 32 hexadecimal digits"))
            })?),
        };
        // A type that is not known here is none that is sent.
        let kinds = |list: &str| list.split(',').filter_map(|kind| kind.parse().ok()).collect();
        let followed = text(metadata, FOLLOWED).map(kinds);
        let version = text(metadata, VERSION).unwrap_or_default().chars().take(64).collect();
        let own_cas = has_feature(metadata, ZONE_CAS);
        let certificate = text(metadata, CERTIFICATE).and_then(Certificate::parse);
        let zone = zone.into();
        Ok(Self { zone, position, store, followed, version, own_cas, certificate })
    }

    pub(crate) fn write(
        zone: &str,
        store: Option<ClusterId>,
        position: Option<Position>,
        metadata: &mut MetadataMap,
    ) {
        metadata.insert(CLIENT_ID, ascii(zone));
        metadata.insert(KDS_VERSION, ascii("v3"));
        metadata.insert(VERSION, ascii(env!("CARGO_PKG_VERSION")));
        metadata.append(FEATURES, ascii("hash-suffix"));
        metadata.append(FEATURES, ascii(ZONE_CAS));
        if let Some(store) = store {
            metadata.insert(STORE, ascii(&store.to_string()));
        }
        agree(position, metadata);
    }

    /// Says which types were followed.
    pub(crate) fn write_followed(kinds: &BTreeSet<Kind>, metadata: &mut MetadataMap) {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        metadata.insert(FOLLOWED, ascii(&names.join(",")));
    }
}

/// What the answering end says: that it is Higuma's, and where it stands.
pub(crate) fn agree(position: Option<Position>, metadata: &mut MetadataMap) {
    metadata.append(FEATURES, ascii(COMMIT));
    if let Some(position) = position {
        metadata.insert(RESUME, ascii(&resume_text(position)));
    }
}

/// Tells a zone which of its certificates are revoked, if any.
pub(crate) fn write_revocations(revoked: &ZoneRevocations, metadata: &mut MetadataMap) {
    if *revoked != ZoneRevocations::default() {
        let serials: String = revoked.serials.keys().map(|serial| format!(",{serial}")).collect();
        metadata.insert(REVOKED, ascii(&format!("{}{serials}", revoked.before)));
    }
}

/// Reads what [`write_revocations`] wrote.
pub(crate) fn read_revocations(metadata: &MetadataMap) -> Result<Option<ZoneRevocations>, Status> {
    let Some(text) = text(metadata, REVOKED) else { return Ok(None) };
    let mut parts = text.split(',');
    let before = parts.next().and_then(|before| before.parse().ok());
    let before =
        before.ok_or_else(|| Status::invalid_argument(format!("malformed metadata {REVOKED}")))?;
    let serials = parts.map(|serial| (serial.to_owned(), before)).collect();
    Ok(Some(ZoneRevocations { times: 0, before, serials }))
}

/// The peer's position. Fails unless the peer is a Higuma control plane.
pub(crate) fn peer(metadata: &MetadataMap) -> Result<Option<Position>, Status> {
    if !has_feature(metadata, COMMIT) {
        return Err(Status::failed_precondition(format!(
            "the peer does not support {COMMIT}: Kuma and Higuma control planes cannot be \
             connected. To migrate, see \"Moving a running mesh\" in docs/from-kuma.md"
        )));
    }
    let position = match text(metadata, RESUME) {
        None => None,
        Some(resume) => Some(parse_resume(resume).ok_or_else(|| {
            Status::invalid_argument(format!("metadata {RESUME} must be cluster/epoch/version"))
        })?),
    };
    Ok(position)
}

fn has_feature(metadata: &MetadataMap, feature: &str) -> bool {
    let lists = metadata.get_all(FEATURES).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|one| one.trim() == feature)
}

fn text<'a>(metadata: &'a MetadataMap, key: &str) -> Option<&'a str> {
    metadata.get(key)?.to_str().ok()
}

fn ascii(text: &str) -> AsciiMetadataValue {
    text.parse().unwrap_or_else(|_| AsciiMetadataValue::from_static(""))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::CLUSTER;

    #[test]
    fn what_is_written_is_read() {
        for position in [None, Some(Position { cluster: CLUSTER, epoch: u64::MAX, version: 7 })] {
            let mut metadata = MetadataMap::new();
            Hello::write("west", Some(ClusterId(7)), position, &mut metadata);
            let hello = Hello::read(&metadata).unwrap();
            assert_eq!((&*hello.zone, hello.position), ("west", position));
            assert!(hello.own_cas && hello.certificate.is_none());
            let shown = Certificate {
                serial: "0a".to_owned(),
                begins: 1_766_000_000,
                zones: vec!["west".to_owned()],
            };
            metadata.insert(CERTIFICATE, ascii(&shown.to_string()));
            assert_eq!(Hello::read(&metadata).unwrap().certificate, Some(shown));
            assert_eq!((hello.store, hello.followed), (Some(ClusterId(7)), None));
            for kinds in [BTreeSet::new(), BTreeSet::from([Kind::Mesh, Kind::TrafficRoute])] {
                Hello::write_followed(&kinds, &mut metadata);
                assert_eq!(Hello::read(&metadata).unwrap().followed, Some(kinds));
            }
        }
    }

    #[test]
    fn revocations_round_trip() {
        let mut metadata = MetadataMap::new();
        write_revocations(&ZoneRevocations::default(), &mut metadata);
        assert_eq!(read_revocations(&metadata).unwrap(), None);
        let serials = [("0a".to_owned(), 7), ("0b".to_owned(), 7)].into();
        let revoked = ZoneRevocations { times: 0, before: 7, serials };
        write_revocations(&revoked, &mut metadata);
        assert_eq!(read_revocations(&metadata).unwrap(), Some(revoked));
    }

    #[test]
    fn bad_metadata_is_refused() {
        for (key, value) in [
            (CLIENT_ID, ""),
            (CLIENT_ID, "West"),
            (CLIENT_ID, "a.b"),
            (RESUME, "x/1/2"),
            (RESUME, "00000000000000000000000000000abc/1"),
            (RESUME, "00000000000000000000000000000abc/1/2/3"),
            (RESUME, "+0000000000000000000000000000abc/1/2"),
            (STORE, "abc"),
        ] {
            let mut metadata = MetadataMap::new();
            Hello::write("west", Some(ClusterId(7)), None, &mut metadata);
            metadata.insert(key, ascii(value));
            let status = Hello::read(&metadata).unwrap_err();
            assert_eq!(status.code(), tonic::Code::InvalidArgument, "{key}: {value}");
            assert!(status.message().contains(key), "{}", status.message());
        }
    }
}
