//! The destinations of outbound traffic.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use crate::SERVICE_TAG;
use crate::role::split_service_tag;
use crate::services::ServiceId;
use crate::tags::{Tags, subset_tags};

/// A service name that matches every service.
pub const ANY_SERVICE: &str = "*";

/// A service, or the subset of its instances that has certain tags. Outbounds, route backends,
/// mirrors and clusters all refer to one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Destination {
    /// The `kuma.io/service` tag, or a [`ServiceId`].
    pub service: Arc<str>,
    /// The other tags. Empty for the whole service.
    pub tags: Tags,
}

impl Destination {
    /// Returns the destination that `tags` select. The service is empty without a service tag.
    pub fn from_tags(tags: &Tags) -> Self {
        let service = tags.get(SERVICE_TAG).map_or("", String::as_str).into();
        Self { service, tags: if tags.len() > 1 { subset_tags(tags) } else { Tags::new() } }
    }

    /// Returns `service`, and the other names by which a policy may refer to it.
    pub fn names(service: &str) -> impl Iterator<Item = Cow<'_, str>> {
        let id = ServiceId::parse(service);
        let name = id.map(|id| id.name);
        let namespaced = name.and_then(|name| name.rsplit_once('.'));
        let short = namespaced.or_else(|| split_service_tag(service)).map(|(short, _)| short);
        let tags = namespaced.zip(id).into_iter().flat_map(|((short, namespace), id)| {
            [format!("{short}_{namespace}_svc"), format!("{short}_{namespace}_svc_{}", id.port)]
        });
        [Some(service), name, short].into_iter().flatten().map(Cow::from).chain(tags.map(Cow::from))
    }

    /// Returns the namespace in a service tag of the form `NAME_NAMESPACE_svc_PORT`.
    pub fn namespace_of(service: &str) -> Option<&str> {
        split_service_tag(service).map(|(_, namespace)| namespace)
    }
}

impl fmt::Display for Destination {
    /// Formats the destination as `service` or `service{tag=value}`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.service)?;
        if self.tags.is_empty() {
            return Ok(());
        }
        let pairs: Vec<_> = self.tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
        write!(f, "{{{}}}", pairs.join(","))
    }
}

/// The protocol of a service, ordered from least to most specific.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Http,
    Http2,
    Grpc,
}

impl Protocol {
    /// Parses a protocol tag. Unsupported protocols are treated as TCP.
    pub fn from_tag(value: &str) -> Self {
        match value {
            "http" => Self::Http,
            "http2" => Self::Http2,
            "grpc" => Self::Grpc,
            _ => Self::Tcp,
        }
    }

    /// Returns the value of its protocol tag.
    pub fn tag(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Http => "http",
            Self::Http2 => "http2",
            Self::Grpc => "grpc",
        }
    }

    /// Returns whether the protocol is based on HTTP.
    pub fn is_http(self) -> bool {
        self != Self::Tcp
    }
}
