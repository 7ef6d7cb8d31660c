use std::convert::Infallible;

use axum::Extension;
use axum::body::Body;
use axum::routing::get;
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::*;
use crate::pki::{Authority, Subject};
use crate::slots::Slots;
use crate::{ClientAuth, Transport};

const DAY: Duration = Duration::from_hours(24);
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// Shorter than every server timeout, so that a timeout cannot make a test pass.
const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

struct TestServer {
    addr: SocketAddr,
    /// Gains one permit for each dropped `/endless` response.
    endless: Arc<Semaphore>,
    stop: CancellationToken,
    server: JoinSet<anyhow::Result<()>>,
}

async fn start(build: impl FnOnce(HttpServer) -> HttpServer) -> TestServer {
    let endless = Arc::new(Semaphore::new(0));
    let dropped = endless.clone();
    let router = Router::new().route("/never", get(std::future::pending::<()>));
    let router = router.route("/finite", get(async || finite_body()));
    let router = router.route("/endless", get(async move || endless_body(dropped))).route(
        "/who",
        get(|Extension(peer): Extension<Peer>| async move {
            format!("{} {}", peer.addr.ip(), peer.certificate.is_some())
        }),
    );
    let any = "127.0.0.1:0".parse().expect("address");
    let listener = crate::listen::bind(any, "test", "nothing").await.expect("bind");
    let addr = listener.local_addr().expect("address");
    let stop = CancellationToken::new();
    let mut server = JoinSet::new();
    server.spawn(build(HttpServer::new(listener, router).http2()).run(stop.clone()));
    TestServer { addr, endless, stop, server }
}

/// Returns a body that produces data for as long as the client reads.
fn endless_body(dropped: Arc<Semaphore>) -> Body {
    struct DropGuard(Arc<Semaphore>);
    impl Drop for DropGuard {
        fn drop(&mut self) {
            self.0.add_permits(1);
        }
    }
    Body::from_stream(futures::stream::unfold(DropGuard(dropped), async |guard| {
        Some((Ok::<_, Infallible>(vec![b'x'; 1 << 20]), guard))
    }))
}

/// Returns a body that exceeds HTTP/2's initial window by one byte.
fn finite_body() -> Body {
    Body::from_stream(futures::stream::iter([Ok::<_, Infallible>(vec![b'x'; 1 << 16])]))
}

/// Sends one request and returns the raw response.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<String> {
    stream.write_all(b"GET /who HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    timeout(LONG_TIMEOUT, stream.read_to_string(&mut response)).await??;
    Ok(response)
}

fn transport(ca: &Authority) -> Transport {
    let subject = Subject { dns: vec!["server.test".into()], ..Subject::default() };
    let identity = ca.issue(&subject, DAY).expect("issue");
    Transport::from_pem(ca.certificate_pem(), &identity.certificate_pem, &identity.key_pem)
        .expect("valid")
}

#[tokio::test]
async fn plaintext_request_has_peer_and_server_stops() {
    let mut running = start(|server| server).await;
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    let response = exchange(stream).await.expect("response");
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    assert!(response.ends_with("127.0.0.1 false"), "{response}");

    // An idle keep-alive connection must not delay shutdown.
    let mut idle = TcpStream::connect(running.addr).await.expect("connect");
    idle.write_all(b"GET /who HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    idle.readable().await.expect("first response");
    running.stop.cancel();
    let joined = timeout(LONG_TIMEOUT, running.server.join_next()).await.expect("in time");
    joined.expect("one task").expect("no panic").expect("graceful shutdown");
}

#[tokio::test]
async fn hung_requests_are_aborted_after_drain() {
    let mut running = start(|server| {
        let limits = Limits { drain: Duration::from_millis(50), ..server.limits };
        HttpServer { limits, ..server }
    })
    .await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    stream.write_all(b"GET /never HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    // Complete a request on a second connection. The first request has then been read or is still
    // in the backlog; shutdown must close it in both cases.
    let other = TcpStream::connect(running.addr).await.expect("connect");
    exchange(other).await.expect("response");
    running.stop.cancel();
    let joined = timeout(LONG_TIMEOUT, running.server.join_next()).await.expect("in time");
    joined.expect("one task").expect("no panic").expect("graceful shutdown");
    let mut rest = Vec::new();
    // Accept either a reset or a FIN.
    drop(timeout(LONG_TIMEOUT, stream.read_to_end(&mut rest)).await.expect("closed"));
    assert!(rest.is_empty(), "unexpected response: {rest:?}");
}

/// RFC 9113 section 3.4: a client with prior knowledge sends the preface and SETTINGS, and the
/// server's first frame is SETTINGS (type 4).
#[tokio::test]
async fn detects_http2_without_tls() {
    let running = start(|server| server).await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    stream.write_all(PREFACE).await.expect("preface and settings");
    let mut head = [0; 9];
    timeout(LONG_TIMEOUT, stream.read_exact(&mut head)).await.expect("in time").expect("a frame");
    assert_eq!(head[3], 4, "{head:?}");
}

#[tokio::test]
async fn http2_must_be_enabled() {
    let running = start(|server| HttpServer { limits: Limits::default(), ..server }).await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    stream.write_all(PREFACE).await.expect("preface and settings");
    let read = timeout(SHORT_TIMEOUT, stream.read(&mut [0; 9])).await.expect("closed");
    assert_eq!(read.unwrap_or_default(), 0);
}

#[tokio::test]
async fn mtls_exposes_certificate_and_rejects_untrusted_clients() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let identity = transport(&ca);
    let running = start(|server| server.tls(identity.rustls_server(ClientAuth::Required))).await;
    let connect = async |client: Arc<rustls::ClientConfig>| {
        let stream = TcpStream::connect(running.addr).await?;
        let name = ServerName::try_from("server.test")?;
        exchange(TlsConnector::from(client).connect(name, stream).await?).await
    };
    let response = connect(identity.rustls_client()).await.expect("trusted client");
    assert!(response.ends_with("127.0.0.1 true"), "{response}");

    let other = transport(&Authority::generate("other", DAY).expect("ca"));
    assert!(connect(other.rustls_client()).await.is_err(), "server is signed by a different CA");

    let mut roots = rustls::RootCertStore::empty();
    let trusted = CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("pem");
    roots.add(trusted).expect("a root");
    let anonymous = rustls::ClientConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    let error = connect(Arc::new(anonymous)).await.expect_err("no certificate");
    assert!(format!("{error:#}").to_lowercase().contains("certificate"), "{error:#}");
}

/// Requests succeed despite any number of silent connections, even from the same address.
#[tokio::test]
async fn silent_connections_do_not_block_clients() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let identity = transport(&ca);
    let tls = identity.rustls_server(ClientAuth::Required);
    let running = start(|server| server.tls(tls).max_connections(8)).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(running.addr).await.expect("connect"));
    }
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    let name = ServerName::try_from("server.test").expect("name");
    let connector = TlsConnector::from(identity.rustls_client());
    let stream = timeout(SHORT_TIMEOUT, connector.connect(name, stream)).await.expect("no delay");
    let response = exchange(stream.expect("handshake")).await.expect("response");
    assert!(response.ends_with("127.0.0.1 true"), "{response}");
    for mut evicted in silent.drain(..90) {
        drop(timeout(SHORT_TIMEOUT, evicted.read_to_end(&mut Vec::new())).await.expect("evicted"));
    }
}

#[tokio::test]
async fn connection_limit_does_not_interrupt_requests() {
    let running = start(|server| server.max_connections(1).authenticated_by_transport()).await;
    let mut first = TcpStream::connect(running.addr).await.expect("connect");
    first.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    assert_eq!(first.read_u8().await.expect("response"), b'H');
    let rejected = exchange(TcpStream::connect(running.addr).await.expect("connect")).await;
    assert!(rejected.is_err() || rejected.is_ok_and(|response| response.is_empty()));
    assert_eq!(first.read_u8().await.expect("response continues"), b'T');
    drop(first);
    let request = async || {
        let stream = TcpStream::connect(running.addr).await?;
        exchange(stream).await
    };
    let retry = async {
        while !request().await.is_ok_and(|response| response.starts_with("HTTP/1.1 200")) {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG_TIMEOUT, retry).await.expect("served after the first connection closes");
}

/// Opens an HTTP/2 connection and acknowledges pings until the server closes it.
async fn ack_pings(mut stream: TcpStream) -> std::io::Result<()> {
    stream.write_all(PREFACE).await?;
    loop {
        let mut head = [0; 9];
        if stream.read_exact(&mut head).await.is_err() {
            return Ok(());
        }
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; usize::try_from(length).expect("small")];
        stream.read_exact(&mut payload).await?;
        if head[3] == 6 && head[4] == 0 {
            stream.write_all(&[0, 0, 8, 6, 1, 0, 0, 0, 0]).await?;
            stream.write_all(&payload).await?;
        }
    }
}

/// Pings must not keep an idle connection open.
#[tokio::test]
async fn http2_without_a_request_is_closed() {
    let short = Duration::from_millis(50);
    let running = start(|server| {
        let limits = Limits { idle: short, ping_interval: short / 5, ..server.limits };
        HttpServer { limits, ..server }
    })
    .await;
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    // Accept either a reset or a FIN.
    drop(timeout(LONG_TIMEOUT, ack_pings(stream)).await.expect("closed"));
}

#[tokio::test]
async fn closes_connection_with_unread_response() {
    let short = Duration::from_millis(100);
    let running = start(|server| server.unread_timeout(short)).await;
    let mut http1 = TcpStream::connect(running.addr).await.expect("connect");
    http1.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    let mut http2 = TcpStream::connect(running.addr).await.expect("connect");
    http2.write_all(PREFACE).await.expect("write");
    // HEADERS for stream 1 with END_STREAM: indexed GET and http, then a literal path.
    let mut request = vec![0x82, 0x86, 0x04, 8];
    request.extend(b"/endless");
    http2.write_all(&[0, 0, 12, 1, 5, 0, 0, 0, 1]).await.expect("write");
    http2.write_all(&request).await.expect("write");
    let dropped = running.endless.clone();
    let both = dropped.acquire_many(2);
    drop(timeout(LONG_TIMEOUT, both).await.expect("both responses are dropped").expect("open"));
}

#[tokio::test]
async fn closes_connection_that_holds_back_the_end_of_a_response() {
    let running = start(|server| server.unread_timeout(Duration::from_millis(100))).await;
    let mut client = TcpStream::connect(running.addr).await.expect("connect");
    client.write_all(PREFACE).await.expect("write");
    client.write_all(b"\0\0\x0b\x01\x05\0\0\0\x01\x82\x86\x04\x07/finite").await.expect("write");

    let mut received = Vec::new();
    let closed = timeout(SHORT_TIMEOUT, client.read_to_end(&mut received)).await;
    closed.expect("the server closes the connection").expect("read");
    assert!(received.len() > 65_535, "only {} bytes", received.len());
}

#[tokio::test]
async fn closes_silent_connection() {
    for sent in [&b""[..], b"P"] {
        let (mut client, server): (DuplexStream, DuplexStream) = tokio::io::duplex(64);
        client.write_all(sent).await.expect("write");
        let addr: SocketAddr = "127.0.0.1:1".parse().expect("address");
        let connection = Connection {
            router: Router::new(),
            queues: None,
            tls: None,
            addr,
            slot: Slots::new(1).acquire(addr.ip()).expect("free slot"),
            stop: CancellationToken::new(),
            limits: Limits { first_bytes: Duration::from_millis(20), ..Limits::default() },
        };
        let peer = Peer { addr, tls: false, certificate: None };
        let error = connection.http(server, peer).await.expect_err("closed");
        assert!(format!("{error:#}").contains("timed out waiting for a request"), "{error:#}");
    }
}

/// Multiple Host headers are ambiguous (RFC 9112, section 3.2).
#[tokio::test]
async fn rejects_duplicate_host_header() {
    let running = start(|server| server).await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    let request = b"GET /who HTTP/1.1\r\nHost: x\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.expect("write");
    let mut response = String::new();
    timeout(LONG_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .expect("in time")
        .expect("text");
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
}

#[tokio::test]
async fn unauthenticated_requests_do_not_lock_out_new_clients() {
    let running = start(|server| server.max_connections(4)).await;
    let mut held = Vec::new();
    for source in ["127.0.0.2:0", "127.0.0.3:0"].repeat(2) {
        let socket = tokio::net::TcpSocket::new_v4().expect("socket");
        socket.bind(source.parse().expect("address")).expect("bind");
        let mut stream = socket.connect(running.addr).await.expect("connect");
        stream.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
        assert_eq!(stream.read_u8().await.expect("the request is in progress"), b'H');
        held.push(stream);
    }
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    assert!(exchange(stream).await.expect("a response").starts_with("HTTP/1.1 200"));
}
