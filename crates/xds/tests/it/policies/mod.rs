//! Properties of all policy kinds. Specs are generated from the kinds' schemas, so a new kind needs
//! at most some entries in the YAML files of this directory and of `higuma_testkit::specs`.

mod accepted;
mod effective;

use std::path::Path;
use std::sync::LazyLock;

use higuma_model::{Key, Kind, Loopback, Resource, Snapshot};
use higuma_policy::PolicyKind;
use higuma_testkit::specs::{self, admit};
use higuma_xds::{Config, Proxy, World};
use serde_json::Value as Json;

use crate::cases;

fn read(file: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/policies");
    std::fs::read_to_string(dir.join(file)).expect("read test data")
}

/// Omits the kinds that hold Envoy's own configuration, which no schema describes and which Envoy may
/// reject by design. The tests of `patch` cover them.
fn kinds() -> impl Iterator<Item = (Kind, &'static PolicyKind)> {
    let is_patch = |kind: &&Kind| matches!(kind, Kind::MeshProxyPatch | Kind::ProxyTemplate);
    Kind::ALL
        .iter()
        .filter(move |kind| !is_patch(kind))
        .filter_map(|kind| Some((*kind, kind.info().policy?)))
}

/// Returns the configurations of the sidecar and the ingress in `mesh.yaml`, with valid `policies`.
fn configure(policies: &[(Kind, Json)]) -> [Config; 2] {
    static MESH: LazyLock<Vec<Resource>> = LazyLock::new(|| cases::resources(&read("mesh.yaml")));
    let mut snapshot: Snapshot = cases::snapshot(&MESH);
    for (index, (kind, spec)) in policies.iter().enumerate() {
        let key = Key::new(*kind, "default", &format!("policy-{index}"));
        let spec = admit(*kind, spec).expect("valid policy");
        snapshot.put(Resource { key, spec, ..MESH[0].clone() }.into());
    }
    let world = World::new(cases::ZONE, Loopback::Allowed, &snapshot);
    assert_eq!(world.problems().count(), 0, "an admitted policy is ignored: {policies:?}");
    [Key::new(Kind::Dataplane, "default", "api"), Key::new(Kind::ZoneIngress, "", "east-1")].map(
        |key| {
            let metrics = Some(([127, 0, 0, 1], 9902).into());
            let proxy = Proxy { metrics, ..Proxy::new(key, cases::ZONE.into()) };
            higuma_xds::configure(&world, &proxy, cases::identity()).config
        },
    )
}
