//! Fakes and wait helpers for tests, the simulation and benchmarks. `tests/tidy/` lints the
//! repository.
//!
//! Tests wait for conditions instead of sleeping, and report the last observed state on failure.

mod address;
pub mod applications;
mod envoy;
pub mod specs;
mod wait;

pub use address::{free_addr, free_port, loopback};
pub use envoy::{AdsClient, AdsStream, AppliedResource, FakeEnvoy, Resources, XdsType};
pub use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
pub use higuma_model::message;
pub use higuma_serve::{client_config_builder, crypto_provider, install_crypto_provider};
pub use wait::{poll_until, wait_for};
