use higuma_model::testing::{mesh, secret, snapshot, zone};
use higuma_model::{
    Owner, Snapshot, Spec, ca_certificate_key, ca_revocations_key, ca_spares_key, zone_ca_key,
};
use higuma_serve::pki::{Authority, Described, revocation_lists};
use higuma_store::preview;

use super::super::issue;
use super::*;

/// A day in milliseconds.
const DAY: i64 = 24 * 60 * 60 * 1000;

fn root() -> Root {
    Root { mesh: "shop".to_owned(), backend: "ca-1".to_owned() }
}

/// A mesh whose CA was made before zones had their own: all of them got its key.
struct World(Snapshot);

impl World {
    fn new(zones: &[(&str, &str)]) -> Self {
        let ca = Authority::generate("shop", super::super::LIFE).unwrap();
        let of_ca = |key: Key, pem: &str, version| {
            secret(key.mesh(), key.name(), pem.as_bytes(), Owner::Global, version)
        };
        let mut world = Self(snapshot([
            mesh("shop").mtls("ca-1").resource(Owner::Global, 1),
            of_ca(ca_certificate_key("shop", "ca-1"), ca.certificate_pem(), 2),
            of_ca(ca_private_key_key("shop", "ca-1"), &ca.key_pem(), 3),
        ]));
        zones.iter().for_each(|(name, spec)| world.zone(name, spec));
        world
    }

    fn zone(&mut self, name: &str, spec: &str) {
        let version = self.0.version() + 1;
        let resource =
            Resource { created: Timestamp(0), ..zone(name).resource(Owner::Global, version) };
        self.0.put(Arc::new(Resource { spec: Spec::Json(spec.into()), ..resource }));
    }

    fn revoke(&mut self, zone: &str) {
        self.0 = preview(&self.0, &crate::zones::revoke(&self.0, zone, None).unwrap().0).unwrap();
    }

    /// Plans and writes once. Returns `None` if there was nothing to do.
    fn apply(&mut self, goal: Goal<'_>, days: i64) -> Option<Plan> {
        let now = Timestamp(crate::zones::now().0 + days * DAY);
        let plan = plan(&Input::new(&self.0), &root(), goal, now).unwrap()?;
        self.0 = preview(&self.0, &issue::transaction(&self.0, &root(), &plan).unwrap()).unwrap();
        Some(plan)
    }

    fn rotate(&mut self, zone: &str) {
        assert_eq!(self.apply(Goal::Rotate(zone), 0).unwrap().new.len(), 1);
    }

    /// Reconciles with these zones connected, and returns those that got a new CA.
    fn look(&mut self, connected: &[&str]) -> Vec<String> {
        let connected = connected.iter().map(|&zone| zone.into()).collect();
        let plan = self.apply(Goal::Serve(&connected), 0);
        assert!(self.apply(Goal::Serve(&connected), 0).is_none(), "nothing is left to do");
        plan.into_iter().flat_map(|plan| plan.new).map(|grant| grant.zone).collect()
    }

    fn serial(&self, zone: &str) -> Vec<u8> {
        Described::of_pem(&self.bundle(zone).unwrap()).unwrap().serial
    }

    fn remove(&mut self, key: &Key) -> Resource {
        Resource::clone(&self.0.remove(key, self.0.version() + 1).unwrap())
    }

    fn recreate(&mut self, key: &Key) {
        let old = self.remove(key);
        let (created, modified_at) = (Timestamp(old.created.0 + 1), self.0.version() + 1);
        self.0.put(Arc::new(Resource { created, modified_at, ..old }));
    }

    /// Which zones get the mesh's own key.
    fn shared(&self) -> Vec<&str> {
        let audience = &self.0.get(&ca_private_key_key("shop", "ca-1")).unwrap().audience;
        ["east", "kuma", "west"].into_iter().filter(|zone| audience.includes(zone)).collect()
    }

    fn bundle(&self, zone: &str) -> Option<String> {
        self.text(&zone_ca_key("shop", "ca-1", zone))
    }

    fn text(&self, key: &Key) -> Option<String> {
        match &self.0.get(key)?.spec {
            Spec::Secret(secret) => String::from_utf8(secret.bytes.to_vec()).ok(),
            Spec::Json(_) => None,
        }
    }

    /// Serial numbers of the CAs that are revoked, by the lists that zones have.
    fn revoked(&self) -> Vec<Vec<u8>> {
        let key = ca_revocations_key("shop", "ca-1");
        let shared = self.0.get(&key).is_some_and(|lists| lists.audience.includes("east"));
        let lists = self.text(&key).filter(|_| shared).unwrap_or_default();
        revocation_lists(&lists).next().map(|list| list.serials).unwrap_or_default()
    }

    /// By whose CA zones have a list.
    fn issuers(&self) -> BTreeSet<String> {
        let lists = self.text(&ca_revocations_key("shop", "ca-1")).unwrap_or_default();
        revocation_lists(&lists).map(|list| list.issuer).collect()
    }

    /// How lists name a zone's CA.
    fn name(&self, zone: &str) -> String {
        let ca = Authority::from_bundle(&self.bundle(zone).unwrap()).unwrap();
        let list = ca.revocations(&[]).unwrap();
        revocation_lists(&list).next().unwrap().issuer
    }
}

#[test]
fn zones_cross_over_one_by_one_and_the_mesh_keeps_its_key_in_the_end() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}"), ("kuma", r#"{"sharedCA":true}"#)]);
    assert_eq!(world.shared(), ["east", "kuma", "west"]);
    assert_eq!(world.look(&["east"]), ["east"]);
    assert_eq!(world.shared(), ["kuma", "west"], "west has no other yet");
    let audience = &world.0.get(&zone_ca_key("shop", "ca-1", "east")).unwrap().audience;
    assert!(audience.includes("east") && !audience.includes("west"), "of its own");
    world.look(&["west"]);
    assert_eq!(world.shared(), ["kuma"]);
    assert!(world.revoked().is_empty());
    assert_eq!(world.look(&["kuma"]), ["kuma"]);
    assert!(world.shared().is_empty());
    assert_eq!(super::super::exposed_meshes(&world.0, "kuma"), ["shop".to_owned()].into());
    // Whoever comes later and can't do with one of its own gets none.
    world.0.remove(&Key::new(Kind::Zone, "", "west"), 100);
    world.look(&[]);
    world.zone("west", r#"{"sharedCA":true}"#);
    assert!(world.look(&[]).is_empty());
    assert!(world.shared().is_empty());
}

#[test]
fn another_ca_of_the_mesh_signs_anew() {
    let mut world = World::new(&[("east", "{}")]);
    world.look(&["east"]);
    let before = world.bundle("east");
    let spares = world.text(&ca_spares_key("shop", "ca-1")).unwrap();
    let (other, at) = (World::new(&[]), world.0.version() + 1);
    for (key, at) in [ca_certificate_key("shop", "ca-1"), ca_private_key_key("shop", "ca-1")]
        .into_iter()
        .zip(at..)
    {
        let another = (**other.0.get(&key).unwrap()).clone();
        world.0.put(Arc::new(Resource { modified_at: at, audience: Audience::None, ..another }));
    }
    assert_eq!(world.look(&["east"]), ["east"]);
    assert_ne!(world.bundle("east"), before);
    let given = Authority::from_bundle(&world.bundle("east").unwrap()).unwrap();
    assert!(!spares.contains(&given.key_pem()), "the earlier one signed them");
}

#[test]
fn a_ca_is_renewed_with_its_key_long_before_it_ends() {
    let mut world = World::new(&[("east", "{}")]);
    world.look(&["east"]);
    let (before, after) = (world.bundle("east").unwrap(), |world: &World| world.bundle("east"));
    let (connected, serial) = (BTreeSet::from(["east".into()]), world.serial("east"));
    assert!(world.apply(Goal::Serve(&connected), 121).is_none());
    assert_eq!(world.apply(Goal::Serve(&connected), 123).unwrap().renew.len(), 1);
    assert_eq!(world.serial("east"), serial, "one entry in the list revokes both");
    let after = after(&world).unwrap();
    let key = |bundle: &str| Authority::from_bundle(bundle).unwrap().key_pem();
    assert!(after != before && key(&after) == key(&before));
}

#[test]
fn every_ca_that_a_zone_had_is_revoked() {
    for why in [r#"{"meshes":["other"]}"#, "revoked", "deleted", "recreated"] {
        let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
        world.look(&["east", "west"]);
        let mut serials = BTreeSet::from([world.serial("west")]);
        for zone in ["west", "east", "west"] {
            world.rotate(zone);
            serials.insert(world.serial("west"));
        }
        let key = Key::new(Kind::Zone, "", "west");
        match why {
            "deleted" => drop(world.remove(&key)),
            "recreated" => world.recreate(&key),
            "revoked" => world.revoke("west"),
            spec => world.zone("west", spec),
        }
        assert!(world.apply(Goal::Rotate("west"), 0).unwrap().new.is_empty(), "{why}");
        assert_eq!(world.bundle("west"), None);
        assert_eq!(world.revoked(), Vec::from_iter(serials), "{why}");
        let comes_back = usize::from(matches!(why, "revoked" | "recreated"));
        assert_eq!(world.look(&["west"]).len(), comes_back, "{why}");
    }
}

#[test]
fn a_mesh_recreated_with_the_same_root_trusts_no_earlier_ca() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.look(&["east", "west"]);
    let serials = BTreeSet::from([world.serial("east"), world.serial("west")]);
    world.revoke("west");
    world.look(&[]);
    world.remove(&zone_ca_key("shop", "ca-1", "east"));
    world.remove(&ca_revocations_key("shop", "ca-1"));
    world.remove(&ca_spares_key("shop", "ca-1"));
    world.recreate(&Key::mesh_resource("shop"));
    assert_eq!(world.look(&["east"]), ["east"]);
    assert_eq!(world.revoked(), Vec::from_iter(serials));
}

#[test]
fn a_backend_that_is_no_longer_listed_still_revokes() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.look(&["west"]);
    let serial = world.serial("west");
    let old = world.remove(&Key::mesh_resource("shop"));
    let (spec, modified_at) = (Spec::Json("{}".into()), world.0.version() + 1);
    world.0.put(Arc::new(Resource { spec, modified_at, ..old }));
    assert_eq!(roots(&Input::new(&world.0)), [root()]);
    assert!(world.look(&["east"]).is_empty() && world.revoked().is_empty());
    assert!(world.shared().is_empty());
    world.revoke("west");
    world.look(&[]);
    assert_eq!(world.revoked(), [serial]);
}

#[test]
fn cas_from_before_the_ledger_are_revoked_too() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.look(&["east", "west"]);
    let rotated = world.name("west");
    world.rotate("west");
    let serial = world.serial("west");
    world.remove(&Ledger::key(&root().authority(&Input::new(&world.0)).unwrap().fingerprint()));
    assert!(world.look(&["east", "west"]).is_empty() && world.issuers().contains(&rotated));
    world.revoke("west");
    world.look(&[]);
    assert_eq!(world.revoked(), [serial]);
    assert!(!world.issuers().contains(&rotated) && world.issuers().contains(&world.name("east")));
}

#[test]
fn a_plan_reruns_when_its_input_changes_or_its_deadline_passes() {
    use super::super::{RESYNC, Reconciler};
    let mut world = World::new(&[("east", "{}")]);
    world.look(&["east"]);
    let [mut by_input, mut by_time] = [(); 2].map(|()| {
        let input = Input::new(&world.0);
        assert!(plan(&input, &root(), Goal::RevokeOnly, crate::zones::now()).unwrap().is_none());
        let settled = [(root(), input.into_reads())].into();
        Reconciler { settled, ..Reconciler::new(Arc::new(world.0.clone()), BTreeSet::new()) }
    });
    let reruns = |reconciler: &mut Reconciler, world: &World| {
        reconciler.observe(Arc::new(world.0.clone()), BTreeSet::new());
        reconciler.settled.is_empty()
    };
    let mut revoked = World(world.0.clone());
    revoked.revoke("east");
    assert!(reruns(&mut by_input, &revoked));
    for is_due in [false, true] {
        by_time.resync_at -= RESYNC / 2;
        world.0.put(Arc::new(mesh("other").resource(Owner::Global, world.0.version() + 1)));
        assert_eq!(reruns(&mut by_time, &world), is_due);
    }
}

/// Where Envoy has lists, it trusts no CA that has none.
#[test]
fn zones_have_the_lists_of_cas_before_and_after_they_are_used() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}"), ("lost", "{}")]);
    world.look(&["east", "west", "lost"]);
    let first = world.name("east");
    world.rotate("east");
    world.revoke("lost");
    world.look(&[]);
    let cut_off = world.issuers();
    assert!(cut_off.contains(&first) && cut_off.contains(&world.name("east")));
    // A zone that is cut off from here on goes on with these.
    world.rotate("east");
    world.zone("south", "{}");
    world.look(&["south", "lost"]);
    for zone in ["east", "west", "south", "lost"] {
        assert!(cut_off.contains(&world.name(zone)), "{zone}");
    }
    assert_eq!(world.revoked().len(), 1, "what is revoked stays so");
}
