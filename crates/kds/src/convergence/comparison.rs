//! Tests of on-demand consistency checks.

use higuma_model::{Resource, Spec};

use super::*;

#[test]
fn comparison_detects_and_repairs_drift() {
    for batch_limit in [None, SMALL_BATCH] {
        let mut world = World::new(Direction::ToZone("west".into()), batch_limit);
        for n in 0..9 {
            world.history.policy(&format!("p{n}"));
        }
        let compare = |world: &mut World| {
            world.sender.compare();
            world.push();
            world.heal();
            world.sender.take_comparison().unwrap()
        };
        world.heal();
        let clean = compare(&mut world);
        assert_eq!(
            (clean.resources, clean.differing, clean.first),
            (10, 0, None),
            "{batch_limit:?}"
        );

        let key_of = |name: &str| {
            let policies = world.local.of_kind(Kind::TrafficPermission);
            policies
                .map(|resource| resource.key.clone())
                .find(|key| key.name().starts_with(name))
                .unwrap()
        };
        let (missing, other) = (key_of("p3"), world.local.get(&key_of("p4")).unwrap().clone());
        let version = world.local.version();
        let extra = Key::new(Kind::TrafficPermission, "default", "alone");
        world.local.remove(&missing, version);
        let altered = Resource { spec: Spec::Json("{}".into()), ..(*other).clone() };
        world.local.put(Arc::new(altered.clone()));
        world.local.put(Arc::new(Resource { key: extra.clone(), ..altered }));
        let result = compare(&mut world);
        assert_eq!((result.resources, result.differing), (10, 3), "{batch_limit:?}");
        assert!(result.first.unwrap().contains("TrafficPermission"));
        assert_eq!(world.local.get(&other.key).unwrap().spec, other.spec);
        assert!(world.local.get(&missing).is_some() && world.local.get(&extra).is_none());
        assert_eq!(compare(&mut world).differing, 0, "{batch_limit:?}");
    }
}
