//! Helpers for end-to-end tests; see `README.md`. Tests import everything with
//! `use higuma_e2e::*`, which includes the whole [`higuma_lab`] API.

mod checks;
mod dns;
mod load;
pub mod manifest;
mod streams;

pub use anyhow::{Context as _, Result, bail, ensure};
pub use checks::{LabExt, OutputExt, consistently};
pub use dns::{DnsResponse, dns_query};
pub use higuma_lab::*;
pub use load::{Load, LoadReport};
pub use serde_json::{Value, json};
pub use streams::Streams;
