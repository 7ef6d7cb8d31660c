//! Network hook for simulation (`docs/adr/0086-test-with-deterministic-simulation.md`).

use std::io;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Error, Uri};

/// One end of a connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// A function that opens a simulated connection.
pub type Connect = fn(Uri) -> BoxFuture<'static, io::Result<TokioIo<Box<dyn Connection>>>>;

static CONNECT: OnceLock<Connect> = OnceLock::new();

/// Routes all KDS client connections of this process through `connect`. This cannot be undone.
pub fn simulate(connect: Connect) {
    assert!(CONNECT.set(connect).is_ok(), "the simulated network is already installed");
}

/// Connects without TLS.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Channel, Error> {
    match CONNECT.get() {
        Some(connect) => endpoint.connect_with_connector(tower::service_fn(*connect)).await,
        None => endpoint.connect().await,
    }
}
