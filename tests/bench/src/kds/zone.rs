//! A simulated zone. It syncs over its own connection, ACKs immediately and stores only its
//! position.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use anyhow::Context as _;
use higuma_lab::{HANG_TIMEOUT, Lab, port};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity, Uri};

use crate::support::client_tls;

#[expect(unreachable_pub, unused_qualifications, reason = "generated")]
mod proto {
    tonic::include_proto!("kuma.mesh.v1alpha1");
}

use proto::kds_sync_service_client::KdsSyncServiceClient;
use proto::{Commit, DeltaDiscoveryRequest, DeltaDiscoveryResponse};

const COMMIT: &str = "higuma.Commit";
const OPENING: u32 = 1;
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// A zone's position and the kinds synced up to it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Position {
    cluster: String,
    epoch: u64,
    pub(crate) version: u64,
    kinds: Vec<String>,
}

pub(crate) struct Zone {
    name: String,
    global: SocketAddr,
    tls: ClientTlsConfig,
    pub(crate) position: watch::Sender<Position>,
    /// Bytes received, including TLS overhead.
    pub(crate) received: Arc<AtomicU64>,
}

pub(crate) fn name(number: u16) -> String {
    format!("z{number:03}")
}

impl Zone {
    /// Creates a zone whose certificate is in the lab directory.
    pub(crate) fn new(lab: &Lab, number: u16) -> anyhow::Result<Arc<Self>> {
        let (name, global) = (name(number), (lab.address("global")?, port::KDS).into());
        let read = |suffix| std::fs::read(lab.dir().join(format!("pki/zone-{name}{suffix}.pem")));
        let tls = client_tls(lab)?.identity(Identity::from_pem(read("")?, read("-key")?));
        let (position, received) = Default::default();
        Ok(Arc::new(Self { name, global, tls, position, received }))
    }

    /// Waits until the zone has acknowledged a version.
    pub(crate) async fn wait_for(&self, version: u64) -> anyhow::Result<()> {
        let mut position = self.position.subscribe();
        let reached = position.wait_for(|position| position.version >= version);
        let reached = tokio::time::timeout(HANG_TIMEOUT, reached).await;
        reached.with_context(|| format!("{} did not reach version {version}", self.name))??;
        Ok(())
    }

    /// Syncs from the current position until the stream closes.
    pub(crate) async fn sync(self: Arc<Self>) -> anyhow::Result<()> {
        let client = KdsSyncServiceClient::new(self.connect().await?);
        let mut client = client.max_decoding_message_size(MAX_MESSAGE_BYTES);
        let (sender, requests) = mpsc::unbounded_channel();
        let mut call = Request::new(UnboundedReceiverStream::new(requests));
        self.write_hello(call.metadata_mut())?;
        let mut responses = client.global_to_zone_sync(call).await?.into_inner();
        while let Some(response) = responses.message().await? {
            if response.type_url == COMMIT {
                let commit = decode_commit(&response)?;
                if commit.step == OPENING {
                    for kind in &commit.kinds {
                        let all = vec!["*".to_owned()];
                        sender.send(DeltaDiscoveryRequest {
                            resource_names_subscribe: all,
                            ..request(kind)
                        })?;
                    }
                    self.position.send_modify(|position| position.kinds = commit.kinds);
                } else {
                    self.position.send_modify(|position| {
                        (position.cluster, position.epoch) = (commit.cluster_id, commit.epoch);
                        position.version = commit.version;
                    });
                }
            }
            let response_nonce = response.nonce;
            sender.send(DeltaDiscoveryRequest { response_nonce, ..request(&response.type_url) })?;
        }
        Ok(())
    }

    fn write_hello(&self, metadata: &mut MetadataMap) -> anyhow::Result<()> {
        metadata.insert("client-id", self.name.parse()?);
        for feature in ["higuma-commit", "higuma-zone-cas"] {
            metadata.append("features", feature.parse()?);
        }
        let position = self.position.borrow();
        if position.version > 0 {
            let Position { cluster, epoch, version, kinds } = &*position;
            metadata.insert("higuma-resume", format!("{cluster}/{epoch}/{version}").parse()?);
            metadata.insert("higuma-followed", kinds.join(",").parse()?);
        }
        Ok(())
    }

    async fn connect(&self) -> anyhow::Result<Channel> {
        let (global, received) = (self.global, self.received.clone());
        let endpoint =
            Endpoint::from_shared(format!("https://{global}"))?.tls_config(self.tls.clone())?;
        let connector = tower::service_fn(move |_: Uri| {
            let received = received.clone();
            async move {
                let stream = TcpStream::connect(global).await?;
                stream.set_nodelay(true)?;
                Ok::<_, io::Error>(TokioIo::new(CountingStream { stream, received }))
            }
        });
        Ok(endpoint.connect_with_connector(connector).await?)
    }
}

fn request(kind: &str) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest { type_url: kind.to_owned(), ..Default::default() }
}

fn decode_commit(response: &DeltaDiscoveryResponse) -> anyhow::Result<Commit> {
    let resource = response.resources.first().and_then(|resource| resource.resource.as_ref());
    Ok(Commit::decode(&*resource.context("an empty commit")?.value)?)
}

/// A TCP stream that counts received bytes.
struct CountingStream {
    stream: TcpStream,
    received: Arc<AtomicU64>,
}

impl AsyncRead for CountingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        self.received.fetch_add((buffer.filled().len() - before) as u64, Ordering::Relaxed);
        Poll::Ready(read)
    }
}

impl AsyncWrite for CountingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
