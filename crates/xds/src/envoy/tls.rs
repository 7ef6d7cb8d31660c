//! TLS contexts and SDS secrets for mTLS between proxies.

use std::sync::Arc;

use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3 as pb;
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
use higuma_policy::plan::{TlsParams, TlsVersion};

use super::message::{ads, boolean, exact, inline, pack, prefix};
use crate::config::{Encoded, References, Resources};
use crate::names;
use crate::plan::UpstreamTls;
use crate::proxy::Identity;

/// The client ALPN, as in Kuma. A permissive inbound uses it to recognize mesh traffic.
pub(super) const CLIENT_ALPN: &str = "kuma";

/// Builds the server context, which requires a mesh certificate. It sets no ALPN, because Envoy
/// would select the codec from the negotiated protocol and parse HTTP/2 as HTTP/1.
pub(super) fn downstream(mesh: &str, params: Option<&TlsParams>) -> core::TransportSocket {
    let peers = prefix(names::spiffe_id(mesh, ""));
    socket(pack(pb::DownstreamTlsContext {
        common_tls_context: Some(common(mesh, [peers], params)),
        require_client_certificate: boolean(true),
        ..Default::default()
    }))
}

/// Builds the client context, which verifies the server's service identity. Ingresses route by
/// `sni`, and sidecars ignore it.
pub(super) fn upstream(
    UpstreamTls { mesh, services, sni, params }: &UpstreamTls,
) -> core::TransportSocket {
    let peers = services.iter().map(|tag| exact(names::spiffe_id(mesh, tag)));
    let mut common = common(mesh, peers, params.as_deref());
    common.alpn_protocols = vec![CLIENT_ALPN.to_owned()];
    socket(pack(pb::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni: sni.clone().unwrap_or_default(),
        ..Default::default()
    }))
}

/// Builds the client context for a server outside the mesh, which must have a certificate for `host`.
pub(super) fn external(host: &str, roots_file: &str) -> core::TransportSocket {
    use pb::subject_alt_name_matcher::SanType;
    let is_ip = host.parse::<std::net::IpAddr>().is_ok();
    let name = pb::SubjectAltNameMatcher {
        san_type: if is_ip { SanType::IpAddress } else { SanType::Dns }.into(),
        matcher: Some(exact(host.to_owned())),
        ..Default::default()
    };
    let specifier = Some(core::data_source::Specifier::Filename(roots_file.to_owned()));
    let validation = pb::CertificateValidationContext {
        trusted_ca: Some(core::DataSource { specifier, ..Default::default() }),
        match_typed_subject_alt_names: vec![name],
        ..Default::default()
    };
    let common = pb::CommonTlsContext {
        tls_params: Some(parameters(&TlsParams { max: TlsVersion::V1_3, ..TlsParams::default() })),
        validation_context_type: Some(
            pb::common_tls_context::ValidationContextType::ValidationContext(validation),
        ),
        ..Default::default()
    };
    let sni = if is_ip { String::new() } else { host.to_owned() };
    socket(pack(pb::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni,
        ..Default::default()
    }))
}

fn parameters(TlsParams { min, max, ciphers }: &TlsParams) -> pb::TlsParameters {
    // The variants have the order of Envoy's enum.
    let [tls_minimum_protocol_version, tls_maximum_protocol_version] = [*min as i32, *max as i32];
    pb::TlsParameters {
        tls_minimum_protocol_version,
        tls_maximum_protocol_version,
        cipher_suites: ciphers.clone(),
        ..Default::default()
    }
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

fn common(
    mesh: &str,
    peers: impl IntoIterator<Item = StringMatcher>,
    params: Option<&TlsParams>,
) -> pb::CommonTlsContext {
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
        tls_params: params.map(parameters),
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
