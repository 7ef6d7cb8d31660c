//! Long-lived TCP, WebSocket and gRPC connections that must stay open.
//!
//! Short requests do not notice when Envoy replaces a filter chain, because Envoy closes the old
//! chain's connections only after the drain time.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::channel::mpsc;
use higuma_lab::{Endpoint, Lab, Settings, Workload, eventually, port};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response, client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::checks::ticker;

/// Envoy closes the connections of a replaced filter chain 15 to 19 s after the change.
const DRAIN_TIME: Duration = Duration::from_secs(20);
const ECHO_INTERVAL: Duration = Duration::from_millis(200);
const ECHO_TIMEOUT: Duration = Duration::from_secs(30);

/// The sample handshake from RFC 6455.
const UPGRADE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: echo\r\n\
    Upgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
const UPGRADE_RESPONSE: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\n\
    Upgrade: websocket\r\nConnection: Upgrade\r\n\
    Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tcp,
    WebSocket,
    Grpc,
}

/// The protocol, name and protocol tag of each echo service. The protocol is also the port offset.
const SERVICES: [(Protocol, &str, &str); 3] = [
    (Protocol::Tcp, "echo-tcp", "tcp"),
    (Protocol::WebSocket, "echo-websocket", "http"),
    (Protocol::Grpc, "echo-grpc", "grpc"),
];

/// Connections to the services `echo-tcp`, `echo-websocket` and `echo-grpc`. They never reconnect.
#[derive(Debug)]
#[must_use = "call `finish` to check that no connection was closed"]
pub struct Streams {
    stop: CancellationToken,
    clients: JoinSet<Result<()>>,
    servers: JoinSet<()>,
}

impl Streams {
    /// Runs the echo services in `server_zone` and connects to each from every client zone. Adds a
    /// workload `echo-ZONE` to each zone involved, or reuses the one from an earlier call.
    pub async fn start(lab: &Lab, server_zone: &str, client_zones: &[&str]) -> Result<Self> {
        for zone in client_zones.iter().chain([&server_zone]) {
            let name = format!("echo-{zone}");
            if lab.node(&name).is_err() {
                let document = dataplane(&name, *zone == server_zone);
                lab.add(zone, Workload::new(&name).dataplane(document).without_app())?;
                lab.configure(&name, Settings::new().flag("--drain-time", "1s"))?;
            }
        }
        let (stop, clients, servers) = Default::default();
        let mut streams = Self { stop, clients, servers };
        let server = format!("echo-{server_zone}");
        for (protocol, ..) in SERVICES {
            let listener = lab.local(&server, port::APP + protocol as u16)?.listen()?;
            streams.servers.spawn(serve(protocol, listener));
        }
        lab.start(&server).await?;
        for zone in client_zones {
            let node = format!("echo-{zone}");
            lab.start(&node).await?;
            for (protocol, service, _) in SERVICES {
                let name = format!("{service} from {zone}");
                let outbound = lab.local(&node, port::OUTBOUND + protocol as u16)?;
                let connect = || Client::connect(protocol, &outbound);
                let client = eventually(&format!("{name} connects"), connect).await?;
                streams.clients.spawn(client.run(name, streams.stop.clone()));
            }
        }
        Ok(streams)
    }

    /// Waits out Envoy's drain time (20 s) and fails if any connection was closed.
    pub async fn finish(mut self) -> Result<()> {
        if let Ok(Some(result)) = timeout(DRAIN_TIME, self.clients.join_next()).await {
            result??;
        }
        self.stop.cancel();
        let result = self.clients.join_all().await.into_iter().collect();
        self.servers.shutdown().await;
        result
    }
}

fn dataplane(name: &str, is_server: bool) -> Value {
    let outbounds = SERVICES.map(|(protocol, service, _)| {
        let port = port::OUTBOUND + protocol as u16;
        json!({"address": "$LOCAL", "port": port, "tags": {"kuma.io/service": service}})
    });
    let inbounds = SERVICES.map(|(protocol, service, tag)| {
        json!({
            "port": port::INBOUND + protocol as u16,
            "serviceAddress": "$LOCAL", "servicePort": port::APP + protocol as u16,
            "tags": {"kuma.io/service": service, "kuma.io/protocol": tag, "version": "v1"},
        })
    });
    let gateway = json!({"type": "DELEGATED", "tags": {"kuma.io/service": "echo-client"}});
    let (key, value) = if is_server { ("inbound", json!(inbounds)) } else { ("gateway", gateway) };
    let networking = json!({"address": "$ADDRESS", "outbound": outbounds, key: value});
    json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking})
}

async fn serve(protocol: Protocol, listener: TcpListener) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(echo(protocol, stream));
        while connections.try_join_next().is_some() {}
    }
}

async fn echo(protocol: Protocol, mut stream: TcpStream) -> Result<()> {
    if protocol == Protocol::Grpc {
        let service = hyper::service::service_fn(|request: Request<Incoming>| async {
            Response::builder().header("content-type", "application/grpc").body(request.into_body())
        });
        let server = server::conn::http2::Builder::new(TokioExecutor::new());
        return Ok(server.serve_connection(TokioIo::new(stream), service).await?);
    }
    if protocol == Protocol::WebSocket {
        read_head(&mut stream).await?;
        stream.write_all(UPGRADE_RESPONSE).await?;
    }
    let (mut reader, mut writer) = stream.split();
    tokio::io::copy(&mut reader, &mut writer).await?;
    Ok(())
}

async fn read_head(stream: &mut TcpStream) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    Ok(head)
}

enum Client {
    /// TCP or WebSocket. Envoy treats an upgraded connection as opaque bytes.
    Raw(TcpStream),
    Grpc {
        requests: mpsc::UnboundedSender<Result<Frame<Bytes>, Infallible>>,
        responses: Incoming,
        _driver: JoinSet<hyper::Result<()>>,
    },
}

impl Client {
    async fn connect(protocol: Protocol, outbound: &Endpoint) -> Result<Self> {
        let handshake = Self::handshake(protocol, outbound.connect().await?);
        let mut client = timeout(ECHO_TIMEOUT, handshake).await??;
        client.exchange(0).await?;
        Ok(client)
    }

    async fn handshake(protocol: Protocol, mut stream: TcpStream) -> Result<Self> {
        if protocol == Protocol::WebSocket {
            stream.write_all(UPGRADE_REQUEST).await?;
            let head = read_head(&mut stream).await?;
            ensure!(head.starts_with("HTTP/1.1 101"), "upgrade rejected: {head}");
        }
        if protocol != Protocol::Grpc {
            return Ok(Self::Raw(stream));
        }
        let (mut sender, connection) =
            client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        let driver = JoinSet::from_iter([connection]);
        let (requests, body) = mpsc::unbounded();
        let request = Request::post("http://echo/Echo/Stream")
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(StreamBody::new(body))?;
        let responses = sender.send_request(request).await?.into_body();
        Ok(Self::Grpc { requests, responses, _driver: driver })
    }

    /// Sends a message with a gRPC length prefix and checks the echo.
    async fn exchange(&mut self, sequence: u64) -> Result<()> {
        let message = [&[0, 0, 0, 0, 8][..], &sequence.to_be_bytes()].concat();
        let mut reply = Vec::new();
        match self {
            Self::Raw(stream) => {
                stream.write_all(&message).await?;
                reply.resize(message.len(), 0);
                timeout(ECHO_TIMEOUT, stream.read_exact(&mut reply)).await??;
            }
            Self::Grpc { requests, responses, .. } => {
                requests.unbounded_send(Ok(Frame::data(message.clone().into())))?;
                while reply.len() < message.len() {
                    let frame = timeout(ECHO_TIMEOUT, responses.frame()).await?.transpose()?;
                    match frame.map(Frame::into_data) {
                        Some(Ok(data)) => reply.extend(data),
                        end => bail!("the stream was closed: {end:?}"),
                    }
                }
            }
        }
        ensure!(reply == message, "sent {message:?}, received {reply:?}");
        Ok(())
    }

    async fn run(mut self, name: String, stop: CancellationToken) -> Result<()> {
        let (start, mut ticks) = (Instant::now(), ticker(ECHO_INTERVAL));
        for sequence in 1.. {
            ticks.tick().await;
            let is_last = stop.is_cancelled();
            let result = self.exchange(sequence).await;
            result.with_context(|| format!("{name} failed after {:.1?}", start.elapsed()))?;
            if is_last {
                break;
            }
        }
        Ok(())
    }
}
