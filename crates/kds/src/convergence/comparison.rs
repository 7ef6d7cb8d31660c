//! Both ends are compared on an operator's word.

use higuma_model::{Resource, Spec};

use super::*;

#[test]
fn what_a_zone_has_is_compared_and_mended() {
    for room in [None, SMALL] {
        let mut world = World::new(Direction::ToZone("west".into()), room);
        for n in 0..9 {
            world.history.policy(&format!("p{n}"));
        }
        let compared = |world: &mut World| {
            world.sender.compare();
            world.push();
            world.heal();
            world.sender.compared().unwrap()
        };
        world.heal();
        let well = compared(&mut world);
        assert_eq!((well.resources, well.differing, well.first), (10, 0, None), "{room:?}");

        let of = |name: &str| {
            let names = world.local.of_kind(Kind::TrafficPermission);
            names.map(|one| one.key.clone()).find(|key| key.name().starts_with(name)).unwrap()
        };
        let (gone, other) = (of("p3"), world.local.get(&of("p4")).unwrap().clone());
        let version = world.local.version();
        let alone = Key::new(Kind::TrafficPermission, "default", "alone");
        world.local.remove(&gone, version);
        let altered = Resource { spec: Spec::Json("{}".into()), ..(*other).clone() };
        world.local.put(Arc::new(altered.clone()));
        world.local.put(Arc::new(Resource { key: alone.clone(), ..altered }));
        let found = compared(&mut world);
        assert_eq!((found.resources, found.differing), (10, 3), "{room:?}");
        assert!(found.first.unwrap().contains("TrafficPermission"));
        assert_eq!(world.local.get(&other.key).unwrap().spec, other.spec);
        assert!(world.local.get(&gone).is_some() && world.local.get(&alone).is_none());
        assert_eq!(compared(&mut world).differing, 0, "{room:?}");
    }
}
