//! The name of a cluster in its nodes' certificates.

use std::fmt;
use std::str::FromStr;

/// Maximum length of a cluster name, which is a DNS label.
const MAX_LENGTH: usize = 63;

/// The URI prefix of proxy certificates, which never authenticate a node or a zone.
pub const PROXY_URI_PREFIX: &str = "higuma://mesh/";

/// The operator-assigned name of a cluster. Certificates carry it instead of the cluster ID, which
/// is not generated until bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClusterName(String);

/// An error from parsing a [`ClusterName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid cluster name {0:?}: expected 1 to {MAX_LENGTH} characters from a-z, 0-9 and -, \
     starting and ending with a letter or digit"
)]
pub struct InvalidClusterName(String);

impl FromStr for ClusterName {
    type Err = InvalidClusterName;

    fn from_str(text: &str) -> Result<Self, InvalidClusterName> {
        let is_alphanumeric = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
        let valid_chars = text.bytes().all(|c| is_alphanumeric(c) || c == b'-');
        let valid_ends = text.bytes().next().is_some_and(is_alphanumeric)
            && text.bytes().last().is_some_and(is_alphanumeric);
        if valid_chars && valid_ends && text.len() <= MAX_LENGTH {
            Ok(Self(text.to_owned()))
        } else {
            Err(InvalidClusterName(text.to_owned()))
        }
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl ClusterName {
    /// Returns the URI in a node's certificate: `higuma://cluster/NAME/node/N`.
    pub fn node_uri(&self, node: u64) -> String {
        format!("higuma://cluster/{self}/node/{node}")
    }

    /// Returns the URI in the certificate that the nodes of a StatefulSet share.
    pub fn global_uri(&self) -> String {
        format!("higuma://cluster/{self}/global")
    }

    /// Returns the URI in a zone control plane's certificate: `higuma://cluster/NAME/zone/ZONE`.
    pub fn zone_uri(&self, zone: &str) -> String {
        format!("higuma://cluster/{self}/zone/{zone}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_dns_labels_and_builds_uris() {
        for valid in ["prod", "a", "7", "eu-1", &"a".repeat(63)] {
            assert_eq!(valid.parse::<ClusterName>().map(|name| name.to_string()), Ok(valid.into()));
        }
        for invalid in ["", "-a", "a-", "A", "a/b", "a.b", "ä", "a b", &"a".repeat(64)] {
            let error = invalid.parse::<ClusterName>().expect_err(invalid).to_string();
            assert!(error.contains("invalid cluster name"), "{error}");
        }
        let name: ClusterName = "prod".parse().expect("valid name");
        assert_eq!(name.node_uri(3), "higuma://cluster/prod/node/3");
        assert_eq!(name.zone_uri("east"), "higuma://cluster/prod/zone/east");
    }
}
