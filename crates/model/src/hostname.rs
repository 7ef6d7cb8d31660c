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

const FILTERED_SUFFIX: &str = ".higuma";

/// How many addresses an agent returns for a [`filtered_name`]. Each takes memory in Envoy.
pub const MAX_FILTERED_ADDRESSES: usize = 32;

/// Returns the name under which Envoy resolves a `host` of a mesh that must not lead to a local address.
/// The agent, which is Envoy's name server, omits such addresses.
pub fn filtered_name(host: &str, mesh: &str) -> String {
    format!("{host}.{:06x}{FILTERED_SUFFIX}", crate::fnv1a(mesh.bytes()) & 0xff_ffff)
}

/// The parts of a [`filtered_name`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilteredName<'a> {
    pub host: &'a str,
    /// A hash of the mesh's name.
    pub mesh: &'a str,
}

impl<'a> FilteredName<'a> {
    pub fn parse(name: &'a str) -> Option<Self> {
        let (host, mesh) = name.strip_suffix(FILTERED_SUFFIX)?.rsplit_once('.')?;
        Some(Self { host, mesh })
    }
}
