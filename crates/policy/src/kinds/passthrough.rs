//! MeshPassthrough: the destinations outside the mesh that transparent proxies may reach.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::Deserialize;

use super::Unused;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Host, Passthrough, PassthroughMatch, PassthroughProtocol, ProxySettings};
use crate::schema::formats;
use crate::target::TargetKind::{Dataplane, Mesh, MeshSubset};
use crate::violation::Field;

/// What is let through.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshPassthrough {
    /// Defaults to Matched, which allows only the destinations in appendMatch.
    passthrough_mode: Option<Mode>,
    /// The allowed destinations. The lists of all policies add up.
    #[serde(default)]
    append_match: Vec<Match>,
}

#[derive(Debug, Deserialize, JsonSchema)]
enum Mode {
    All,
    Matched,
    None,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Match {
    /// The form of the value.
    r#type: MatchType,
    /// A DNS name that may start with `*.`, an IP address, or a network.
    #[schemars(extend("x-names" = "address", "examples" = ["api.example.com"]))]
    value: String,
    /// Defaults to all ports.
    #[schemars(range(min = 1))]
    port: Option<u16>,
    /// Defaults to tcp. A Domain needs a protocol that carries the name.
    #[serde(default)]
    protocol: PassthroughProtocol,
}

#[derive(Debug, Deserialize, JsonSchema)]
enum MatchType {
    Domain,
    #[serde(rename = "IP")]
    Ip,
    #[serde(rename = "CIDR")]
    Cidr,
}

impl Match {
    /// The error has a field and a reason.
    fn to_plan(&self) -> Result<PassthroughMatch, (&'static str, &'static str)> {
        let Self { value, port, protocol, .. } = self;
        let host = match self.r#type {
            MatchType::Ip => Host::Network(
                value.parse::<IpAddr>().map_err(|_| ("value", "must be an IP address"))?.into(),
            ),
            MatchType::Cidr => Host::Network(
                value.parse().map_err(|_| ("value", "must be a network such as 10.0.0.0/8"))?,
            ),
            MatchType::Domain
                if !formats::is_hostname(value.strip_prefix("*.").unwrap_or(value)) =>
            {
                return Err(("value", "must be a DNS name, which may start with *."));
            }
            MatchType::Domain if !protocol.is_http() && *protocol != PassthroughProtocol::Tls => {
                return Err(("protocol", "must be tls, http, http2 or grpc for a Domain"));
            }
            MatchType::Domain => Host::Name(value.to_ascii_lowercase()),
        };
        if port.is_none() && *protocol == PassthroughProtocol::Mysql {
            return Err(("port", "must be defined for mysql"));
        }
        Ok(PassthroughMatch { host, port: *port, protocol: *protocol })
    }
}

impl Conf for MeshPassthrough {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let mut earlier = Vec::<PassthroughMatch>::new();
        for (at, entry) in at.each("appendMatch", &self.append_match) {
            let Ok(own) = entry.to_plan().map_err(|(name, reason)| at.field(name).reject(reason))
            else {
                continue;
            };
            at.ensure(!earlier.contains(&own), "", "is already in the list");
            let conflicts = |other: &PassthroughMatch| {
                other.port == own.port
                    && other.protocol != own.protocol
                    && other.protocol.is_http()
                    && own.protocol.is_http()
            };
            at.ensure(
                !earlier.iter().any(conflicts),
                "protocol",
                "differs from another HTTP protocol on this port",
            );
            earlier.push(own);
        }
    }
}

impl PolicyType for MeshPassthrough {
    const NAME: &'static str = "MeshPassthrough";
    const ABOUT: &'static str = "Decides which destinations outside the mesh a transparent proxy lets through. \
        It replaces the Mesh's `networking.outbound.passthrough`.";
    const SHAPE: Shape =
        Shape::Proxy { top: &[Mesh, Dataplane, MeshSubset], conf: Section::new::<Self>(&[]) };

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, _: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        settings.passthrough = Some(match conf.passthrough_mode {
            Some(Mode::All) => Passthrough::All,
            Some(Mode::None) => Passthrough::Only(Vec::new()),
            None | Some(Mode::Matched) => Passthrough::Only(
                conf.append_match.iter().filter_map(|it| it.to_plan().ok()).collect(),
            ),
        });
        Ok(())
    }
}
