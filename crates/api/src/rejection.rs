//! The phrases by which an agent recognizes why its zone rejects a proxy.
//!
//! The status code is not enough: it is shared with rejections that must not stop traffic, such as that of an
//! expired token.

/// The token or client certificate is revoked.
pub const REVOKED: &str = "the token is revoked";
/// An operator has given the proxy's name to a Dataplane of another identity.
pub const NOT_COVERED: &str =
    "is registered with tags or labels that this credential does not cover";
/// The pod was deleted, or its labels no longer define this proxy.
pub const POD_IS_GONE: &str = "does not know pod";
/// The zone rejects the proxy's document, and has none stored. It no longer waits for that proxy to confirm a change.
pub const NOT_REGISTERED: &str = "the proxy is not registered";
/// Another process has the proxy's name.
pub const NAME_IN_USE: &str = "is held by another running proxy";
/// Another proxy has one of the proxy's addresses.
pub const ADDRESS_IN_USE: &str = "which is running; stop that proxy first";
