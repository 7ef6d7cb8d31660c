//! Long-lived TCP connections, WebSockets and gRPC streams, and applications that echo them.

use std::convert::Infallible;

use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2;
use hyper::{Request, Response, server, service};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;

use super::TIMEOUT;

type Message = Result<Frame<Bytes>, Infallible>;
pub(super) type Channel = http2::SendRequest<StreamBody<ReceiverStream<Message>>>;

const UPGRADE: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";

pub(super) async fn echo(listener: TcpListener, protocol: &'static str) {
    let mut connections = JoinSet::new();
    while let Ok((mut socket, _)) = listener.accept().await {
        socket.set_nodelay(true).unwrap();
        connections.spawn(async move {
            if protocol == "grpc" {
                let echo = service::service_fn(|request: Request<Incoming>| async {
                    Ok::<_, Infallible>(Response::new(request.into_body()))
                });
                let server = server::conn::http2::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(TokioIo::new(socket), echo).await;
                return;
            }
            if protocol == "http" && read_head(&mut socket).await.is_some() {
                let _ = socket.write_all(format!("HTTP/1.1 101 OK\r\n{UPGRADE}").as_bytes()).await;
            }
            let (mut reader, mut writer) = socket.split();
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
        });
    }
}

/// Reads the head of an HTTP/1.1 message. None if the connection closes first.
pub(super) async fn read_head(socket: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.windows(4).any(|end| end == b"\r\n\r\n") {
        socket.read_buf(&mut head).await.ok().filter(|read| *read > 0)?;
    }
    String::from_utf8(head).ok()
}

pub(super) async fn channel(socket: TcpStream, tasks: &mut JoinSet<()>) -> Channel {
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(socket));
    let (channel, connection) = handshake.await.unwrap();
    tasks.spawn(async { connection.await.unwrap_or_default() });
    channel
}

pub(super) enum Stream {
    Socket(TcpStream),
    Grpc(mpsc::Sender<Message>, Incoming),
}

impl Stream {
    pub(super) async fn open(
        mut socket: TcpStream,
        protocol: &str,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        if protocol == "grpc" {
            return Self::call(&mut channel(socket, tasks).await).await;
        }
        if protocol == "http" {
            let request = format!("GET / HTTP/1.1\r\nhost: api\r\n{UPGRADE}");
            socket.write_all(request.as_bytes()).await.unwrap();
            let head = tokio::time::timeout(TIMEOUT, read_head(&mut socket)).await;
            let head = head.expect("a response").unwrap();
            assert!(head.starts_with("HTTP/1.1 101"), "{head}");
        }
        Self::Socket(socket)
    }

    pub(super) async fn call(channel: &mut Channel) -> Self {
        let (sender, messages) = mpsc::channel(1);
        let request = Request::post("http://api/a.B/C").header("content-type", "application/grpc");
        let request = request.body(StreamBody::new(ReceiverStream::new(messages))).unwrap();
        let response = tokio::time::timeout(TIMEOUT, channel.send_request(request)).await;
        Self::Grpc(sender, response.expect("a response").unwrap().into_body())
    }

    /// Whether a byte makes the round trip. Panics if the stream neither responds nor closes.
    pub(super) async fn echoes(&mut self) -> bool {
        let round_trip = async {
            match self {
                Self::Socket(socket) => {
                    socket.write_u8(b'x').await.ok()?;
                    socket.read_u8().await.ok()
                }
                Self::Grpc(sender, body) => {
                    sender.send(Ok(Frame::data(Bytes::from("x")))).await.ok()?;
                    body.frame().await?.ok()?.into_data().ok()?.first().copied()
                }
            }
        };
        tokio::time::timeout(TIMEOUT, round_trip).await.expect("the stream hangs") == Some(b'x')
    }
}
