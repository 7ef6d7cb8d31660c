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
const LONG: Duration = Duration::from_secs(10);

/// Below every limit of the server, so that none of them is what helps.
const SOON: Duration = Duration::from_secs(5);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

struct Running {
    addr: SocketAddr,
    /// One for each answer to `/endless` that was dropped.
    endless: Arc<Semaphore>,
    stop: CancellationToken,
    server: JoinSet<anyhow::Result<()>>,
}

async fn start(build: impl FnOnce(HttpServer) -> HttpServer) -> Running {
    let endless = Arc::new(Semaphore::new(0));
    let ended = endless.clone();
    let router = Router::new().route("/never", get(std::future::pending::<()>));
    let router = router.route("/endless", get(async move || endlessly(ended))).route(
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
    server.spawn(build(HttpServer::new(listener, router)).run(stop.clone()));
    Running { addr, endless, stop, server }
}

/// As much as the client reads.
fn endlessly(ended: Arc<Semaphore>) -> Body {
    struct End(Arc<Semaphore>);
    impl Drop for End {
        fn drop(&mut self) {
            self.0.add_permits(1);
        }
    }
    Body::from_stream(futures::stream::unfold(End(ended), async |end| {
        Some((Ok::<_, Infallible>(vec![b'x'; 1 << 20]), end))
    }))
}

/// One request, one answer, the whole exchange as text.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> anyhow::Result<String> {
    stream.write_all(b"GET /who HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut answer = String::new();
    timeout(LONG, stream.read_to_string(&mut answer)).await??;
    Ok(answer)
}

fn transport(ca: &Authority) -> Transport {
    let subject = Subject { dns: vec!["server.test".into()], ..Subject::default() };
    let own = ca.issue(&subject, DAY).expect("issue");
    Transport::from_pem(ca.certificate_pem(), &own.certificate_pem, &own.key_pem).expect("good")
}

#[tokio::test]
async fn plain_requests_carry_their_peer_and_a_stop_ends_the_server() {
    let mut running = start(|server| server).await;
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    let answer = exchange(stream).await.expect("answer");
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
    assert!(answer.ends_with("127.0.0.1 false"), "{answer}");

    // An idle keep-alive connection must not hold the stop back.
    let mut idle = TcpStream::connect(running.addr).await.expect("connect");
    idle.write_all(b"GET /who HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    idle.readable().await.expect("the first answer");
    running.stop.cancel();
    let ended = timeout(LONG, running.server.join_next()).await.expect("in time");
    ended.expect("one task").expect("no panic").expect("an orderly stop");
}

#[tokio::test]
async fn requests_that_never_end_are_cut_after_the_drain() {
    let mut running = start(|server| {
        let limits = Limits { drain: Duration::from_millis(50), ..server.limits };
        HttpServer { limits, ..server }
    })
    .await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    stream.write_all(b"GET /never HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    // A second, answered request on another connection: the first has been read by then or is
    // still in the backlog; either way the stop must end it.
    let other = TcpStream::connect(running.addr).await.expect("connect");
    exchange(other).await.expect("answer");
    running.stop.cancel();
    let ended = timeout(LONG, running.server.join_next()).await.expect("in time");
    ended.expect("one task").expect("no panic").expect("an orderly stop");
    let mut rest = Vec::new();
    // A reset is as good an end as a FIN.
    drop(timeout(LONG, stream.read_to_end(&mut rest)).await.expect("cut"));
    assert!(rest.is_empty(), "an answer that was never given: {rest:?}");
}

/// RFC 9113 section 3.4: a client with prior knowledge sends the preface and SETTINGS, and the
/// server's first frame is SETTINGS (type 4).
#[tokio::test]
async fn http2_is_recognised_without_tls() {
    let running = start(|server| server).await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    stream.write_all(PREFACE).await.expect("preface and settings");
    let mut head = [0; 9];
    timeout(LONG, stream.read_exact(&mut head)).await.expect("in time").expect("a frame");
    assert_eq!(head[3], 4, "{head:?}");
}

#[tokio::test]
async fn mutual_tls_shows_the_certificate_and_refuses_strangers() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let own = transport(&ca);
    let running = start(|server| server.tls(own.rustls_server(ClientAuth::Required))).await;
    let connect = async |client: Arc<rustls::ClientConfig>| {
        let stream = TcpStream::connect(running.addr).await?;
        let name = ServerName::try_from("server.test")?;
        exchange(TlsConnector::from(client).connect(name, stream).await?).await
    };
    let answer = connect(own.rustls_client()).await.expect("a client of our CA");
    assert!(answer.ends_with("127.0.0.1 true"), "{answer}");

    let other = transport(&Authority::generate("other", DAY).expect("ca"));
    assert!(connect(other.rustls_client()).await.is_err(), "a server of another CA");

    let mut roots = rustls::RootCertStore::empty();
    let trusted = CertificateDer::from_pem_slice(ca.certificate_pem().as_bytes()).expect("pem");
    roots.add(trusted).expect("a root");
    let naked = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::ring::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .expect("versions")
    .with_root_certificates(roots)
    .with_no_client_auth();
    let error = connect(Arc::new(naked)).await.expect_err("no certificate");
    assert!(format!("{error:#}").to_lowercase().contains("certificate"), "{error:#}");
}

/// Requests are let in past any number of connections that say nothing, from the same address too.
#[tokio::test]
async fn those_who_say_nothing_hold_nobody_back() {
    let ca = Authority::generate("ca", DAY).expect("ca");
    let own = transport(&ca);
    let tls = own.rustls_server(ClientAuth::Required);
    let running = start(|server| server.tls(tls).max_connections(8)).await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(running.addr).await.expect("connect"));
    }
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    let name = ServerName::try_from("server.test").expect("name");
    let connector = TlsConnector::from(own.rustls_client());
    let stream = timeout(SOON, connector.connect(name, stream)).await.expect("at once");
    let answer = exchange(stream.expect("handshake")).await.expect("answer");
    assert!(answer.ends_with("127.0.0.1 true"), "{answer}");
    for mut gone in silent.drain(..90) {
        drop(timeout(SOON, gone.read_to_end(&mut Vec::new())).await.expect("it gave way"));
    }
}

#[tokio::test]
async fn connections_are_bounded_and_requests_are_not_cut() {
    let running = start(|server| server.max_connections(1).authenticated_by_transport()).await;
    let mut first = TcpStream::connect(running.addr).await.expect("connect");
    first.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    assert_eq!(first.read_u8().await.expect("an answer"), b'H');
    let refused = exchange(TcpStream::connect(running.addr).await.expect("connect")).await;
    assert!(refused.is_err() || refused.is_ok_and(|answer| answer.is_empty()));
    assert_eq!(first.read_u8().await.expect("it goes on"), b'T');
    drop(first);
    let answered = async || {
        let stream = TcpStream::connect(running.addr).await?;
        exchange(stream).await
    };
    let again = async {
        while !answered().await.is_ok_and(|answer| answer.starts_with("HTTP/1.1 200")) {
            tokio::task::yield_now().await;
        }
    };
    timeout(LONG, again).await.expect("served once the first is gone");
}

/// Opens HTTP/2 and answers whatever is asked for but ends nothing; returns once the server has.
async fn answer_pings(mut stream: TcpStream) -> std::io::Result<()> {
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

/// Pings are no reason to hold a connection for ever.
#[tokio::test]
async fn http2_without_a_request_is_closed() {
    let short = Duration::from_millis(50);
    let running = start(|server| {
        let limits = Limits { idle: short, ping_interval: short / 5, ..server.limits };
        HttpServer { limits, ..server }
    })
    .await;
    let stream = TcpStream::connect(running.addr).await.expect("connect");
    // A reset is as good an end as a FIN.
    drop(timeout(LONG, answer_pings(stream)).await.expect("closed"));
}

#[tokio::test]
async fn who_does_not_read_is_cut() {
    let short = Duration::from_millis(100);
    let running = start(|server| server.unread_timeout(short)).await;
    let mut one = TcpStream::connect(running.addr).await.expect("connect");
    one.write_all(b"GET /endless HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("write");
    let mut two = TcpStream::connect(running.addr).await.expect("connect");
    two.write_all(PREFACE).await.expect("write");
    // HEADERS of stream 1, which ends with them: GET, http, the path, all literal but the first two.
    let mut request = vec![0x82, 0x86, 0x04, 8];
    request.extend(b"/endless");
    two.write_all(&[0, 0, 12, 1, 5, 0, 0, 0, 1]).await.expect("write");
    two.write_all(&request).await.expect("write");
    let ended = running.endless.clone();
    let both = ended.acquire_many(2);
    drop(timeout(LONG, both).await.expect("both answers are dropped").expect("open"));
}

#[tokio::test]
async fn a_silent_connection_is_cut() {
    for sent in [&b""[..], b"P"] {
        let (mut client, server): (DuplexStream, DuplexStream) = tokio::io::duplex(64);
        client.write_all(sent).await.expect("write");
        let addr: SocketAddr = "127.0.0.1:1".parse().expect("address");
        let connection = Connection {
            router: Router::new(),
            tls: None,
            addr,
            slot: Slots::new(1).take(addr.ip()).expect("room"),
            stop: CancellationToken::new(),
            limits: Limits { first_bytes: Duration::from_millis(20), ..Limits::default() },
        };
        let peer = Peer { addr, tls: false, certificate: None };
        let error = connection.http(server, peer).await.expect_err("cut");
        assert!(format!("{error:#}").contains("nothing was sent"), "{error:#}");
    }
}

/// Which of two hosts is meant would depend on who reads the request (RFC 9112, section 3.2).
#[tokio::test]
async fn two_hosts_are_refused() {
    let running = start(|server| server).await;
    let mut stream = TcpStream::connect(running.addr).await.expect("connect");
    let request = b"GET /who HTTP/1.1\r\nHost: x\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    stream.write_all(request).await.expect("write");
    let mut answer = String::new();
    timeout(LONG, stream.read_to_string(&mut answer)).await.expect("in time").expect("text");
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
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
