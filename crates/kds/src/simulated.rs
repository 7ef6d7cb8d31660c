//! The network of a process that simulates (`docs/adr/0086-a-process-is-simulated-as-a-whole.md`).

use std::io;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint, Error, Uri};

/// One end of a connection.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// Makes a connection.
pub type Connect = fn(Uri) -> BoxFuture<'static, io::Result<TokioIo<Box<dyn Wire>>>>;

static CONNECT: OnceLock<Connect> = OnceLock::new();

/// From now on all zones of this process reach their globals by `connect`, for good.
pub fn simulate(connect: Connect) {
    assert!(CONNECT.set(connect).is_ok(), "a process simulates once");
}

/// A connection without TLS.
pub(crate) async fn connect(endpoint: &Endpoint) -> Result<Channel, Error> {
    match CONNECT.get() {
        Some(connect) => endpoint.connect_with_connector(tower::service_fn(*connect)).await,
        None => endpoint.connect().await,
    }
}
