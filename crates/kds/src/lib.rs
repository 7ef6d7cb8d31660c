//! KDS, the protocol that syncs resources between the global control plane and its zones.
//!
//! The wire format is Kuma's: delta discovery messages that carry `KumaResource`, with one wildcard
//! subscription per type. Higuma adds atomic batches, resumption from a version, and fencing. The
//! [`Sender`] and [`Receiver`] state machines do no I/O; [`server`] and [`client`] drive them over
//! tonic. This crate never writes to a store: it passes batches to an [`Inbox`](inbox::Inbox).
//!
//! ```text
//! Snapshot ──Sender──► responses ══ gRPC ══► Receiver ──Batch──► Inbox (one transaction)
//!                  ◄── ACK, NACK ══════════◄
//! ```

mod adoption;
pub mod batch;
mod client;
mod codec;
mod hello;
pub mod inbox;
mod messages;
mod mutant;
mod query;
mod receiver;
mod restriction;
mod sender;
mod server;
#[cfg(feature = "simulation")]
pub mod simulated;
pub mod spec;
pub mod wire;

#[cfg(test)]
mod convergence;
#[cfg(test)]
mod loopback;
#[cfg(test)]
mod testing;

pub use adoption::{AdoptionPlan, ForeignResources, ResourceRef, retained_resources};
pub use client::{
    AddressError, AdoptError, Adoption, Client, ClientState, PreviewError, ProbeOutcome, Prober,
    client,
};
pub use hello::{CERTIFICATE, CLIENT_ID, Certificate, Hello};
pub use mutant::Mutant;
pub use query::ZoneQueries;
pub use receiver::{Action, Fence, ReceiveError, Receiver};
pub use sender::{ComparisonResult, SendError, Sender, StreamState};
pub use server::{
    KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_MESSAGE_BYTES, SILENCE_TIMEOUT, server,
    with_keepalive,
};

/// Kuma and Higuma protobuf messages, generated from `proto/`.
#[expect(unused_qualifications, reason = "generated from proto/ by build.rs")]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/proto.rs"));
}
