//! MeshTLS: the mTLS mode of inbounds, and the versions and ciphers of a mesh.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage, items, part};
use crate::plan::{Client, InboundPlan, ProxySettings, TlsParams, TlsVersion};
use crate::target::TargetKind::{Dataplane, Mesh, MeshSubset};
use crate::target::TargetRef;
use crate::violation::Field;

/// The TLS settings. They have no effect in a mesh without mTLS, where any but `mode: Permissive` are reported as skipped.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshTls {
    /// Permissive also accepts plaintext, for which no permission is checked. Defaults to the Mesh's mode.
    mode: Option<Mode>,
    /// The versions of clients and servers. Only for the whole mesh.
    tls_version: Option<Versions>,
    /// The cipher suites for TLS 1.2. Only for the whole mesh. Workload keys need an ECDSA suite.
    tls_ciphers: Option<Vec<Cipher>>,
}

#[derive(Debug, PartialEq, Deserialize, JsonSchema)]
enum Mode {
    Strict,
    Permissive,
}

#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
pub(crate) struct Versions {
    /// Defaults to TLS12.
    min: Option<TlsVersion>,
    /// Defaults to TLS12 for clients, unless min is higher, and to TLS13 for servers.
    max: Option<TlsVersion>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[schemars(extend("enum" = [
    "ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-ECDSA-CHACHA20-POLY1305",
    "ECDHE-RSA-AES128-GCM-SHA256", "ECDHE-RSA-AES256-GCM-SHA384", "ECDHE-RSA-CHACHA20-POLY1305",
]))]
struct Cipher(String);

impl Versions {
    pub(crate) fn to_plan(self) -> Result<TlsParams, &'static str> {
        let (min, max) = (self.min.unwrap_or_default(), self.max.unwrap_or_default());
        let lowest = if min == TlsVersion::Auto { TlsVersion::V1_2 } else { min };
        match max {
            TlsVersion::Auto if min == TlsVersion::V1_3 => {
                Ok(TlsParams { min, max: min, ciphers: Vec::new() })
            }
            TlsVersion::V1_0 | TlsVersion::V1_1 | TlsVersion::V1_2 if max < lowest => {
                Err("max must not be lower than min")
            }
            _ => Ok(TlsParams { min, max, ciphers: Vec::new() }),
        }
    }
}

impl Conf for MeshTls {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        let versions = self.tls_version.unwrap_or_default().to_plan();
        versions.err().into_iter().for_each(|reason| at.field("tlsVersion").reject(reason));
    }
}

impl PolicyType for MeshTls {
    const NAME: &'static str = "MeshTLS";
    const ABOUT: &'static str =
        "Sets whether inbounds accept plaintext, and the TLS versions and ciphers of a mesh.";
    const SHAPE: Shape = Shape::TargetRef {
        top: &[Mesh, Dataplane, MeshSubset],
        to: None,
        from: Some(Section::new::<Self>(&[Mesh])),
        rules: Some(Section::new::<Self>(&[])),
    };
    const INBOUND_CONFIGURES_PROXY: bool = true;

    type Outbound = Self;
    type Inbound = Self;

    fn validate_spec(spec: &Value, root: &Field<'_>) {
        let is_mesh = part::<TargetRef>(&spec["targetRef"]).kind == Mesh;
        for (at, item) in
            ["from", "rules"].into_iter().flat_map(|name| root.each(name, items(&spec[name])))
        {
            for name in ["tlsVersion", "tlsCiphers"] {
                let reason =
                    "requires the top-level targetRef Mesh, because clients and servers must agree";
                at.field("default").ensure(
                    is_mesh || item["default"].get(name).is_none(),
                    name,
                    reason,
                );
            }
        }
    }

    fn inbound(conf: &Self, _: &Client, _: &mut Apply<'_>, plan: &mut InboundPlan) -> Applied {
        plan.is_permissive = conf.mode.as_ref().map(|mode| *mode == Mode::Permissive);
        Ok(())
    }

    fn proxy(conf: &Self, _: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        // Each TLS context repeats the list, also at a shared egress.
        let mut ciphers = Vec::new();
        for Cipher(name) in conf.tls_ciphers.iter().flatten() {
            if !ciphers.contains(name) {
                ciphers.push(name.clone());
            }
        }
        let params = TlsParams { ciphers, ..conf.tls_version.unwrap_or_default().to_plan()? };
        let has_ecdsa =
            params.ciphers.is_empty() || params.ciphers.iter().any(|name| name.contains("ECDSA"));
        if params.max != TlsVersion::V1_3 && !has_ecdsa
            || matches!(params.max, TlsVersion::V1_0 | TlsVersion::V1_1)
        {
            return Err(
                "proxies could not connect: allow TLS13, or TLS12 with an ECDSA cipher".to_owned()
            );
        }
        settings.tls = (params != TlsParams::default()).then(|| Arc::new(params));
        settings.is_permissive = conf.mode.as_ref().map(|mode| *mode == Mode::Permissive);
        Ok(())
    }
}
