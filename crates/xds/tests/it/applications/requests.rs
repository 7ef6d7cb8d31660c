//! Load balancing, authorization and retries apply per request, not per connection.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::{Request, Response, service};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;
use tokio::task::JoinSet;

use super::mesh::{Location, Mesh, Service};

/// The limit between proxies. An ingress pins each connection to one instance.
const REQUESTS_PER_CONNECTION: usize = 100;
const REQUESTS: usize = 3 * REQUESTS_PER_CONNECTION;
const MESHED: [Location; 2] = [Location::OneZone, Location::TwoZones];

fn service(protocol: &'static str) -> Service {
    Service { protocol, instances: 2, ipv6: false }
}

/// Responds to every request with `name`, over any HTTP version.
async fn serve(listener: TcpListener, name: &'static str) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        stream.set_nodelay(true).unwrap();
        connections.spawn(async move {
            let handler = service::service_fn(|_: Request<Incoming>| async move {
                let trailers = HeaderMap::from_iter([grpc_status("0")]);
                let body = Full::new(Bytes::from_static(name.as_bytes()));
                let body = body.with_trailers(async { Some(Ok::<_, Infallible>(trailers)) });
                Ok::<_, Infallible>(Response::new(body))
            });
            let server = auto::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(stream), handler).await;
        });
    }
}

fn grpc_status(code: &'static str) -> (hyper::header::HeaderName, HeaderValue) {
    (hyper::header::HeaderName::from_static("grpc-status"), HeaderValue::from_static(code))
}

/// A client that sends all requests over one connection.
struct Caller {
    requests: http2::SendRequest<Full<Bytes>>,
    content_type: &'static str,
    _connection: JoinSet<()>,
}

impl Caller {
    async fn connect(mesh: &Mesh, i: usize, location: Location, protocol: &str) -> Self {
        let stream = TcpStream::connect(mesh.route(i, location).outbound).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let stream = TokioIo::new(stream);
        let (requests, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        let mut task = JoinSet::new();
        task.spawn(async { connection.await.unwrap_or_default() });
        let content_type = if protocol == "grpc" { "application/grpc" } else { "text/plain" };
        Self { requests, content_type, _connection: task }
    }

    /// Sends a request and returns the HTTP status, gRPC status and body.
    async fn call(&mut self) -> (u16, String, String) {
        let request = Request::post("http://api/a.B/C").header("content-type", self.content_type);
        let request = request.body(Full::from("question")).unwrap();
        let (head, body) = self.requests.send_request(request).await.unwrap().into_parts();
        let body = body.collect().await.unwrap();
        let status = head.headers.get("grpc-status").cloned();
        let status = status.or_else(|| body.trailers()?.get("grpc-status").cloned());
        let status = status.map_or(String::new(), |status| status.to_str().unwrap().to_owned());
        let body = String::from_utf8(body.to_bytes().to_vec()).unwrap();
        (head.status.as_u16(), status, body)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balances_and_authorizes_each_request() {
    let protocols = ["http", "http2", "grpc"];
    let mut mesh = Mesh::start(&protocols.map(service)).await;
    let mut applications = JoinSet::new();
    let mut callers = Vec::new();
    for (i, protocol) in protocols.into_iter().enumerate() {
        for location in MESHED {
            for (address, name) in mesh.route(i, location).applications.iter().zip(["one", "two"]) {
                applications.spawn(serve(TcpListener::bind(address).await.unwrap(), name));
            }
            let caller = Caller::connect(&mesh, i, location, protocol).await;
            callers.push((format!("{protocol}, {location:?}"), caller));
        }
    }
    let denied = |caller: &Caller| match caller.content_type {
        "application/grpc" => (200, "7".to_owned(), String::new()),
        _ => (403, String::new(), "RBAC: access denied".to_owned()),
    };
    for (context, caller) in &mut callers {
        assert_eq!(caller.call().await, denied(caller), "{context}");
    }
    mesh.permit(true).await;
    for (context, caller) in &mut callers {
        let mut counts = BTreeMap::new();
        for _ in 0..REQUESTS {
            let (status, grpc, body) = caller.call().await;
            // HTTP/1.1 sends trailers only if the client requests them.
            let expected = if context.starts_with("http,") { "" } else { "0" };
            assert_eq!((status, &*grpc), (200, expected), "{context}: {body}");
            *counts.entry(body).or_insert(0) += 1;
        }
        let fair = counts.len() == 2 && counts.values().all(|count| *count >= REQUESTS / 10);
        assert!(fair, "{context}: {counts:?}");
    }
    mesh.permit(false).await;
    for (context, caller) in &mut callers {
        assert_eq!(caller.call().await, denied(caller), "{context}, on the existing connection");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_undelivered_request_on_another_instance() {
    let protocols = ["http", "http2", "grpc"];
    let mut mesh = Mesh::start(&protocols.map(service)).await;
    mesh.permit(true).await;
    let mut applications = JoinSet::new();
    for (i, protocol) in protocols.into_iter().enumerate() {
        for location in MESHED {
            // The second instance is not listening.
            let address = mesh.route(i, location).applications[0];
            applications.spawn(serve(TcpListener::bind(address).await.unwrap(), "one"));
            let mut caller = Caller::connect(&mesh, i, location, protocol).await;
            // Balancing is per request within a zone, and per connection across zones.
            let requests =
                if location == Location::OneZone { 20 } else { 2 * REQUESTS_PER_CONNECTION };
            for request in 0..requests {
                let (status, _, body) = caller.call().await;
                let context = format!("{protocol}, {location:?}, request {request}");
                assert_eq!((status, &*body), (200, "one"), "{context}");
            }
        }
    }
}

/// The RBAC filter suffices. Without the agent's runtime settings, the check at the handshake has no effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_caller_cannot_reach_application() {
    let mut mesh = Mesh::start(&[Service { protocol: "tcp", instances: 1, ipv6: false }]).await;
    for location in MESHED {
        let route = mesh.route(0, location);
        let listener = TcpListener::bind(route.applications[0]).await.unwrap();
        for permitted in [false, true] {
            mesh.permit(permitted).await;
            let mut client = TcpStream::connect(route.outbound).await.unwrap();
            let (mut application, _) = listener.accept().await.unwrap();
            application.write_all(b"220 ready").await.unwrap();
            client.write_all(b"HELO").await.unwrap();
            let mut received = [0; 4];
            let read = application.read(&mut received).await.unwrap_or(0);
            let expected: &[u8] = if permitted { b"HELO" } else { b"" };
            assert_eq!(&received[..read], expected, "{location:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn host_that_http2_forbids_is_rejected_by_the_callers_proxy() {
    let mut mesh = Mesh::start(&[service("http")]).await;
    mesh.permit(true).await;
    let route = mesh.route(0, Location::OneZone);
    let mut applications = JoinSet::new();
    for address in &route.applications {
        applications.spawn(serve(TcpListener::bind(address).await.unwrap(), "one"));
    }

    for (host, status) in [("user@api", 400), ("", 400), ("api", 200), ("[::1]:80", 200)] {
        let mut stream = TcpStream::connect(route.outbound).await.unwrap();
        let request = format!("GET / HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{host}: {response}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_callers_proxy_rejects_too_many_headers() {
    let mut mesh = Mesh::start(&[Service { instances: 1, ..service("http") }]).await;
    mesh.permit(true).await;
    let route = mesh.route(0, Location::OneZone);
    let mut application = JoinSet::new();
    let listener = TcpListener::bind(route.applications[0]).await.unwrap();
    crate::traffic::serve(&mut application, listener, "one");

    for count in 990..1_005 {
        let headers = "a: b\r\n".repeat(count);
        let request = format!("GET / HTTP/1.1\r\nhost: api\r\n{headers}\r\n");
        let mut stream = TcpStream::connect(route.outbound).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut status_line = [0; "HTTP/1.1 200".len()];
        stream.read_exact(&mut status_line).await.unwrap();
        let status_line = String::from_utf8_lossy(&status_line);
        assert!(
            ["HTTP/1.1 200", "HTTP/1.1 431"].contains(&&*status_line),
            "{count}: {status_line}"
        );
    }
}

/// Answers once `all` requests have arrived.
async fn serve_together(listener: TcpListener, max_streams: u32, all: Arc<Barrier>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let all = all.clone();
        let handler = service::service_fn(move |_: Request<Incoming>| {
            let all = all.clone();
            async move {
                all.wait().await;
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::default()))
            }
        });
        connections.spawn(async move {
            let mut server = auto::Builder::new(TokioExecutor::new());
            server.http2().max_concurrent_streams(max_streams);
            drop(server.serve_connection(TokioIo::new(stream), handler).await);
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_exceeds_no_stream_limit_of_an_http2_application() {
    check_burst(1_000, 100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn burst_is_repeated_while_an_application_refuses_its_streams() {
    check_burst(60, 10).await;
}

async fn check_burst(requests: usize, max_streams: u32) {
    let mut mesh = Mesh::start(&[Service { instances: 1, ..service("http2") }]).await;
    mesh.permit(true).await;
    let address = mesh.route(0, Location::OneZone).applications[0];
    let listener = TcpListener::bind(address).await.unwrap();
    let mut application = JoinSet::new();
    application.spawn(serve_together(listener, max_streams, Arc::new(Barrier::new(requests))));

    let mut caller = Caller::connect(&mesh, 0, Location::OneZone, "http2").await;
    let mut responses = JoinSet::new();
    for _ in 0..requests {
        let request = Request::post("http://api/").body(Full::from("question")).unwrap();
        responses.spawn(caller.requests.send_request(request));
    }
    while let Some(response) = responses.join_next().await {
        assert_eq!(response.unwrap().unwrap().status(), 200);
    }
}

/// The caller's proxy replaces its connection to another zone regularly, so it stands for several callers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_do_not_share_a_connection_to_an_http2_application() {
    let mut mesh = Mesh::start(&[Service { instances: 1, ..service("http2") }]).await;
    mesh.permit(true).await;
    let address = mesh.route(0, Location::TwoZones).applications[0];
    let listener = TcpListener::bind(address).await.unwrap();
    let mut application = JoinSet::new();
    application.spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, peer)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let handler = service::service_fn(move |_: Request<Incoming>| async move {
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::from(peer.to_string())))
            });
            connections.spawn(async move {
                let server = auto::Builder::new(TokioExecutor::new());
                drop(server.serve_connection(TokioIo::new(stream), handler).await);
            });
        }
    });

    let mut caller = Caller::connect(&mesh, 0, Location::TwoZones, "http2").await;
    let mut peers = BTreeSet::new();
    for _ in 0..REQUESTS {
        let (status, _, peer) = caller.call().await;
        assert_eq!(status, 200, "{peer}");
        peers.insert(peer);
    }
    assert!(peers.len() >= REQUESTS / REQUESTS_PER_CONNECTION, "{peers:?}");
}
