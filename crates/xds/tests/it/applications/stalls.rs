//! A transfer that nobody reads must not block the other requests of its HTTP/2 connection.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2;
use hyper::{Request, Response, service};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::mesh::{Location, Mesh, Service};

const STALLED_TRANSFERS: usize = 4;
/// Lets the applications themselves tolerate any number of stalled streams.
const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Transfers count as stalled once this many calls in a row have seen no progress.
const CALLS_WITHOUT_PROGRESS: usize = 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
static CHUNK: [u8; 64 << 10] = [0; 64 << 10];

type Body = UnsyncBoxBody<Bytes, Infallible>;

/// Counts the chunks that the senders of endless bodies have written.
#[derive(Clone, Default)]
struct Progress(Arc<AtomicUsize>);

impl Progress {
    fn chunks(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    fn endless_body(&self) -> Body {
        let progress = self.clone();
        let frames = std::iter::repeat_with(move || {
            progress.0.fetch_add(1, Ordering::Relaxed);
            Ok(Frame::data(Bytes::from_static(&CHUNK)))
        });
        StreamBody::new(tokio_stream::iter(frames)).boxed_unsync()
    }
}

fn small_body() -> Body {
    Full::new(Bytes::from_static(&CHUNK)).boxed_unsync()
}

async fn respond(request: Request<Incoming>, progress: Progress) -> hyper::Result<Response<Body>> {
    let (head, body) = request.into_parts();
    if head.uri.path() == "/upload" {
        std::future::pending::<()>().await;
    }

    body.collect().await?;
    if head.uri.path() == "/download" {
        return Ok(Response::new(progress.endless_body()));
    }
    Ok(Response::new(small_body()))
}

async fn serve(listener: TcpListener, progress: Progress) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        stream.set_nodelay(true).unwrap();
        let progress = progress.clone();
        connections.spawn(async move {
            let handler = service::service_fn(|request| respond(request, progress.clone()));
            let mut server = auto::Builder::new(TokioExecutor::new());
            server.http2().initial_connection_window_size(CONNECTION_WINDOW_BYTES);
            let _ = server.serve_connection(TokioIo::new(stream), handler).await;
        });
    }
}

fn post(path: &str, body: Body) -> Request<Body> {
    Request::post(format!("http://api{path}")).body(body).unwrap()
}

async fn call(client: &mut http2::SendRequest<Body>) -> Bytes {
    let response = client.send_request(post("/", small_body())).await.unwrap();
    response.into_body().collect().await.unwrap().to_bytes()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_transfers_block_no_other_request() {
    let protocols = ["http", "grpc"];
    let services = protocols.map(|protocol| Service { protocol, instances: 1, ipv6: false });
    let mut mesh = Mesh::start(&services).await;
    mesh.permit(true).await;

    for (index, protocol) in protocols.into_iter().enumerate() {
        for location in [Location::OneZone, Location::TwoZones] {
            let route = mesh.route(index, location);
            let progress = Progress::default();
            let mut tasks = JoinSet::new();
            let application = TcpListener::bind(route.applications[0]).await.unwrap();
            tasks.spawn(serve(application, progress.clone()));

            let stream = TcpStream::connect(route.outbound).await.unwrap();
            stream.set_nodelay(true).unwrap();
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.initial_connection_window_size(CONNECTION_WINDOW_BYTES);
            let (mut client, connection) = builder.handshake(TokioIo::new(stream)).await.unwrap();
            tasks.spawn(async { connection.await.unwrap_or_default() });

            let mut unread = Vec::new();
            for _ in 0..STALLED_TRANSFERS {
                unread.push(client.send_request(post("/download", small_body())));
                unread.push(client.send_request(post("/upload", progress.endless_body())));
            }

            let mut calls_without_progress = 0;
            while calls_without_progress < CALLS_WITHOUT_PROGRESS {
                let chunks_before = progress.chunks();
                let Ok(body) = tokio::time::timeout(CALL_TIMEOUT, call(&mut client)).await else {
                    panic!("{protocol}, {location:?}: a small call is blocked");
                };
                assert_eq!(body.len(), CHUNK.len(), "{protocol}, {location:?}");

                if progress.chunks() == chunks_before {
                    calls_without_progress += 1;
                } else {
                    calls_without_progress = 0;
                }
            }
        }
    }
}
