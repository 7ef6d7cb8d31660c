//! What a zone's batch counts as toward its `changes` quota.

use higuma_model::{Audience, Kind, Resource, SyncBatch, change_cost};

/// How many times less it costs to store a zone's resource if no other zone has to process it.
const UNSHARED_DISCOUNT: usize = 8;

/// Every other zone converts and indexes a whole ingress before it gets to a later change of any mesh. Its many small
/// values take several times as long as the same bytes of a policy.
const BYTES_PER_INGRESS_VALUE: usize = 32;

/// Returns the number of changes that a batch counts as.
pub(super) fn changes(batch: &SyncBatch) -> u64 {
    let upserts = batch.upserts.iter().map(weighted_bytes);
    let removals = batch.removed.iter().map(|key| key.mesh().len() + key.name().len());
    change_cost(upserts.chain(removals).sum())
}

fn weighted_bytes(resource: &Resource) -> usize {
    let size = resource.size();
    if resource.audience == Audience::None {
        return size / UNSHARED_DISCOUNT;
    }
    if resource.key.kind() != Kind::ZoneIngress {
        return size;
    }

    let values = count_values(resource.spec.json().unwrap_or_default());
    size.max(values * BYTES_PER_INGRESS_VALUE)
}

/// Returns at least the number of nested values in a JSON text, without parsing it.
fn count_values(json: &str) -> usize {
    json.bytes().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count()
}

#[cfg(test)]
mod tests {
    use higuma_model::spec::SERVICE_TAG;
    use higuma_model::{Owner, QuotaScope, Quotas, attribute_to_zone, testing};

    use super::*;

    fn rewrites_per_minute(entries: usize) -> u64 {
        let mut ingress = testing::zone_ingress("west-1").zone("west");
        for number in 0..entries {
            ingress = ingress.available("a", &[(SERVICE_TAG, &format!("s{number}"))], 1);
        }
        let ingress = attribute_to_zone(ingress.resource(Owner::zone("west"), 1), "west").unwrap();

        let limit = Quotas::DEFAULT.changes_per_minute(QuotaScope::Zone, "west");
        limit / change_cost(weighted_bytes(&ingress))
    }

    #[test]
    fn only_large_ingresses_are_rewritten_slowly() {
        assert!(rewrites_per_minute(100) >= 600);
        assert!(rewrites_per_minute(10_000) <= 24);
    }
}
