//! `/tokens`: requests for tokens, with Kuma's fields. `validFor` is a duration such as `720h`.

use std::collections::BTreeMap;

schemas! {
    #[derive(Default)]
    #[serde(default, deny_unknown_fields)]
    pub struct UserTokenRequest {
        pub name: String,
        pub groups: Option<Vec<String>>,
        pub valid_for: String,
    }

    #[derive(Default)]
    #[serde(default, deny_unknown_fields)]
    pub struct DataplaneTokenRequest {
        pub mesh: String,
        /// The only Dataplane name that the token covers, if set.
        pub name: String,
        /// The values that the proxy may have for each tag.
        pub tags: Option<BTreeMap<String, Vec<String>>>,
        /// Whether the proxy may have no other tags. Not in Kuma.
        pub strict_tags: bool,
        /// The IP addresses and CIDR ranges that the proxy may advertise, or none for any. Of a range, it may
        /// advertise only the address that it connects from. Not in Kuma.
        pub addresses: Vec<String>,
        #[serde(rename = "type")]
        pub kind: String,
        pub workload: String,
        pub valid_for: String,
    }

    /// The result of replacing all signing keys.
    pub struct ReplacedKeys {
        /// The ID of the new key.
        pub kid: String,
        /// The IDs of the deleted keys.
        pub deleted: Vec<String>,
        /// If the request's own token is now invalid, a new one with the same user, groups and
        /// expiry.
        pub token: Option<String>,
    }

    /// The keys of a Kuma mesh's dataplane tokens.
    #[derive(Default)]
    #[serde(default, deny_unknown_fields)]
    pub struct KumaKeys {
        /// PKCS #1 public keys in PEM, by Kuma's key ID. They replace those imported earlier.
        pub public_keys: BTreeMap<u32, String>,
        /// The IDs of revoked tokens. They are added to the mesh's revocations.
        pub revoked: Vec<String>,
    }

    #[derive(Default)]
    #[serde(default, deny_unknown_fields)]
    pub struct ZoneTokenRequest {
        pub zone: String,
        /// `ingress`, `egress` or both.
        pub scope: Vec<String>,
        pub valid_for: String,
    }
}
