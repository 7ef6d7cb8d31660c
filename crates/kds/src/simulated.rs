//! Network hook for simulation (`docs/adr/0086-test-with-deterministic-simulation.md`).

use std::io;
use std::sync::OnceLock;

use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::transport::Uri;

pub use crate::client::Connection;

/// A function that opens a simulated connection.
pub type Connect = fn(Uri) -> BoxFuture<'static, io::Result<TokioIo<Box<dyn Connection>>>>;

pub(crate) static CONNECT: OnceLock<Connect> = OnceLock::new();

/// Routes all KDS client connections of this process through `connect`. This cannot be undone.
pub fn simulate(connect: Connect) {
    assert!(CONNECT.set(connect).is_ok(), "the simulated network is already installed");
}
