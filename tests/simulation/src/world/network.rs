//! gRPC transport over the simulated network, with hosts addressed by name.

use std::io;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::{FutureExt as _, stream};
use higuma_serve::axum::Router;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::server::Connected;
use tonic::transport::{Server, Uri};
use turmoil::net::{TcpListener, TcpStream};

pub(crate) const RAFT_PORT: u16 = 5684;
pub(crate) const KDS_PORT: u16 = 5685;
pub(crate) const ADS_PORT: u16 = 5678;

/// One end of a connection.
pub(crate) struct Connection(TcpStream);

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

/// Makes all stores and KDS clients in this process use the simulated network, and disks whose
/// syncs take `sync_ms` milliseconds.
pub(crate) fn install(sync_ms: RangeInclusive<u32>) {
    higuma_store::simulated::simulate(higuma_store::simulated::Machine {
        connect: |uri| {
            let connection = async { Ok(TokioIo::new(Box::new(dial(uri).await?) as Box<_>)) };
            connection.boxed()
        },
        serve: |routes, stop| serve(RAFT_PORT, routes, stop).map(drop).boxed(),
        sync_ms,
    });
    higuma_kds::simulated::simulate(|uri| {
        let connection = async { Ok(TokioIo::new(Box::new(dial(uri).await?) as Box<_>)) };
        connection.boxed()
    });
}

/// Connects to the host and port of `uri`.
pub(crate) async fn dial(uri: Uri) -> io::Result<Connection> {
    let host = uri.host().unwrap_or_default().to_owned();
    Ok(Connection(TcpStream::connect((host, uri.port_u16().unwrap_or_default())).await?))
}

/// Serves `routes` on the current simulated host until `stop`.
pub(crate) async fn serve(
    port: u16,
    routes: Routes,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    let incoming = stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| Connection(stream));
        Some((accepted, listener))
    });
    let server = Server::builder()
        .http2_keepalive_interval(Some(higuma_store::PING_INTERVAL))
        .http2_keepalive_timeout(Some(higuma_store::PING_TIMEOUT))
        .add_routes(routes);
    Ok(server.serve_with_incoming_shutdown(incoming, stop.cancelled()).await?)
}

/// Serves ADS.
pub(crate) fn serve_ads(
    router: Router,
    stop: CancellationToken,
) -> BoxFuture<'static, anyhow::Result<()>> {
    serve(ADS_PORT, router.into(), stop).boxed()
}
