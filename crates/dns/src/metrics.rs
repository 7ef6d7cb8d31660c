//! Query counters by result.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// The result label of a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryResult {
    /// Answered with a `.mesh` address.
    Answered,
    /// The `.mesh` name has no records of the requested type.
    Empty,
    /// The `.mesh` name does not exist.
    NoSuchName,
    /// The zone has not loaded its names yet.
    NotReady,
    /// Answered by an upstream server, possibly negatively.
    Forwarded,
    /// No upstream server answered in time.
    ForwardFailed,
    /// Too many forwarded queries were in flight.
    Busy,
    /// The query was malformed or unsupported.
    Refused,
}

impl QueryResult {
    const fn name(self) -> &'static str {
        match self {
            Self::Answered => "answered",
            Self::Empty => "empty",
            Self::NoSuchName => "no_such_name",
            Self::NotReady => "not_known",
            Self::Forwarded => "forwarded",
            Self::ForwardFailed => "forward_failed",
            Self::Busy => "busy",
            Self::Refused => "refused",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    result: &'static str,
}

/// Query counters, shared between clones.
#[derive(Debug, Clone, Default)]
pub struct QueryCounts(Family<Labels, Counter>);

impl QueryCounts {
    /// Registers the counters as `higuma_dns_queries` with a `result` label.
    pub fn register(&self, registry: &mut Registry) {
        let help = "DNS queries by result";
        registry.register("higuma_dns_queries", help, self.0.clone());
    }

    pub(crate) fn count(&self, result: QueryResult) {
        self.0.get_or_create(&Labels { result: result.name() }).inc();
    }
}
