//! What people should know of a change before it is made: calls that it ends, proxies that it keeps out, and names in it
//! that nobody has. A change may be right all the same, so none of it is a finding.

mod calls;
mod effect;
mod names;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use crate::spec::{Mesh, MtlsMode};
use crate::{Key, Kind, Snapshot};

/// Lines about one thing, such as the calls that a change ends.
const MAX_LINES: usize = 10;

/// What to say of a change that leads from one state to another and puts these resources.
pub fn advice(before: &Snapshot, after: &Snapshot, put: &[Key]) -> Vec<String> {
    let decides = |key: &&Key| {
        matches!(key.kind(), Kind::Mesh | Kind::TrafficPermission | Kind::MeshTrafficPermission)
    };
    // What is deleted decides, too.
    let changed = after.since(before);
    let mesh = |key: &Key| match key.kind() {
        Kind::Mesh => key.name().to_owned(),
        _ => key.mesh().to_owned(),
    };
    let meshes: BTreeSet<String> = changed.keys().filter(decides).map(mesh).collect();
    let (mut lines, mut work) = (Vec::new(), calls::MAX_WORK);
    for mesh in &meshes {
        lines.extend(of_mtls(before, after, mesh));
        shorten(&mut lines, kept_out(before, after, mesh));
        let ended = calls::ended(before, after, mesh, &mut work);
        let pairs = ended.pairs.iter();
        let pairs = pairs.map(|(from, to)| format!("now denied in mesh {mesh}: {from} → {to}"));
        shorten(&mut lines, pairs.collect());
        shorten(&mut lines, ended.overlaps.into_iter().collect());
        lines.extend(effect::mixed_forms(after, mesh));
        if ended.are_some {
            lines.push(format!(
                "mesh {mesh} is too large to look at all its proxies: other calls may be denied, too"
            ));
        }
    }
    let (mut known, mut names) = (BTreeMap::new(), names::MAX_NAMES);
    let policies = put.iter().filter(|key| names::has_names(key.kind()));
    for policy in policies.filter_map(|key| after.get(key)) {
        let mesh = policy.key.mesh();
        let known = known.entry(mesh).or_insert_with(|| names::Known::of(after, mesh));
        shorten(&mut lines, known.lacked_by(policy, &mut names));
    }
    for warnings in effect::of_written(after, put) {
        shorten(&mut lines, warnings);
    }
    lines
}

fn shorten(lines: &mut Vec<String>, mut more: Vec<String>) {
    let left_out = more.len().saturating_sub(MAX_LINES);
    more.truncate(MAX_LINES);
    lines.append(&mut more);
    if left_out > 0 {
        lines.push(format!("… and {left_out} more"));
    }
}

/// Proxies that are there and that the mesh would not take again.
fn kept_out(before: &Snapshot, after: &Snapshot, mesh: &str) -> Vec<String> {
    let constraints =
        |state: &Snapshot| state.get(&Key::mesh_resource(mesh))?.decode::<Mesh>().ok()?.constraints;
    let Some(now) = constraints(after).filter(|now| constraints(before).as_ref() != Some(now))
    else {
        return Vec::new();
    };
    let refused = after.in_mesh(Kind::Dataplane, mesh).filter_map(|proxy| {
        let (_, why) = now.refuse(&proxy.decode().ok()?)?;
        let name = proxy.display_name();
        Some(format!("proxy {name} of mesh {mesh} is kept out from its next start on: {why}"))
    });
    refused.collect()
}

/// What a mesh gains or loses by a jump, which a change by way of PERMISSIVE would show first.
fn of_mtls(before: &Snapshot, after: &Snapshot, mesh: &str) -> Option<String> {
    let mode = |state: &Snapshot| {
        let mesh: Mesh = state.get(&Key::mesh_resource(mesh))?.decode().ok()?;
        Some(mesh.enabled_backend().map(|backend| backend.mode))
    };
    // In a mesh without proxies nobody is cut off.
    after.in_mesh(Kind::Dataplane, mesh).next()?;
    match (mode(before)?, mode(after)?) {
        (None, Some(MtlsMode::Strict)) => Some(format!(
            "mesh {mesh} goes from plain text to strict mTLS in one step: who calls without a proxy is cut off. With \
             mode: PERMISSIVE first, those calls go on"
        )),
        (Some(MtlsMode::Strict), None) => Some(format!(
            "mesh {mesh} goes from strict mTLS to plain text in one step, and services of other zones are reached by mTLS \
             only. With mode: PERMISSIVE first, you see what still needs it"
        )),
        (Some(_), None) => Some(format!(
            "services of mesh {mesh} in other zones are no longer reached: that takes mTLS"
        )),
        _ => None,
    }
}
