//! Import planning. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use higuma_model::{Author, Document, Kind, UnknownKind, check, is_internal_secret, labels};
use serde_json::Value;

use super::entry::{Entry, IMPORTED_FROM, Outcome};
use super::policies::ZonePolicies;
use super::{ca, generated, policies};
use crate::failure::Failure;

/// `kumactl export` reads only the first page of each kind in a mesh.
const EXPORT_PAGE_SIZE: usize = 100;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Options<'a> {
    pub(crate) zones: ZonePolicies<'a>,
    /// Whether to detect resources that `kumactl export` silently omits.
    pub(crate) check_export: bool,
    /// Whether a builtin CA may be replaced if the source lacks it.
    pub(crate) new_ca: bool,
}

impl<'a> From<ZonePolicies<'a>> for Options<'a> {
    fn from(zones: ZonePolicies<'a>) -> Self {
        Self { zones, check_export: false, new_ca: false }
    }
}

pub(crate) struct Plan<'a> {
    /// The entries of each mesh, with the Mesh first. Those outside any mesh have the empty name.
    pub(crate) meshes: BTreeMap<String, Vec<Entry>>,
    pub(crate) warnings: Vec<String>,
    /// The source probably lacks resources.
    pub(crate) truncated: bool,
    /// The source is a zone without a global control plane.
    pub(crate) is_standalone: bool,
    /// The zones whose own policies the source has.
    pub(super) source_zones: BTreeSet<String>,
    pub(super) zones: ZonePolicies<'a>,
}

impl<'a> Plan<'a> {
    pub(crate) fn new(documents: Vec<Value>, options: Options<'a>) -> Self {
        let Options { zones, check_export, .. } = options;
        let (meshes, warnings, source_zones, (truncated, is_standalone)) = Default::default();
        let mut plan = Self { meshes, warnings, truncated, is_standalone, source_zones, zones };
        if check_export && documents.iter().any(|document| document.get("apiVersion").is_some()) {
            let warning = "kumactl's Kubernetes format drops labels, so shadow policies will be \
                enforced: import Kuma's URL, or export with --format universal";
            plan.warnings.push(warning.to_owned());
        }
        let mut entries: Vec<_> = documents.into_iter().map(Entry::new).collect();
        if let Some(warning) = policies::resolve_namespaces(&mut entries) {
            plan.warnings.push(warning.to_owned());
        }
        if zones == ZonePolicies::Merge && entries.iter().any(Entry::is_from_global) {
            let warning = "the source is a federated zone, which lacks the policies of other \
                zones: import from Kuma's global control plane instead";
            plan.warnings.push(warning.to_owned());
        }
        plan.is_standalone = policies::is_standalone(&entries);
        plan.source_zones = policies::source_zones(&entries);
        // All policies of a standalone zone carry its label, but they apply to the whole mesh.
        if plan.is_standalone && zones == ZonePolicies::Skip {
            plan.zones = ZonePolicies::Merge;
        }
        let options = Options { zones: plan.zones, ..options };
        entries.sort_by_key(|entry| !entry.is(Kind::Mesh));
        for entry in entries {
            plan.meshes.entry(entry.mesh().to_owned()).or_default().push(entry);
        }
        for entries in plan.meshes.values_mut() {
            plan_mesh(entries, plan.is_standalone, options);
        }
        plan.warnings.extend(ca::allow_shared(&mut plan.meshes));
        if check_export {
            plan.check_export();
        }
        plan
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.meshes.values().flatten()
    }

    pub(super) fn count(&self, outcome: Outcome) -> usize {
        self.entries().filter(|entry| entry.outcome == outcome).count()
    }

    /// Fails if any resource was omitted or no resources were found.
    pub(super) fn check_complete(&self) -> Result<(), Failure> {
        let (rejected, withheld) = (self.count(Outcome::Rejected), self.count(Outcome::Withheld));
        if rejected + withheld > 0 {
            let lost = self
                .meshes
                .iter()
                .filter(|(mesh, group)| !mesh.is_empty() && !group.iter().any(Entry::is_written))
                .filter(|(_, group)| group.iter().any(|entry| entry.outcome != Outcome::Skipped));
            let lost: String =
                lost.map(|(mesh, _)| format!("\nMesh {mesh} was not imported.")).collect();
            Err(Failure::error(format!(
                "the import is incomplete: {rejected} rejected, {withheld} withheld{lost}"
            )))
        } else if !self.entries().any(|entry| entry.is_written() || entry.is(Kind::Mesh)) {
            Err(Failure::error("found nothing to import: check the file or URL"))
        } else if self.truncated {
            Err(Failure::error("the export is probably incomplete: see the warnings above"))
        } else {
            Ok(())
        }
    }

    fn check_export(&mut self) {
        const REASON: &str = "the export probably lacks permissions";
        if !self.entries().any(Entry::has_target_ref) {
            let warning = "the export has no targetRef policies, which kumactl omits by default: \
                export with --profile federation-with-policies, or pass --assume-complete";
            self.warnings.push(warning.to_owned());
            self.truncated = true;
            self.meshes.values_mut().for_each(|group| withhold(group, REASON));
        }
        for (mesh, entries) in &mut self.meshes {
            let mut kinds = BTreeMap::<&str, Vec<&Entry>>::new();
            entries.iter().for_each(|entry| kinds.entry(entry.kind()).or_default().push(entry));
            kinds.retain(|_, group| {
                group.len() == EXPORT_PAGE_SIZE
                    && group.iter().any(|entry| entry.outcome != Outcome::Skipped)
            });
            self.truncated |= !kinds.is_empty();
            self.warnings.extend(kinds.keys().map(|kind| {
                format!(
                    "mesh {mesh} has exactly {EXPORT_PAGE_SIZE} resources of kind {kind}, where \
                     kumactl stops exporting: import Kuma's URL, or pass --assume-complete"
                )
            }));
            if kinds.keys().any(|kind| restricts_access(kind, entries)) {
                withhold(entries, REASON);
            }
        }
    }
}

fn plan_mesh(
    entries: &mut Vec<Entry>,
    standalone: bool,
    Options { zones, new_ca, .. }: Options<'_>,
) {
    ca::extract_inline(entries);
    ca::preserve(entries, new_ca);
    policies::select(entries, zones);
    for entry in entries.iter_mut().filter(|entry| entry.is_written()) {
        match generated::skip_reason(entry) {
            Some(reason) => entry.mark(Outcome::Skipped, reason),
            None => validate(entry),
        }
    }
    policies::preserve(entries, standalone, zones);
    let mut seen = BTreeSet::new();
    for entry in entries.iter_mut().filter(|entry| entry.is_written()) {
        if let Some(Value::Object(entry_labels)) = entry.body.get_mut("labels") {
            let computed = [labels::DISPLAY_NAME, labels::ENV, labels::ORIGIN, labels::ZONE];
            entry_labels.retain(|key, _| !computed.contains(&key.as_str()));
        }
        entry.set_label(IMPORTED_FROM.0, IMPORTED_FROM.1);
        if let ZonePolicies::Only(zone) = zones {
            // Any other control plane rejects this label.
            entry.set_label(labels::ZONE, zone);
        }
        if !seen.insert(entry.to_string()) {
            entry.mark(Outcome::Rejected, "duplicate name in this mesh: rename one");
        }
    }
    let mut rejected =
        entries.iter().filter(|entry| entry.outcome == Outcome::Rejected && !entry.is_shadow());
    if let Some(lost) = rejected.find(|entry| restricts_access(entry.kind(), entries)) {
        let reason = format!("{lost} was rejected");
        withhold(entries, &reason);
    }
}

fn validate(entry: &mut Entry) {
    let checked = Document::parse(entry.body.clone()).and_then(|document| {
        let is_reserved = document.kind == Kind::Secret && is_internal_secret(&document.key());
        if is_reserved || document.kind.info().author == Author::ControlPlane {
            entry.mark(Outcome::Rejected, "reserved for the control plane");
            return Ok(Vec::new());
        }
        Ok(check(&document, true)?.warnings)
    });
    match checked {
        Ok(warnings) => {
            warnings.into_iter().for_each(|reason| entry.mark(Outcome::Changed, reason))
        }
        Err(violations) => {
            violations.iter().for_each(|reason| entry.mark(Outcome::Rejected, reason.to_string()))
        }
    }
}

/// Returns whether omitting a resource of this kind could open up the mesh. Even an allow-only
/// permission can deny traffic, because it replaces less specific ones.
fn restricts_access(kind: &str, mesh: &[Entry]) -> bool {
    let is_strict = |entry: &Entry| {
        let mtls = &entry.body["mtls"];
        let mut backends = mtls["backends"].as_array().into_iter().flatten();
        backends.any(|backend| {
            backend["name"] == mtls["enabledBackend"]
                && (backend["mode"].is_null() || backend["mode"] == "STRICT")
        })
    };
    match kind {
        "Mesh"
        | "MeshIdentity"
        | "MeshTrafficPermission"
        | "TrafficPermission"
        | "MeshOPA"
        | "OPAPolicy" => true,
        "MeshTLS" => !mesh.first().is_some_and(is_strict),
        _ => matches!(kind.parse::<Kind>(), Err(UnknownKind::Unknown { .. })),
    }
}

/// Excludes all resources of a mesh from the import.
pub(super) fn withhold(entries: &mut [Entry], reason: &str) {
    for entry in entries.iter_mut().filter(|entry| entry.is_sent()) {
        entry.mark(Outcome::Withheld, reason);
    }
}
