//! Resources that one end of the sync could not accept. They have not been delivered.

use std::collections::{BTreeMap, BTreeSet};

use higuma_api::progress::MeshVersions;
use higuma_kds::batch::{Batch, Verdict};
use higuma_kds::inbox::{Skipped, ZoneReport};
use higuma_model::{Author, ClusterId, Key, Kind, Snapshot, unhashed_name};

/// One rejection blocks the reported version. The others identify the next cause.
const MAX_REJECTED: usize = 4096;

/// Rejected resources, kept in the leader's memory. A new leader receives them again.
#[derive(Debug, Default)]
pub(crate) struct Rejected {
    cluster: Option<ClusterId>,
    /// The global's version and the reason, by kind, mesh and name.
    resources: BTreeMap<[String; 3], (u64, String)>,
    /// The zone's own resources that the global rejects.
    own: Vec<Verdict>,
}

impl Rejected {
    pub(crate) fn record(&mut self, batch: &Batch) {
        if self.cluster.replace(batch.position.cluster) != self.cluster {
            self.resources.clear();
        }
        for key in batch.upserts.iter().map(|resource| &resource.key).chain(&batch.removed) {
            self.resources.remove(&[key.kind().name(), key.mesh(), key.name()].map(str::to_owned));
        }
        // Ingresses and MeshServices belong to other zones, which must not be able to block this
        // zone's progress.
        let is_of_zone = |rejection: &Verdict| {
            rejection.r#type.parse::<Kind>().is_ok_and(|kind| kind.info().author == Author::Zone)
        };
        let own = batch.rejected.iter().filter(|rejection| !is_of_zone(rejection));
        for rejection in own.take(MAX_REJECTED - self.resources.len()) {
            let key = [&rejection.r#type, &rejection.mesh, &rejection.name].map(String::clone);
            let version = rejection.version.parse().unwrap_or_default();
            self.resources
                .entry(key)
                .or_insert((version, String::new()))
                .1
                .clone_from(&rejection.reason);
        }
    }

    /// Returns the meshes of which the zone has rejected something, or [`MeshVersions::ALL`].
    pub(super) fn meshes(&self) -> BTreeSet<&str> {
        if self.resources.len() >= MAX_REJECTED {
            return [MeshVersions::ALL].into();
        }

        let mut meshes = BTreeSet::new();
        for [kind, mesh, name] in self.resources.keys() {
            meshes.insert(if kind == Kind::Mesh.name() { name.as_str() } else { mesh });
        }
        meshes
    }

    /// Replaces the global's rejections. Returns whether they have changed.
    pub(crate) fn set_by_global(&mut self, verdicts: &[Verdict]) -> bool {
        let has_changed = self.own != verdicts;
        if has_changed {
            self.own = verdicts.to_vec();
        }
        has_changed
    }

    /// Describes the resources of `zone` that the global rejects, so that other zones lack them.
    pub(super) fn by_global(&self, zone: &str, snapshot: &Snapshot) -> Vec<Skipped> {
        let describe = |verdict: &Verdict| {
            let name = unhashed_name(&verdict.name).unwrap_or(&verdict.name);
            let key = verdict.r#type.parse().map(|kind| Key::new(kind, &verdict.mesh, name));
            let stored = key.ok().and_then(|key| snapshot.get(&key));
            Skipped {
                r#type: verdict.r#type.clone(),
                mesh: verdict.mesh.clone(),
                name: name.to_owned(),
                zone: zone.to_owned(),
                namespace: stored.and_then(|it| it.tenant_namespace()).unwrap_or("").to_owned(),
                reason: format!("the global control plane rejects it: {}", verdict.reason),
                modified_at: stored.map_or(0, |stored| stored.modified_at),
            }
        };
        self.own.iter().map(describe).collect()
    }

    /// Holds the reported version below the oldest rejected change.
    pub(super) fn limit(&self, report: &mut ZoneReport) {
        let oldest = self.resources.iter().min_by_key(|(_, (version, _))| *version);
        if let Some(([kind, _, name], (version, reason))) = oldest {
            report.version = report.version.min(version.saturating_sub(1));
            report.connected_version = report.connected_version.min(version.saturating_sub(1));
            report.pending = format!("the zone rejected {kind} {name}: {reason}");
        }
    }
}

#[cfg(test)]
mod tests {
    use higuma_kds::batch::Position;
    use higuma_kds::wire::Direction;
    use higuma_model::Key;

    use super::*;

    #[test]
    fn rejected_resource_blocks_delivery_until_removed() {
        let mut batch = Batch {
            is_partial: false,
            adoption_part: None,
            direction: Direction::ToZone("east".into()),
            position: Position { cluster: ClusterId(1), epoch: 1, version: 9 },
            from: None,
            replaces: None,
            upserts: Vec::new(),
            removed: Vec::new(),
            rejected: vec![Default::default()],
        };
        let rejection = &mut batch.rejected[0];
        [rejection.r#type, rejection.mesh, rejection.name, rejection.version] =
            ["MeshTimeout", "default", "slow", "7"].map(str::to_owned);
        let mut rejected = Rejected::default();
        let mut report_after = |batch: &Batch| {
            let mut report = ZoneReport { version: 9, ..ZoneReport::default() };
            rejected.record(batch);
            rejected.limit(&mut report);
            assert_eq!(rejected.meshes() == ["default"].into(), report.version < 9);
            (report.version, report.pending.contains("MeshTimeout slow"))
        };
        assert_eq!(report_after(&batch), (6, true));
        batch.rejected.clear();
        assert_eq!(report_after(&batch), (6, true));
        batch.removed.push(Key::new(Kind::MeshTimeout, "default", "slow"));
        assert_eq!(report_after(&batch), (9, false));
    }
}
