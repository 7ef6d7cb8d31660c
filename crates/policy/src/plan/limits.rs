//! Rate limits and injected faults.

use std::time::Duration;

use super::{Client, HeaderUpdate};

/// The numbers of faults per request, and of different responses to limited requests. Every inbound has
/// this many disabled filters, because adding one would close its connections.
pub const MAX_FAULTS: usize = 4;
pub const MAX_LIMIT_RESPONSES: usize = 3;

/// A number of events per interval, all of which may happen at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Rate {
    pub count: u32,
    pub interval: Duration,
}

/// A limit on requests, and the response to those that exceed it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RequestLimit {
    pub rate: Rate,
    /// The status and the headers.
    pub response: (u16, Vec<HeaderUpdate>),
}

/// Faults, each with its share of requests in parts per million.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Fault {
    pub delay: Option<(Duration, u32)>,
    /// The status of the response.
    pub abort: Option<(u16, u32)>,
    /// The bandwidth of the response in KiB/s.
    pub bandwidth: Option<(u64, u32)>,
}

pub type ClientFault = (Client, Fault);
