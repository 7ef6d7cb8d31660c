use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use prometheus_client::registry::Registry;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject as _;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::expiry::collector;
use super::reload::{PollOutcome, Watcher};
use super::*;
use crate::pki::{Authority, IssuedCert, Subject, write_certificate, write_key};

const DAY: Duration = Duration::from_hours(24);

fn issue(ca: &Authority) -> IssuedCert {
    let subject = Subject { dns: vec!["global".into()], ..Subject::default() };
    ca.issue(&subject, DAY).expect("issue")
}

#[test]
fn validation_errors_include_file_name() {
    let dir = tempfile::tempdir().expect("tempdir");
    let ca = Authority::generate("ca", DAY).expect("ca");
    let (identity, other) = (issue(&ca), issue(&ca));
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("write");
        path
    };
    let paths = TransportPaths {
        ca: file("ca.pem", ca.certificate_pem()),
        cert: file("cert.pem", &identity.certificate_pem),
        key: file("key.pem", &identity.key_pem),
    };
    Transport::load(&paths).expect("valid material");
    let key_with_mode = |mode| {
        let path = file("open.pem", &identity.key_pem);
        std::fs::set_permissions(&path, Permissions::from_mode(mode)).expect("set permissions");
        path
    };
    let mounted = TransportPaths { key: key_with_mode(0o644), ..paths.clone() };
    Transport::load(&mounted).expect("a world-readable key is allowed");

    struct Case {
        paths: TransportPaths,
        expected: &'static [&'static str],
    }
    let cases = [
        Case {
            paths: TransportPaths { ca: dir.path().join("gone.pem"), ..paths.clone() },
            expected: &["failed to read the CA file", "gone.pem", "No such file"],
        },
        Case {
            paths: TransportPaths { ca: file("empty.pem", ""), ..paths.clone() },
            expected: &["the CA file", "empty.pem", "-----BEGIN CERTIFICATE-----"],
        },
        Case {
            paths: TransportPaths { cert: paths.key.clone(), ..paths.clone() },
            expected: &["the certificate file", "key.pem", "-----BEGIN CERTIFICATE-----"],
        },
        Case {
            paths: TransportPaths { key: paths.cert.clone(), ..paths.clone() },
            expected: &["the key file", "cert.pem", "-----BEGIN PRIVATE KEY-----"],
        },
        Case {
            paths: TransportPaths { key: file("other.pem", &other.key_pem), ..paths.clone() },
            expected: &["cert.pem", "other.pem", "does not match key"],
        },
        Case {
            paths: TransportPaths { key: key_with_mode(0o666), ..paths.clone() },
            expected: &["the key file", "open.pem", "world-writable (mode 666)"],
        },
    ];
    for case in cases {
        let error = Transport::load(&case.paths).expect_err(case.expected[0]).to_string();
        for expected in case.expected {
            assert!(error.contains(expected), "`{error}` lacks `{expected}`");
        }
    }
}

#[test]
fn debug_shows_no_key() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let identity = issue(&ca);
    let transport =
        Transport::from_pem(ca.certificate_pem(), &identity.certificate_pem, &identity.key_pem);
    assert_eq!(format!("{:?}", transport.expect("valid")), "Transport { certificates: 1, .. }");
}

#[test]
fn plaintext_needs_loopback() {
    let addr = |text: &str| text.parse::<SocketAddr>().expect("address");
    let loopback = [addr("127.0.0.1:1"), addr("127.4.5.6:2"), addr("[::1]:3")];
    assert!(plaintext_allowed(&loopback).is_ok());
    assert!(plaintext_allowed(&[addr("[::ffff:127.0.0.1]:1")]).is_ok());
    for other in ["0.0.0.0:5681", "10.0.0.1:5681", "[::]:5681"] {
        let error = plaintext_allowed(&[loopback[0], addr(other)]).expect_err(other).to_string();
        assert!(error.starts_with(&format!("{other} is not a loopback address")), "{error}");
    }
}

/// The CA, certificate and key files of a process.
struct Files {
    dir: tempfile::TempDir,
}

impl Files {
    fn new(ca: &Authority, identity: &IssuedCert) -> Self {
        let files = Self { dir: tempfile::tempdir().expect("tempdir") };
        files.write_ca(ca.certificate_pem());
        files.write_identity(identity);
        files
    }

    fn paths(&self) -> TransportPaths {
        let file = |name: &str| self.dir.path().join(name);
        TransportPaths { ca: file("ca.pem"), cert: file("cert.pem"), key: file("key.pem") }
    }

    fn write_ca(&self, pem: &str) {
        write_certificate(&self.paths().ca, pem).expect("write");
    }

    fn write_identity(&self, identity: &IssuedCert) {
        write_certificate(&self.paths().cert, &identity.certificate_pem).expect("write");
        write_key(&self.paths().key, &identity.key_pem).expect("write");
    }
}

fn der(identity: &IssuedCert) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(identity.certificate_pem.as_bytes()).expect("pem")
}

/// Performs an in-memory handshake and returns the certificate that each side received.
async fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
) -> Result<[CertificateDer<'static>; 2], String> {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from("global").expect("name");
    let connect = TlsConnector::from(client).connect(name, client_io);
    let accept = TlsAcceptor::from(server).accept(server_io);
    let (client_io, server_io) = tokio::join!(connect, accept);
    let client_io = client_io.map_err(|error| format!("client: {error}"))?;
    let server_io = server_io.map_err(|error| format!("server: {error}"))?;
    let leaf =
        |chain: Option<&[CertificateDer<'static>]>| chain.expect("peer certificate")[0].clone();
    Ok([
        leaf(client_io.get_ref().1.peer_certificates()),
        leaf(server_io.get_ref().1.peer_certificates()),
    ])
}

#[tokio::test]
async fn existing_configs_use_reloaded_files() {
    let (old, new) = (Authority::generate("old", DAY), Authority::generate("new", DAY));
    let (old, new) = (old.expect("ca"), new.expect("ca"));
    let (before, after) = (issue(&old), issue(&new));
    let (server_files, client_files) = (Files::new(&old, &before), Files::new(&old, &before));
    let transport = |files: &Files| Transport::load(&files.paths()).expect("valid");
    let (server_tls, client_tls) = (transport(&server_files), transport(&client_files));
    let (server, client) = (server_tls.grpc_server(ClientAuth::Required), client_tls.grpc_client());
    let mut watchers = [Watcher::new(server_tls.current), Watcher::new(client_tls.current)];
    let connect = async || handshake(client.clone(), server.clone()).await;
    assert_eq!(connect().await, Ok([der(&before), der(&before)]));

    let both = format!("{}{}", old.certificate_pem(), new.certificate_pem());
    for (files, watcher) in [&server_files, &client_files].into_iter().zip(&mut watchers) {
        assert_eq!(watcher.poll(), PollOutcome::Unchanged);
        files.write_ca(&both);
        assert_eq!(watcher.poll(), PollOutcome::Reloaded);
    }
    assert_eq!(connect().await, Ok([der(&before), der(&before)]), "both are trusted");
    server_files.write_identity(&after);
    assert_eq!(watchers[0].poll(), PollOutcome::Reloaded);
    assert_eq!(connect().await, Ok([der(&after), der(&before)]));
    client_files.write_identity(&after);
    assert_eq!(watchers[1].poll(), PollOutcome::Reloaded);
    for (files, watcher) in [&server_files, &client_files].into_iter().zip(&mut watchers) {
        files.write_ca(new.certificate_pem());
        assert_eq!(watcher.poll(), PollOutcome::Reloaded);
    }
    assert_eq!(connect().await, Ok([der(&after), der(&after)]));

    let untrusted = Transport::load(&Files::new(&old, &before).paths()).expect("valid");
    let error =
        handshake(untrusted.grpc_client(), server.clone()).await.expect_err("signed by the old CA");
    assert!(error.contains("UnknownIssuer"), "{error}");
    let error = handshake(client.clone(), untrusted.grpc_server(ClientAuth::Required)).await;
    let error = error.expect_err("signed by the old CA");
    assert!(error.contains("UnknownIssuer"), "{error}");
}

#[tokio::test]
async fn sessions_are_never_resumed() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let identity = issue(&ca);
    let identity =
        Transport::from_pem(ca.certificate_pem(), &identity.certificate_pem, &identity.key_pem);
    let identity = identity.expect("valid");
    let (client, server) = (identity.rustls_client(), identity.rustls_server(ClientAuth::Required));
    for _ in 0..2 {
        let (client_io, server_io) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from("global").expect("name");
        let connect = TlsConnector::from(client.clone()).connect(name, client_io);
        let accept = TlsAcceptor::from(server.clone()).accept(server_io);
        let (client_io, _) = tokio::try_join!(connect, accept).expect("handshake");
        assert_eq!(client_io.get_ref().1.handshake_kind(), Some(rustls::HandshakeKind::Full));
    }
}

fn scrape(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry).expect("encode");
    text
}

#[test]
fn ignores_invalid_files_until_fixed() {
    let (ca, other) = (Authority::generate("ca", DAY), Authority::generate("other", DAY));
    let (ca, other) = (ca.expect("ca"), other.expect("ca"));
    let subject = |uris: &[&str]| Subject {
        dns: vec!["global".into()],
        uris: uris.iter().map(|uri| (*uri).to_owned()).collect(),
        ..Subject::default()
    };
    let [node_1, node_2] = [1, 2].map(|id| subject(&[&format!("higuma://cluster/a/node/{id}")]));
    let (identity, renewed) = (ca.issue(&node_1, DAY), ca.issue(&node_1, DAY));
    let (identity, renewed) = (identity.expect("issue"), renewed.expect("issue"));
    let files = Files::new(&ca, &identity);
    let transport = Transport::load(&files.paths()).expect("valid");
    let transport = transport.require_uri("higuma://cluster/a/node/1").expect("URI matches");
    let mut watcher = Watcher::new(transport.current.clone());
    let mut registry = Registry::default();
    registry.register_collector(collector(std::slice::from_ref(&transport)));
    let metrics = || scrape(&registry);
    assert!(metrics().contains("higuma_tls_files_refused 0"), "{}", metrics());

    let cases: [(&str, &dyn Fn(), &str); 6] = [
        (
            "partial renewal",
            &|| write_key(&files.paths().key, &renewed.key_pem).expect("write"),
            "does not match key",
        ),
        (
            "truncated file",
            &|| files.write_ca(&ca.certificate_pem()[..100]),
            "contains no CERTIFICATE",
        ),
        (
            "missing file",
            &|| std::fs::remove_file(files.paths().cert).expect("remove"),
            "failed to read the certificate",
        ),
        (
            "certificate from another CA",
            &|| files.write_identity(&other.issue(&node_1, DAY).expect("issue")),
            "failed verification against CA file",
        ),
        (
            "another CA",
            &|| files.write_ca(other.certificate_pem()),
            "failed verification against CA file",
        ),
        (
            "certificate for another node",
            &|| files.write_identity(&ca.issue(&node_2, DAY).expect("issue")),
            "expected URI higuma://cluster/a/node/1, found higuma://cluster/a/node/2",
        ),
    ];
    for (case, corrupt, expected) in cases {
        corrupt();
        assert_eq!(watcher.poll(), PollOutcome::Pending, "{case}: an update may be in progress");
        let PollOutcome::Rejected(error) = watcher.poll() else { panic!("{case} was accepted") };
        assert!(error.contains(expected), "{case}: {error}");
        assert!(!error.contains("PRIVATE KEY"), "{case}: {error}");
        assert!(metrics().contains("higuma_tls_files_refused 1"), "{case}: {}", metrics());
        let active = transport.current.load();
        assert_eq!(active.certified.cert[0], der(&identity), "{case}: the old ones stay in use");
        files.write_ca(ca.certificate_pem());
        files.write_identity(&identity);
        assert_eq!(watcher.poll(), PollOutcome::Unchanged, "{case}");
    }
    files.write_identity(&renewed);
    assert_eq!(watcher.poll(), PollOutcome::Reloaded);
    assert_eq!(transport.current.load().certified.cert[0], der(&renewed));
    let text = metrics();
    let line = text.lines().find(|line| line.contains("cert.pem")).expect("a line");
    let seconds: i64 = line.rsplit(' ').next().expect("value").parse().expect("a number");
    assert!((86_000..=86_400).contains(&seconds), "{line}");
}

#[test]
fn rejects_certificate_outside_validity_period() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let identity = issue(&ca);
    let identity =
        Transport::from_pem(ca.certificate_pem(), &identity.certificate_pem, &identity.key_pem);
    let identity = identity.expect("valid");
    assert!(identity.verify_certificate().is_ok());
    let now = UnixTime::now().as_secs();
    for (at, expected) in
        [(now + 2 * DAY.as_secs(), "expired"), (now - DAY.as_secs(), "not valid yet")]
    {
        let at = UnixTime::since_unix_epoch(Duration::from_secs(at));
        let error =
            identity.current.load().verify(&identity.current.paths, at).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn reloads_server_only_certificate() {
    let ca = Authority::generate("public", DAY).expect("ca");
    let (identity, renewed) = (issue(&ca), issue(&ca));
    let files = Files::new(&ca, &identity);
    let TransportPaths { cert, key, .. } = files.paths();
    let transport = Transport::load_server(cert, key).expect("valid");
    assert!(
        transport.verify_certificate().is_ok(),
        "a server-only certificate may have any issuer"
    );
    let mut watcher = Watcher::new(transport.current.clone());
    assert_eq!(watcher.poll(), PollOutcome::Unchanged);
    files.write_identity(&renewed);
    assert_eq!(watcher.poll(), PollOutcome::Reloaded);
    assert_eq!(transport.current.load().certified.cert[0], der(&renewed));
    let later = UnixTime::since_unix_epoch(Duration::from_secs(
        UnixTime::now().as_secs() + 2 * DAY.as_secs(),
    ));
    let error = transport.current.load().verify(&transport.current.paths, later);
    assert!(error.expect_err("expired").to_string().contains("replace it"));

    let mut registry = Registry::default();
    registry.register_collector(collector(&[transport]));
    let text = scrape(&registry);
    let lines = text.lines().filter(|line| line.contains("expiry_seconds{")).count();
    assert_eq!(lines, 1, "expected one series per file: {text}");
}
