//! Kuma's legacy policies. They select sources and destinations by tags, and only the most specific
//! match applies. Most convert to the configuration of their successor.

pub(super) mod circuit_breaker;
pub(super) mod fault;
pub(super) mod health_check;
pub(super) mod log;
pub(super) mod permission;
pub(super) mod rate_limit;
pub(super) mod retry;
pub(super) mod route;
mod route_http;
pub(super) mod template;
pub(super) mod timeout;
pub(super) mod trace;
