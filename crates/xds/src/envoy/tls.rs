//! TLS contexts and SDS secrets for mTLS between proxies.

use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3 as pb;
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;

use super::message::{ads, boolean, exact, inline, pack, prefix};
use crate::config::{Encoded, References, Resources};
use crate::names;
use crate::proxy::Identity;

/// The client ALPN, as in Kuma. A permissive inbound uses it to recognize mesh traffic.
pub(super) const CLIENT_ALPN: &str = "kuma";

/// Builds the server context, which requires a mesh certificate. It sets no ALPN, because Envoy
/// would select the codec from the negotiated protocol and parse HTTP/2 as HTTP/1.
pub(super) fn downstream(mesh: &str) -> core::TransportSocket {
    let peers = prefix(names::spiffe_id(mesh, ""));
    socket(pack(pb::DownstreamTlsContext {
        common_tls_context: Some(common(mesh, [peers])),
        require_client_certificate: boolean(true),
        ..Default::default()
    }))
}

/// Builds the client context, which verifies the server's service identity. Ingresses route by
/// `sni`, and sidecars ignore it.
pub(super) fn upstream(
    mesh: &str,
    services: &[Arc<str>],
    sni: Option<String>,
) -> core::TransportSocket {
    let mut common = common(mesh, services.iter().map(|tag| exact(names::spiffe_id(mesh, tag))));
    common.alpn_protocols = vec![CLIENT_ALPN.to_owned()];
    socket(pack(pb::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni: sni.unwrap_or_default(),
        ..Default::default()
    }))
}

/// Builds the secrets that a mesh's TLS contexts refer to.
pub(super) fn secrets(mesh: &str, identity: &Identity) -> Resources {
    let certificate = pb::TlsCertificate {
        certificate_chain: Some(inline(&identity.cert_chain_pem)),
        private_key: Some(inline(&identity.key_pem)),
        ..Default::default()
    };
    let roots = pb::CertificateValidationContext {
        trusted_ca: Some(inline(&identity.ca_pem)),
        crl: Some(&identity.crl_pem).filter(|crls| !crls.is_empty()).map(|pem| inline(pem)),
        ..Default::default()
    };
    let secret = |name: String, content: pb::secret::Type| {
        let secret = pb::Secret { name: name.clone(), r#type: Some(content) };
        (Arc::<str>::from(name), Encoded::new(secret, References::default()))
    };
    let roots = secret(names::ca_secret(mesh), pb::secret::Type::ValidationContext(roots));
    // A proxy that keeps an earlier certificate must still learn of revocations.
    if identity.is_empty() {
        return Resources::from([roots]);
    }
    let leaf = secret(names::identity_secret(mesh), pb::secret::Type::TlsCertificate(certificate));
    Resources::from([leaf, roots])
}

fn common(mesh: &str, peers: impl IntoIterator<Item = StringMatcher>) -> pb::CommonTlsContext {
    use pb::common_tls_context::{CombinedCertificateValidationContext, ValidationContextType};
    let sds_config = |name: String| pb::SdsSecretConfig { name, sds_config: Some(ads()) };
    let uri = |peer| pb::SubjectAltNameMatcher {
        san_type: pb::subject_alt_name_matcher::SanType::Uri.into(),
        matcher: Some(peer),
        ..Default::default()
    };
    let validation = CombinedCertificateValidationContext {
        default_validation_context: Some(pb::CertificateValidationContext {
            match_typed_subject_alt_names: peers.into_iter().map(uri).collect(),
            ..Default::default()
        }),
        validation_context_sds_secret_config: Some(sds_config(names::ca_secret(mesh))),
        ..Default::default()
    };
    pb::CommonTlsContext {
        tls_certificate_sds_secret_configs: vec![sds_config(names::identity_secret(mesh))],
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(validation)),
        ..Default::default()
    }
}

fn socket(context: envoy_types::pb::google::protobuf::Any) -> core::TransportSocket {
    core::TransportSocket {
        name: "envoy.transport_sockets.tls".to_owned(),
        config_type: Some(core::transport_socket::ConfigType::TypedConfig(context)),
    }
}
