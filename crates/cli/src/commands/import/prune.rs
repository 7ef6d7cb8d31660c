//! Finds the imported resources that Kuma no longer has.

use higuma_model::{Author, Kind, Scope, labels};
use serde_json::{Value, json};

use super::entry::{Entry, IMPORTED_FROM, IMPORTED_ZONE, Outcome};
use super::plan::Plan;
use super::policies::ZonePolicies;
use crate::client::Request;
use crate::commands::{Session, get};
use crate::failure::{Exit, Failure};

/// The number of resources that a warning names.
const MAX_NAMED: usize = 5;

/// Adds a deletion for each stale resource if `prune` is set, and otherwise a warning.
pub(super) async fn find_stale(
    session: &Session,
    plan: &mut Plan<'_>,
    prune: bool,
) -> Result<(), Failure> {
    if plan.truncated {
        plan.warnings.extend(
            prune.then(|| "nothing is pruned, because the source may be incomplete".to_owned()),
        );
        return Ok(());
    }
    let mut stale = Vec::new();
    for kind in Kind::ALL.into_iter().filter(|kind| is_imported(*kind)) {
        let filter = format!("filter[labels.{}]", IMPORTED_FROM.0);
        match get::list(&session.client, &Request::list(kind, None).query(&filter, IMPORTED_FROM.1))
            .await
        {
            Ok(stored) => stale.extend(stored.iter().filter_map(|it| plan.deletion(kind, it))),
            // The user may not be allowed to read this kind.
            Err(error) if !prune && error.exit == Exit::Failed => {}
            Err(error) => return Err(error),
        }
    }
    let (meshes, stale): (Vec<_>, Vec<_>) =
        stale.into_iter().partition(|entry| entry.is(Kind::Mesh));
    plan.warnings.extend(meshes.iter().map(|mesh| {
        format!("the source lacks {mesh}, which was imported earlier; a mesh is never pruned")
    }));
    if prune {
        stale
            .into_iter()
            .for_each(|it| plan.meshes.entry(it.mesh().to_owned()).or_default().push(it));
    } else if !stale.is_empty() {
        let names: Vec<_> = stale.iter().take(MAX_NAMED).map(Entry::to_string).collect();
        plan.warnings.push(format!(
            "Kuma no longer has {} of the resources imported earlier, such as {}: pass --prune to \
             delete them",
            stale.len(),
            names.join(", ")
        ));
    }
    Ok(())
}

/// Returns whether an import can write resources of this kind.
pub(crate) fn is_imported(kind: Kind) -> bool {
    matches!(kind.info().author, Author::Operator | Author::Both) || kind == Kind::MeshService
}

impl Plan<'_> {
    /// Returns the deletion of a `stored` resource, if an import like this one wrote it and the source
    /// lacks it.
    fn deletion(&self, kind: Kind, stored: &Value) -> Option<Entry> {
        let label = |key: &str| stored["labels"][key].as_str();
        let is_in_scope = match (self.zones, label(IMPORTED_ZONE)) {
            (ZonePolicies::Only(zone), _) => label(labels::ZONE) == Some(zone),
            (_, None) => true,
            // With a zone label, it is the copy of what was imported into that zone.
            (ZonePolicies::Merge, Some(_)) => label(labels::ZONE).is_none(),
            (ZonePolicies::Skip, Some(_)) => false,
        };
        let mut body = json!({"type": kind, "name": stored["name"]});
        if kind.scope() == Scope::Mesh {
            body["mesh"] = stored["mesh"].clone();
        }
        let mut entry = Entry::new(body);
        let source = self.meshes.get(entry.mesh()).map_or(&[][..], Vec::as_slice);
        // Absence is deletion only in a source that has the mesh, and can be imported.
        let is_complete = match kind.scope() {
            Scope::Global => self.entries().any(|it| it.is(Kind::Mesh)),
            Scope::Mesh => source.first().is_some_and(|mesh| {
                mesh.is(Kind::Mesh)
                    && !matches!(mesh.outcome, Outcome::Rejected | Outcome::Withheld)
            }),
        };
        let is_same = |it: &Entry| it.is(kind) && it.name() == entry.name();
        let is_lost = source.iter().any(|it| it.outcome == Outcome::Withheld);
        let is_stale = is_in_scope && is_complete && !is_lost && !source.iter().any(is_same);
        entry.mark(Outcome::Deleted, "no longer in Kuma");
        is_stale.then_some(entry)
    }
}
