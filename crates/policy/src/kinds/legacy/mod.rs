//! Kuma's legacy policies. They select sources and destinations by tags, and only the most specific
//! match applies. Most convert to the configuration of their successor.

pub(super) mod log;
pub(super) mod permission;
pub(super) mod retry;
pub(super) mod route;
mod route_http;
pub(super) mod timeout;
