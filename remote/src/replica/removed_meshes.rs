//! Meshes that a zone has lost while it had proxies in them. Those would miss every later denial, so they are evicted.
//!
//! A missing Mesh is not enough to tell, because a zone that has lost its data must stop no proxy. So the zone keeps a
//! record, which also applies to the proxies that return after their Dataplanes are gone.

use higuma_model::{Audience, Draft, Key, Kind, Labels, SecretBytes, Snapshot, Spec};

fn record_key(mesh: &str) -> Key {
    Key::new(Kind::GlobalSecret, "", &format!("removed-mesh.{mesh}"))
}

fn lacks_mesh(snapshot: &Snapshot, proxy: &Key) -> bool {
    proxy.kind() == Kind::Dataplane && snapshot.get(&Key::mesh_resource(proxy.mesh())).is_none()
}

/// Returns whether the zone has lost the mesh of a proxy.
pub(crate) fn is_mesh_removed(snapshot: &Snapshot, proxy: &Key) -> bool {
    is_removal_recorded(snapshot, proxy) || needs_record(snapshot, proxy)
}

/// Like [`is_mesh_removed`], but stays true if the proxy's Dataplane is deleted.
pub(crate) fn is_removal_recorded(snapshot: &Snapshot, proxy: &Key) -> bool {
    lacks_mesh(snapshot, proxy) && snapshot.get(&record_key(proxy.mesh())).is_some()
}

/// Returns whether a Dataplane has outlived its mesh, and that is not recorded yet.
pub(crate) fn needs_record(snapshot: &Snapshot, proxy: &Key) -> bool {
    lacks_mesh(snapshot, proxy)
        && snapshot.get(proxy).is_some()
        && snapshot.get(&record_key(proxy.mesh())).is_none()
}

/// Returns the record of a mesh. It has no effect while the zone has that mesh again.
pub(crate) fn record(mesh: &str) -> Draft {
    Draft {
        key: record_key(mesh),
        labels: Labels::new(),
        audience: Audience::None,
        spec: Spec::Secret(SecretBytes::plain(mesh.as_bytes())),
        status: None,
    }
}
