//! Runtime support shared by all Higuma processes: task supervision and signals, logging, TLS, the
//! diagnostics port, listeners and the HTTP server.
//!
//! This crate is independent of meshes, stores and protocols. It is the only code that the REST and
//! gRPC servers share.

mod blocking;
mod budget;
mod coarse;
mod connections;
mod descriptors;
pub mod diagnostics;
mod duration_flag;
pub mod flags;
pub mod http;
mod json;
pub mod listen;
mod log_limiter;
mod log_sink;
pub mod logging;
pub mod mutant;
pub mod pki;
mod poll;
mod rest;
mod secrets_file;
mod slots;
pub mod tasks;
mod throttle;
pub mod transport;
mod turns;

pub use axum;

pub use blocking::{run_blocking, run_on_thread};
pub use budget::{Budget, Permit};
pub use coarse::coarse_deadline;
pub use connections::Connections;
pub use diagnostics::{Metrics, Readiness};
pub use http::{HttpServer, Peer};
pub use json::{Json, JsonRejection, MAX_JSON_VALUES, count_json_values};
pub use log_limiter::LogRateLimiter;
pub use poll::poll_files;
pub use rest::{Https, RestListeners};
pub use slots::{RequestGuard, Slot};
pub use tasks::Tasks;
pub use throttle::Throttle;
pub use transport::{
    ClientAuth, Transport, TransportPaths, client_config_builder, crypto_provider,
    install_crypto_provider,
};
pub use turns::Turns;
