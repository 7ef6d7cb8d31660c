//! Checks the hash tables of a patched cluster.
//!
//! Envoy rejects these mistakes only after it has added the cluster to those that are warming. It then waits for that
//! cluster forever, and answers no further change of any cluster, not even with its error.

use serde_json::Value;

const DEFAULT_MIN_RING_SIZE: u64 = 1024;
const DEFAULT_MAX_RING_SIZE: u64 = 8 << 20;
const MAX_TABLE_SIZE: u64 = 5_000_011;

/// A load balancer that Envoy cannot create.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidHashTable {
    #[error("minimumRingSize ({min}) would exceed maximumRingSize ({max})")]
    Ring { min: u64, max: u64 },
    #[error("tableSize ({0}) must be a prime number of at most {MAX_TABLE_SIZE}")]
    Maglev(u64),
}

/// Checks the load balancer that a cluster uses. The JSON must be in canonical form.
pub(super) fn check(cluster: &Value) -> Result<(), InvalidHashTable> {
    if let Some(policy) = cluster.get("loadBalancingPolicy") {
        return check_sizes(policy);
    }
    match cluster["lbPolicy"].as_str() {
        Some("RING_HASH") => check_sizes(&cluster["ringHashLbConfig"]),
        Some("MAGLEV") => check_sizes(&cluster["maglevLbConfig"]),
        _ => Ok(()),
    }
}

/// Policies can be nested, so this looks at any depth.
fn check_sizes(config: &Value) -> Result<(), InvalidHashTable> {
    let size =
        |field: &str| config[field].as_u64().or_else(|| config[field].as_str()?.parse().ok());
    let min = size("minimumRingSize").unwrap_or(DEFAULT_MIN_RING_SIZE);
    let max = size("maximumRingSize").unwrap_or(DEFAULT_MAX_RING_SIZE);
    if min > max {
        return Err(InvalidHashTable::Ring { min, max });
    }
    if let Some(size) = size("tableSize").filter(|size| !is_table_size(*size)) {
        return Err(InvalidHashTable::Maglev(size));
    }

    match config {
        Value::Array(items) => items.iter().try_for_each(check_sizes),
        Value::Object(fields) => fields.values().try_for_each(check_sizes),
        _ => Ok(()),
    }
}

fn is_table_size(size: u64) -> bool {
    (2..=MAX_TABLE_SIZE).contains(&size)
        && (2..=size.isqrt()).all(|factor| !size.is_multiple_of(factor))
}
