//! Tests of TLS connections to the global.

use tonic::transport::{Identity, ServerTlsConfig};

use super::*;

#[tokio::test]
async fn zone_verifies_global_certificate() {
    higuma_testkit::install_crypto_provider();
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (cert, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
    let (global, _) = Store::new(global().latest());
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let routes = server(global.state.subscribe(), global.clone(), CancellationToken::new());
    let tls = ServerTlsConfig::new().identity(Identity::from_pem(&cert, key));
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut server =
            with_keepalive(tonic::transport::Server::builder()).tls_config(tls).unwrap();
        let incoming = TcpListenerStream::new(listener);
        server.add_routes(routes).serve_with_incoming(incoming).await.unwrap();
    });
    let other = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    for (ca, trusted) in [(&issued, true), (&other, false)] {
        let (west, _) = Store::new(zone().latest());
        let tls = client_tls(ca.cert.der());
        let (adoption, task) = client(Client {
            globals: vec![format!("grpcs://localhost:{port}")],
            tls: Some(tls),
            ..client_config(&west, &[], no_reports())
        })
        .unwrap();
        tasks.spawn(task);
        let mut states = adoption.states();
        wait_for_state(&mut states, |state| match state {
            ClientState::Synced { .. } => trusted,
            ClientState::Connecting { last_error: Some(error) } => {
                !trusted && error.contains("certificate")
            }
            _ => false,
        })
        .await;
    }
}

/// Returns a client configuration that trusts only `ca`.
fn client_tls(ca: &rustls::pki_types::CertificateDer<'static>) -> Arc<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ca.clone()).unwrap();
    let config = higuma_testkit::client_config_builder().with_root_certificates(roots);
    let mut config = config.with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(config)
}
