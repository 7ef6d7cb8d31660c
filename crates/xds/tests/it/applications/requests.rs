//! Requests are balanced, permitted and tried again one by one, whatever connection they come on.

use std::collections::BTreeMap;
use std::convert::Infallible;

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
use tokio::task::JoinSet;

use super::mesh::{Mesh, Place, Service};

/// Between proxies. An ingress gives all requests of one connection to one instance.
const REQUESTS_PER_CONNECTION: usize = 100;
const REQUESTS: usize = 3 * REQUESTS_PER_CONNECTION;
const MESHED: [Place; 2] = [Place::OneZone, Place::TwoZones];

fn service(protocol: &'static str) -> Service {
    Service { protocol, instances: 2, ipv6: false }
}

/// Answers every request with a name, over any version of HTTP.
async fn serve(listener: TcpListener, name: &'static str) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        stream.set_nodelay(true).unwrap();
        connections.spawn(async move {
            let answer = service::service_fn(|_: Request<Incoming>| async move {
                let trailers = HeaderMap::from_iter([grpc_status("0")]);
                let body = Full::new(Bytes::from_static(name.as_bytes()));
                let body = body.with_trailers(async { Some(Ok::<_, Infallible>(trailers)) });
                Ok::<_, Infallible>(Response::new(body))
            });
            let server = auto::Builder::new(TokioExecutor::new());
            let _ = server.serve_connection(TokioIo::new(stream), answer).await;
        });
    }
}

fn grpc_status(code: &'static str) -> (hyper::header::HeaderName, HeaderValue) {
    (hyper::header::HeaderName::from_static("grpc-status"), HeaderValue::from_static(code))
}

/// A client that makes all of its requests on one connection.
struct Caller {
    requests: http2::SendRequest<Full<Bytes>>,
    content: &'static str,
    _connection: JoinSet<()>,
}

impl Caller {
    async fn connect(mesh: &Mesh, at: usize, place: Place, protocol: &str) -> Self {
        let stream = TcpStream::connect(mesh.way(at, place).outbound).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let stream = TokioIo::new(stream);
        let (requests, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        let mut task = JoinSet::new();
        task.spawn(async { connection.await.unwrap_or_default() });
        let content = if protocol == "grpc" { "application/grpc" } else { "text/plain" };
        Self { requests, content, _connection: task }
    }

    /// The status, that of gRPC, and the body.
    async fn ask(&mut self) -> (u16, String, String) {
        let request = Request::post("http://api/a.B/C").header("content-type", self.content);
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
async fn each_request_is_balanced_and_permitted_by_itself() {
    let protocols = ["http", "http2", "grpc"];
    let mut mesh = Mesh::start(&protocols.map(service)).await;
    let mut applications = JoinSet::new();
    let mut callers = Vec::new();
    for (at, protocol) in protocols.into_iter().enumerate() {
        for place in MESHED {
            for (address, name) in mesh.way(at, place).applications.iter().zip(["one", "two"]) {
                applications.spawn(serve(TcpListener::bind(address).await.unwrap(), name));
            }
            let caller = Caller::connect(&mesh, at, place, protocol).await;
            callers.push((format!("{protocol}, {place:?}"), caller));
        }
    }
    let denied = |caller: &Caller| match caller.content {
        "application/grpc" => (200, "7".to_owned(), String::new()),
        _ => (403, String::new(), "RBAC: access denied".to_owned()),
    };
    for (what, caller) in &mut callers {
        assert_eq!(caller.ask().await, denied(caller), "{what}");
    }
    mesh.permit(true).await;
    for (what, caller) in &mut callers {
        let mut seen = BTreeMap::new();
        for _ in 0..REQUESTS {
            let (status, grpc, body) = caller.ask().await;
            // HTTP/1.1 has trailers for clients that ask for them.
            let expected = if what.starts_with("http,") { "" } else { "0" };
            assert_eq!((status, &*grpc), (200, expected), "{what}: {body}");
            *seen.entry(body).or_insert(0) += 1;
        }
        let fair = seen.len() == 2 && seen.values().all(|count| *count >= REQUESTS / 10);
        assert!(fair, "{what}: {seen:?}");
    }
    mesh.permit(false).await;
    for (what, caller) in &mut callers {
        assert_eq!(caller.ask().await, denied(caller), "{what}, on the connection that it had");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_reached_no_application_is_tried_on_another_instance() {
    let protocols = ["http", "http2", "grpc"];
    let mut mesh = Mesh::start(&protocols.map(service)).await;
    mesh.permit(true).await;
    let mut applications = JoinSet::new();
    for (at, protocol) in protocols.into_iter().enumerate() {
        for place in MESHED {
            // Nothing listens where the second one should.
            let address = mesh.way(at, place).applications[0];
            applications.spawn(serve(TcpListener::bind(address).await.unwrap(), "one"));
            let mut caller = Caller::connect(&mesh, at, place, protocol).await;
            // In one zone each request may come to either instance, across zones each connection.
            let requests = if place == Place::OneZone { 20 } else { 2 * REQUESTS_PER_CONNECTION };
            for request in 0..requests {
                let (status, _, body) = caller.ask().await;
                let what = format!("{protocol}, {place:?}, request {request}");
                assert_eq!((status, &*body), (200, "one"), "{what}");
            }
        }
    }
}

/// Its greeting may reach the caller: Envoy asks for the permission when the first byte comes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_caller_reaches_no_application() {
    let mut mesh = Mesh::start(&[Service { protocol: "tcp", instances: 1, ipv6: false }]).await;
    for place in MESHED {
        let way = mesh.way(0, place);
        let listener = TcpListener::bind(way.applications[0]).await.unwrap();
        for permitted in [false, true] {
            mesh.permit(permitted).await;
            let mut client = TcpStream::connect(way.outbound).await.unwrap();
            let (mut application, _) = listener.accept().await.unwrap();
            application.write_all(b"220 ready").await.unwrap();
            client.write_all(b"HELO").await.unwrap();
            let mut heard = [0; 4];
            let read = application.read(&mut heard).await.unwrap_or(0);
            let expected: &[u8] = if permitted { b"HELO" } else { b"" };
            assert_eq!(&heard[..read], expected, "{place:?}");
        }
    }
}
