//! DNS server for the `.mesh` host names of a zone's services.
//!
//! ```text
//! Snapshot ──► NameTable ──┐
//! query ──────────────────►├─ answer ──► address | NODATA | NXDOMAIN
//!                          └─ any other domain ──► Forwarder ──► the system's name servers
//! ```
//!
//! [`NameTable`] and [`answer`] are pure; [`serve`] exposes them over UDP and TCP, truncating
//! responses that do not fit a datagram. [`HostResolver`] is a client for external host names. The
//! zone's registrar allocates the addresses (`model::vip`).

mod answer;
mod filter;
mod forward;
mod hosts;
mod limiter;
mod metrics;
mod names;
mod proxy;
mod reply;
mod server;
mod tcp;

pub use answer::{Answer, Query, QueryType, answer};
pub use filter::FilteringResolver;
pub use forward::{Forwarder, ForwarderError, MAX_FORWARDS};
pub use hosts::{HostAddresses, HostResolver, LookupError};
pub use metrics::QueryCounts;
pub use names::NameTable;
pub use proxy::{DnsProxy, Resolver};
pub use server::{ServeError, Sockets, serve};
pub use tcp::{IDLE_TIMEOUT, MAX_CONNECTIONS};
