//! What every Higuma process needs to run: owned tasks and signals, logging, TLS material, the
//! diagnostics port, listeners, and one HTTP server.
//!
//! It knows nothing of meshes, stores or protocols, and decides nothing: it is the edge that the
//! binaries are wired with. REST and gRPC share nothing else.

mod budget;
mod connections;
mod descriptors;
pub mod diagnostics;
pub mod flags;
mod follow;
pub mod http;
pub mod listen;
pub mod logging;
pub mod mutant;
pub mod pki;
mod rest;
mod secrets_file;
mod seldom;
mod slots;
pub mod tasks;
pub mod transport;

pub use axum;

pub use budget::{Budget, Permit};
pub use connections::Connections;
pub use diagnostics::{Metrics, Readiness};
pub use follow::follow;
pub use http::{HttpServer, Peer};
pub use rest::{Https, RestListeners};
pub use seldom::Seldom;
pub use slots::{InRequest, Slot};
pub use tasks::Tasks;
pub use transport::{ClientAuth, Transport, TransportPaths, install_crypto_provider};
