//! How an agent tells its zone when Envoy should check permissions, and whether it limits connections.

/// A key in Envoy's node metadata, set to `true` by an agent that limits inbound connections.
///
/// That changes the listeners, which must stay the same when a zone is upgraded. So the agent sets it only if the
/// zone's bootstrap already has the key, with any value.
pub const LIMITS_CONNECTIONS_KEY: &str = "higuma.sheds-load";

/// The key of the [`Enforcement`] in Envoy's node metadata.
pub const ENFORCEMENT_KEY: &str = "higuma.enforcement";

/// When a proxy checks the permissions of an mTLS client.
///
/// It is fixed for the life of an Envoy, because a change would replace its filter chains and close their connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Enforcement {
    /// At the first byte of a TCP connection, and at each HTTP request. For earlier agents and Envoys.
    FirstByte,
    /// Also at the handshake of a TCP connection. No TLS session is resumed, so each handshake verifies a certificate.
    Handshake,
    /// Also before the first request of an HTTP connection is parsed.
    Connection,
}

impl Enforcement {
    /// Returns the value in node metadata.
    pub fn name(self) -> &'static str {
        match self {
            Self::FirstByte => "first-byte",
            Self::Handshake => "handshake",
            Self::Connection => "connection",
        }
    }

    /// Parses a [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::FirstByte, Self::Handshake, Self::Connection]
            .into_iter()
            .find(|mode| mode.name() == name)
    }

    /// Returns whether this includes the checks of [`Self::Handshake`].
    pub fn checks_handshake(self) -> bool {
        self != Self::FirstByte
    }
}
