//! The handshake that peers exchange in gRPC metadata when a stream opens.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use higuma_model::{ClusterId, Kind, ZoneRevocations};
use tonic::Status;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::batch::{Position, parse_cluster};

/// Metadata key for the zone name.
pub const CLIENT_ID: &str = "client-id";
/// Metadata key for the zone's client [`Certificate`]. Only the server may set it.
pub const CERTIFICATE: &str = "higuma-certificate";
const FEATURES: &str = "features";
/// Feature flag: the zone signs with zone CAs when it has them.
const ZONE_CAS: &str = "higuma-zone-cas";
/// Feature flag: the zone limits the policies of other zones to their scope.
const ZONE_POLICIES: &str = "higuma-zone-policies";
/// Feature flag: the stream only lists resources for an adoption preview.
const PREVIEW: &str = "higuma-preview";
const COMMIT: &str = "higuma-commit";
const RESUME: &str = "higuma-resume";
/// The zone's revoked certificates: `BEFORE,SERIAL,SERIAL,...`.
const REVOKED: &str = "higuma-revoked";
const STORE: &str = "higuma-store";
const SYNCED_KINDS: &str = "higuma-followed";
const KDS_VERSION: &str = "kds-version";
const VERSION: &str = "version";

/// Maximum length of a zone name, which is used as a DNS label.
const MAX_ZONE_BYTES: usize = 63;

/// The handshake sent by a zone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub zone: Arc<str>,
    /// On the global-to-zone stream, the zone's position in the global's history, if it has ever
    /// synced. On the zone-to-global stream, the position of the zone's own store.
    pub position: Option<Position>,
    /// ID of the zone's store, if provided. Sent on both streams.
    pub store: Option<ClusterId>,
    /// Kinds that are fully synced up to `position`. `None` means all kinds.
    pub synced_kinds: Option<BTreeSet<Kind>>,
    /// The zone's binary version, for display.
    pub version: String,
    /// Whether the zone can use zone CAs instead of the mesh CA keys.
    pub supports_zone_cas: bool,
    /// Whether the zone may be sent the policies of other zones.
    pub supports_zone_policies: bool,
    /// Whether the zone only lists the resources, without storing them.
    pub is_preview: bool,
    /// The client certificate, if TLS required one.
    pub certificate: Option<Certificate>,
}

/// Identity of a zone certificate, formatted as `SERIAL/NOT_BEFORE/ZONE/...`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Serial number in hexadecimal.
    pub serial: String,
    /// Start of the validity period, in Unix seconds.
    pub not_before: i64,
    /// The zones named in the URI SANs.
    pub zones: Vec<String>,
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.serial, self.not_before)?;
        self.zones.iter().try_for_each(|zone| write!(f, "/{zone}"))
    }
}

impl Certificate {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/').map(str::to_owned);
        let (serial, not_before) = (parts.next()?, parts.next()?.parse().ok()?);
        Some(Self { serial, not_before, zones: parts.collect() })
    }
}

/// Formats a position as `cluster/epoch/version`, with the cluster ID in hexadecimal.
pub(crate) fn format_resume(position: Position) -> String {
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
    /// Parses a zone's metadata.
    ///
    /// # Errors
    /// Names the invalid key and the expected format.
    pub fn read(metadata: &MetadataMap) -> Result<Self, Status> {
        let zone = text(metadata, CLIENT_ID).unwrap_or_default();
        let is_valid_char = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        if zone.is_empty() || zone.len() > MAX_ZONE_BYTES || !zone.bytes().all(is_valid_char) {
            return Err(Status::invalid_argument(format!(
                "invalid metadata {CLIENT_ID}: expected a zone name of 1 to \
                 {MAX_ZONE_BYTES} characters from a-z, 0-9 and '-'"
            )));
        }
        let position = read_position(metadata)?;
        let store = match text(metadata, STORE) {
            None => None,
            Some(id) => Some(parse_cluster(id).ok_or_else(|| {
                Status::invalid_argument(format!("metadata {STORE} must be 32 hexadecimal digits"))
            })?),
        };
        // Ignore unknown types, since this node never sends them.
        let kinds = |list: &str| list.split(',').filter_map(|kind| kind.parse().ok()).collect();
        let synced_kinds = text(metadata, SYNCED_KINDS).map(kinds);
        let version = text(metadata, VERSION).unwrap_or_default().chars().take(64).collect();
        Ok(Self {
            zone: zone.into(),
            position,
            store,
            synced_kinds,
            version,
            supports_zone_cas: has_feature(metadata, ZONE_CAS),
            supports_zone_policies: has_feature(metadata, ZONE_POLICIES),
            is_preview: has_feature(metadata, PREVIEW),
            certificate: text(metadata, CERTIFICATE).and_then(Certificate::parse),
        })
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
        metadata.append(FEATURES, ascii(ZONE_POLICIES));
        if let Some(store) = store {
            metadata.insert(STORE, ascii(&store.to_string()));
        }
        write_position(position, metadata);
    }

    pub(crate) fn write_preview(metadata: &mut MetadataMap) {
        metadata.append(FEATURES, ascii(PREVIEW));
    }

    pub(crate) fn write_synced_kinds(kinds: &BTreeSet<Kind>, metadata: &mut MetadataMap) {
        let names: Vec<&str> = kinds.iter().map(|kind| kind.name()).collect();
        metadata.insert(SYNCED_KINDS, ascii(&names.join(",")));
    }
}

/// Advertises support for Higuma commits and writes this peer's position.
pub(crate) fn write_position(position: Option<Position>, metadata: &mut MetadataMap) {
    metadata.append(FEATURES, ascii(COMMIT));
    if let Some(position) = position {
        metadata.insert(RESUME, ascii(&format_resume(position)));
    }
}

/// Writes the zone's revoked certificates, if any.
pub(crate) fn write_revocations(revoked: &ZoneRevocations, metadata: &mut MetadataMap) {
    if *revoked != ZoneRevocations::default() {
        let serials: String = revoked.serials.keys().map(|serial| format!(",{serial}")).collect();
        metadata.insert(REVOKED, ascii(&format!("{}{serials}", revoked.before)));
    }
}

/// Parses the metadata written by [`write_revocations`].
pub(crate) fn read_revocations(metadata: &MetadataMap) -> Result<Option<ZoneRevocations>, Status> {
    let Some(text) = text(metadata, REVOKED) else { return Ok(None) };
    let mut parts = text.split(',');
    let before = parts.next().and_then(|before| before.parse().ok());
    let before =
        before.ok_or_else(|| Status::invalid_argument(format!("malformed metadata {REVOKED}")))?;
    let serials = parts.map(|serial| (serial.to_owned(), before)).collect();
    Ok(Some(ZoneRevocations { times: 0, before, serials }))
}

/// Returns the peer's position. Fails unless the peer is a Higuma control plane.
pub(crate) fn read_position(metadata: &MetadataMap) -> Result<Option<Position>, Status> {
    if !has_feature(metadata, COMMIT) {
        return Err(Status::failed_precondition(format!(
            "the peer does not support {COMMIT}: Kuma and Higuma control planes cannot be \
             connected. To migrate, see docs/guides/migrate-from-kuma.md"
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
    lists.flat_map(|list| list.split(',')).any(|item| item.trim() == feature)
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
    fn hello_round_trips() {
        for position in [None, Some(Position { cluster: CLUSTER, epoch: u64::MAX, version: 7 })] {
            let mut metadata = MetadataMap::new();
            Hello::write("west", Some(ClusterId(7)), position, &mut metadata);
            let hello = Hello::read(&metadata).unwrap();
            assert_eq!((&*hello.zone, hello.position), ("west", position));
            assert!(hello.supports_zone_cas && hello.certificate.is_none());
            let certificate = Certificate {
                serial: "0a".to_owned(),
                not_before: 1_766_000_000,
                zones: vec!["west".to_owned()],
            };
            metadata.insert(CERTIFICATE, ascii(&certificate.to_string()));
            assert_eq!(Hello::read(&metadata).unwrap().certificate, Some(certificate));
            assert_eq!((hello.store, hello.synced_kinds), (Some(ClusterId(7)), None));
            for kinds in [BTreeSet::new(), BTreeSet::from([Kind::Mesh, Kind::TrafficRoute])] {
                Hello::write_synced_kinds(&kinds, &mut metadata);
                assert_eq!(Hello::read(&metadata).unwrap().synced_kinds, Some(kinds));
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
    fn rejects_invalid_metadata() {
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
