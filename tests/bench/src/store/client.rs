//! The benchmark client interface. Each client has one request in flight.

use std::sync::atomic::{AtomicU64, Ordering};

use super::load::{KEYS, Op};

/// Size of each written value.
pub(crate) const VALUE_BYTES: usize = 256;

/// A client for one API of one system.
pub(crate) trait Client: Send + 'static {
    /// Performs one operation and checks its result.
    fn call(&mut self, op: Op, key: u32) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// Returns the name of one of the [`KEYS`] keys, such as `bench-0042`.
pub(crate) fn name(key: u32) -> String {
    debug_assert!(key < KEYS);
    format!("bench-{key:04}")
}

/// Returns a value that differs from all earlier ones, so that no write is skipped as unchanged.
pub(crate) fn unique_value() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    value(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns a TrafficPermission spec of [`VALUE_BYTES`] bytes that matches no service.
fn value(unique: u64) -> String {
    let prefix = format!(
        r#"{{"sources":[{{"match":{{"kuma.io/service":"{unique:020}"}}}}],"destinations":[{{"match":{{"kuma.io/service":""#
    );
    let suffix = r#""}}]}"#;
    let filler = VALUE_BYTES - prefix.len() - suffix.len();
    format!("{prefix}{}{suffix}", "x".repeat(filler))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_unique_json_of_fixed_size() {
        for unique in [0, u64::MAX] {
            let value = value(unique);
            assert_eq!(value.len(), VALUE_BYTES);
            let json: serde_json::Value = serde_json::from_str(&value).unwrap();
            assert!(json["destinations"][0]["match"]["kuma.io/service"].is_string());
        }
        assert_ne!(unique_value(), unique_value());
    }
}
