//! Enforcement of `--state-quota` on proxy registrations.

use higuma_model::{ApplyRejection, Draft, Operation, Snapshot, Spec};

/// Growth that is always allowed for a registered proxy, so that a newer control plane can add a
/// label or tag.
const SLACK: u64 = 4 << 10;

/// Returns the bytes that a registration adds to the state.
///
/// # Errors
/// Fails if these and the `pending` bytes would exceed the quota.
pub(crate) fn growth(
    snapshot: &Snapshot,
    quota: u64,
    pending: u64,
    operations: &[Operation],
) -> Result<u64, ApplyRejection> {
    let growth = operations.iter().map(|operation| operation_growth(snapshot, operation)).sum();
    let bytes = snapshot.bytes().saturating_add(pending).saturating_add(growth);
    if growth > 0 && bytes > quota {
        Err(ApplyRejection::QuotaExceeded { bytes, quota })
    } else {
        Ok(growth)
    }
}

fn operation_growth(snapshot: &Snapshot, operation: &Operation) -> u64 {
    let Operation::Put(Draft { key, labels, spec, .. }) = operation else { return 0 };
    let spec = match spec {
        Spec::Json(json) => json.len(),
        Spec::Secret(secret) => secret.bytes.len(),
    };
    let labels: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    let size = (key.mesh().len() + key.name().len() + labels + spec) as u64;
    let stored = snapshot.get(key).map(|stored| stored.size() as u64 + SLACK);
    size.saturating_sub(stored.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use higuma_model::Owner;
    use higuma_model::testing::{dataplane, mesh, snapshot};

    use super::*;

    fn put(name: &str, label: usize) -> Operation {
        let web = dataplane(name).tag("kuma.io/service", "web").inbound(80);
        let web = web.label("note", &"x".repeat(label)).resource(Owner::zone("east"), 1);
        let (key, audience, labels) = (web.key, web.audience, web.labels);
        Operation::Put(Draft { key, audience, labels, spec: web.spec, status: None })
    }

    #[test]
    fn full_zone_accepts_only_existing_proxies() {
        let existing = dataplane("existing").tag("kuma.io/service", "web").inbound(80);
        let state = snapshot([
            mesh("default").resource(Owner::Global, 1),
            existing.resource(Owner::zone("east"), 2),
        ]);
        let full = state.bytes();
        let fits = |quota, pending, name, label| {
            growth(&state, quota, pending, &[put(name, label)]).is_ok()
        };
        assert!(fits(full + 1_000, 0, "new", 0));
        assert!(!fits(full, 0, "new", 0), "the quota is reached");
        assert!(!fits(full + 1_000, 1_000, "new", 0), "pending writes count");
        assert!(fits(full, 0, "existing", 0) && fits(full, 0, "existing", 500));
        assert!(!fits(full, 0, "existing", 50_000), "growth is bounded");
    }
}
