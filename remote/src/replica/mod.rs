//! Tasks that every replica runs: serving xDS, bootstraps, certificates and DNS, and registering
//! its connected proxies.

pub(crate) mod acks;
mod addresses;
pub(crate) mod admission;
pub(crate) mod ads;
pub(crate) mod agents;
pub(crate) mod authn;
pub(crate) mod bootstrap;
pub(crate) mod catch_up;
mod clock;
pub(crate) mod connected;
pub(crate) mod credential;
pub(crate) mod degraded;
pub(crate) mod dns;
pub(crate) mod expiries;
pub(crate) mod fanout;
mod handshake;
pub(crate) mod health;
pub(crate) mod hosts;
pub(crate) mod limits;
pub(crate) mod metrics;
mod packed;
pub(crate) mod peers;
mod pod_changes;
pub(crate) mod pods;
mod process;
pub(crate) mod proxy_index;
pub(crate) mod registrar;
mod removed_meshes;
pub(crate) mod revoked;
mod stream;
mod unmirror;
pub(crate) mod verified;
