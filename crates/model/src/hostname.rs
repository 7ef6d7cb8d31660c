//! The xDS resource that carries a host name from a zone to an agent's DNS proxy.

/// The type URL of [`Hostname`].
pub const TYPE_URL: &str = "type.googleapis.com/higuma.dns.v1.Hostname";

/// The address of a host name. The xDS resource's name is the host name, in lower case and without
/// the trailing dot.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Hostname {
    /// An IPv4 address.
    #[prost(fixed32, tag = "1")]
    pub address: u32,
}

impl prost::Name for Hostname {
    const NAME: &'static str = "Hostname";
    const PACKAGE: &'static str = "higuma.dns.v1";

    fn type_url() -> String {
        TYPE_URL.to_owned()
    }
}
