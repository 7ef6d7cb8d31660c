//! TLS contexts and SDS secrets for mTLS between proxies.

use std::net::IpAddr;
use std::sync::Arc;

use higuma_model::message;
use envoy_types::pb::envoy::config::core::v3 as core;
use envoy_types::pb::envoy::extensions::transport_sockets::raw_buffer::v3::RawBuffer;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3 as pb;
use envoy_types::pb::envoy::extensions::transport_sockets::tls::v3::downstream_tls_context::SessionTicketKeysType::DisableStatelessSessionResumption;
use envoy_types::pb::envoy::r#type::matcher::v3::StringMatcher;
use higuma_policy::plan::{TlsParams, TlsVersion};

use super::message::{ads, boolean, exact, inline, pack, prefix, uint32};
use crate::config::{Encoded, References, Resources};
use crate::names;
use crate::plan::{Authorization, Server, UpstreamTls};
use crate::proxy::Identity;

/// The client ALPN, as in Kuma. A permissive inbound uses it to recognize mesh traffic.
pub(super) const CLIENT_ALPN: &str = "kuma";

/// Envoy's default curves, and P-384. With TLS 1.2, the curve of the server's certificate must be among them.
const EXTERNAL_CURVES: [&str; 3] = ["X25519", "P-256", "P-384"];

/// Builds the server context, which requires a mesh certificate. It sets no ALPN, because Envoy
/// would select the codec from the negotiated protocol and parse HTTP/2 as HTTP/1.
pub(super) fn downstream(
    Authorization { mesh, trust_domains, enforcement, .. }: &Authorization,
    params: Option<&TlsParams>,
) -> core::TransportSocket {
    let domains = [&**mesh].into_iter().chain(trust_domains.iter().map(String::as_str));
    let peers = domains.map(|domain| prefix(names::spiffe_id(domain, "")));
    let mut context = message!(pb::DownstreamTlsContext {
        common_tls_context: Some(common(mesh, peers, params)),
        require_client_certificate: boolean(true),
    });

    // A resumed session would outlive its certificate.
    if enforcement.checks_handshake() {
        context.disable_stateful_session_resumption = true;
        context.session_ticket_keys_type = Some(DisableStatelessSessionResumption(true));
    }
    socket(pack(context))
}

/// Builds the client context, which verifies the server's service identity. Ingresses route by
/// `sni`, and sidecars ignore it.
pub(super) fn upstream(
    UpstreamTls { mesh, services, sni, zone, params }: &UpstreamTls,
) -> core::TransportSocket {
    let mut peers = Vec::from_iter(services.iter().map(|tag| exact(names::spiffe_id(mesh, tag))));
    if peers.is_empty() {
        peers.push(prefix(names::spiffe_id(mesh, "")));
    }

    let mut common = common(mesh, peers, params.as_deref());
    common.alpn_protocols = vec![CLIENT_ALPN.to_owned()];
    common.alpn_protocols.extend(zone.as_deref().map(names::zone_alpn));
    socket(pack(message!(pb::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni: sni.clone().unwrap_or_default(),
        // A resumed session would outlive the server's certificate.
        max_session_keys: uint32(0),
    })))
}

/// Builds the transport socket for a peer without a proxy.
pub(super) fn plaintext() -> core::TransportSocket {
    message!(core::TransportSocket {
        name: "envoy.transport_sockets.raw_buffer".to_owned(),
        config_type: Some(core::transport_socket::ConfigType::TypedConfig(pack(
            RawBuffer::default()
        ))),
    })
}

/// Builds the client context for a server outside the mesh, if it uses TLS.
pub(super) fn external(server: &Server, is_http2: bool) -> Option<core::TransportSocket> {
    use pb::common_tls_context::ValidationContextType::ValidationContext;
    let (Server { host, roots, .. }, tls) = (server, server.tls.as_ref()?);
    let specifier =
        roots.as_ref().map(|file| core::data_source::Specifier::Filename(file.to_string()));
    let file = || message!(core::DataSource { specifier });
    let own = [host].into_iter().chain(&tls.server_name).map(|name| (name.clone(), false));
    let names = tls.names.clone().map(|names| if names.is_empty() { own.collect() } else { names });
    let validation = tls.verifies_chain.then(|| {
        message!(pb::CertificateValidationContext {
            trusted_ca: Some(tls.ca.as_ref().map_or_else(file, |ca| inline(&ca.0))),
            match_typed_subject_alt_names: names
                .into_iter()
                .flatten()
                .flat_map(name_matchers)
                .collect(),
        })
    });
    let certificate = tls.client.iter().map(|[chain, key]| {
        message!(pb::TlsCertificate {
            certificate_chain: Some(inline(&chain.0)),
            private_key: Some(inline(&key.0)),
        })
    });
    let max = if tls.params.max == TlsVersion::Auto { TlsVersion::V1_3 } else { tls.params.max };
    let mut params = parameters(&TlsParams { max, ..tls.params.clone() });
    params.ecdh_curves = EXTERNAL_CURVES.map(str::to_owned).into();
    let common = message!(pb::CommonTlsContext {
        tls_params: Some(params),
        tls_certificates: certificate.collect(),
        validation_context_type: validation.map(ValidationContext),
        alpn_protocols: is_http2.then(|| "h2".to_owned()).into_iter().collect(),
    });
    let sni =
        tls.server_name.as_ref().or_else(|| Some(host).filter(|it| it.parse::<IpAddr>().is_err()));
    Some(socket(pack(message!(pb::UpstreamTlsContext {
        common_tls_context: Some(common),
        sni: sni.cloned().unwrap_or_default(),
        allow_renegotiation: tls.allows_renegotiation,
    }))))
}

/// Matches a name, or its prefix, in each type of SAN that could have it.
fn name_matchers(
    (name, is_prefix): (String, bool),
) -> impl Iterator<Item = pb::SubjectAltNameMatcher> {
    use pb::subject_alt_name_matcher::SanType::{Dns, IpAddress, Uri};
    let types = match name.parse::<IpAddr>() {
        _ if is_prefix => &[Dns, IpAddress, Uri][..],
        Ok(_) => &[IpAddress],
        Err(_) => &[Dns, Uri],
    };
    let matcher = Some(if is_prefix { prefix(name) } else { exact(name) });
    types.iter().map(move |san_type| {
        message!(pb::SubjectAltNameMatcher {
            san_type: (*san_type).into(),
            matcher: matcher.clone(),
        })
    })
}

fn parameters(TlsParams { min, max, ciphers }: &TlsParams) -> pb::TlsParameters {
    // The variants have the order of Envoy's enum.
    let [tls_minimum_protocol_version, tls_maximum_protocol_version] = [*min as i32, *max as i32];
    message!(pb::TlsParameters {
        tls_minimum_protocol_version,
        tls_maximum_protocol_version,
        cipher_suites: ciphers.clone(),
    })
}

/// Builds the secrets that a mesh's TLS contexts refer to.
pub(super) fn secrets(mesh: &str, identity: &Identity) -> Resources {
    let certificate = message!(pb::TlsCertificate {
        certificate_chain: Some(inline(&identity.cert_chain_pem)),
        private_key: Some(inline(&identity.key_pem)),
    });
    let roots = message!(pb::CertificateValidationContext {
        trusted_ca: Some(inline(&identity.ca_pem)),
        crl: Some(&identity.crl_pem).filter(|crls| !crls.is_empty()).map(|pem| inline(pem)),
    });
    let secret = |name: String, content: pb::secret::Type| {
        let secret = message!(pb::Secret { name: name.clone(), r#type: Some(content) });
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
    let sds_config = |name: String| message!(pb::SdsSecretConfig { name, sds_config: Some(ads()) });
    let uri = |peer| {
        message!(pb::SubjectAltNameMatcher {
            san_type: pb::subject_alt_name_matcher::SanType::Uri.into(),
            matcher: Some(peer),
        })
    };
    let validation = message!(CombinedCertificateValidationContext {
        default_validation_context: Some(message!(pb::CertificateValidationContext {
            match_typed_subject_alt_names: peers.into_iter().map(uri).collect(),
        })),
        validation_context_sds_secret_config: Some(sds_config(names::ca_secret(mesh))),
    });
    message!(pb::CommonTlsContext {
        tls_params: params.map(parameters),
        tls_certificate_sds_secret_configs: vec![sds_config(names::identity_secret(mesh))],
        validation_context_type: Some(ValidationContextType::CombinedValidationContext(validation)),
    })
}

fn socket(context: envoy_types::pb::google::protobuf::Any) -> core::TransportSocket {
    message!(core::TransportSocket {
        name: "envoy.transport_sockets.tls".to_owned(),
        config_type: Some(core::transport_socket::ConfigType::TypedConfig(context)),
    })
}
