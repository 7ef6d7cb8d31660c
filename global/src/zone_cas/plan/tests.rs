use higuma_model::testing::{mesh, secret, snapshot, zone};
use higuma_model::{
    ClusterId, Owner, Snapshot, Spec, ca_certificate_key, ca_revocations_key, ca_spares_key,
    zone_ca_key,
};
use higuma_serve::pki::{Authority, CertInfo, revocation_lists};
use higuma_store::preview;

use super::super::issue;
use super::super::ledger::subject_of;
use super::*;

/// A day in milliseconds.
const DAY: i64 = 24 * 60 * 60 * 1000;

fn root() -> Root {
    Root { mesh: "shop".to_owned(), backend: "ca-1".to_owned() }
}

/// A mesh that predates zone CAs, so all zones have its root key.
struct World(Snapshot);

impl World {
    fn new(zones: &[(&str, &str)]) -> Self {
        let ca = Authority::generate("shop", super::super::CA_VALIDITY).unwrap();
        let ca_secret = |key: Key, pem: &str, version| {
            secret(key.mesh(), key.name(), pem.as_bytes(), Owner::Global, version)
        };
        let mut world = Self(snapshot([
            mesh("shop").mtls("ca-1").resource(Owner::Global, 1),
            ca_secret(ca_certificate_key("shop", "ca-1"), ca.certificate_pem(), 2),
            ca_secret(ca_private_key_key("shop", "ca-1"), &ca.key_pem(), 3),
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
        let transaction = crate::zones::revoke(&self.0, zone, None, crate::zones::now()).unwrap();
        self.0 = preview(&self.0, &transaction).unwrap();
    }

    /// Plans and writes once. Returns `None` if there was nothing to do.
    fn apply(&mut self, goal: Goal<'_>, days: i64) -> Option<Plan> {
        let now = Timestamp(crate::zones::now().0 + days * DAY);
        let plan = plan(&Input::new(&self.0), &root(), goal, now).unwrap()?;
        self.0 = preview(&self.0, &issue::transaction(&self.0, &root(), &plan).unwrap()).unwrap();
        Some(plan)
    }

    /// Returns a new cluster that starts from the current state.
    fn restore(&self) -> Self {
        Self(self.0.to_successor(ClusterId(self.0.cluster().0 + 1)))
    }

    /// Stores `ca` as the mesh's root.
    fn store_root(&mut self, ca: &Authority) {
        let certificate = (ca_certificate_key("shop", "ca-1"), ca.certificate_pem().to_owned());
        let private_key = (ca_private_key_key("shop", "ca-1"), ca.key_pem());
        for (key, pem) in [certificate, private_key] {
            let version = self.0.version() + 1;
            let stored = secret(key.mesh(), key.name(), pem.as_bytes(), Owner::Global, version);
            self.0.put(Arc::new(Resource { audience: Audience::None, ..stored }));
        }
    }

    /// Returns whether Envoy accepts the CA in `bundle`, given the lists that zones receive.
    fn trusts(&self, bundle: &str) -> bool {
        let lists = self.0.get(&ca_revocations_key("shop", "ca-1"));
        if !lists.is_some_and(|lists| lists.audience.includes("east")) {
            return true;
        }

        let serial = CertInfo::from_pem(bundle).unwrap().serial;
        let subject = subject_of(&Authority::from_bundle(bundle).unwrap()).unwrap();
        self.issuers().contains(&subject) && !self.revoked().contains(&serial)
    }

    fn rotate(&mut self, zone: &str) {
        assert_eq!(self.apply(Goal::Rotate(zone), 0).unwrap().new.len(), 1);
    }

    /// Reconciles with these zones connected, and returns those that got a new CA.
    fn reconcile(&mut self, connected: &[&str]) -> Vec<String> {
        let connected = connected.iter().map(|&zone| zone.into()).collect();
        let plan = self.apply(Goal::Serve(&connected), 0);
        assert!(self.apply(Goal::Serve(&connected), 0).is_none(), "nothing is left to do");
        plan.into_iter().flat_map(|plan| plan.new).map(|grant| grant.zone).collect()
    }

    fn serial(&self, zone: &str) -> Vec<u8> {
        CertInfo::from_pem(&self.bundle(zone).unwrap()).unwrap().serial
    }

    fn remove(&mut self, key: &Key) -> Resource {
        Resource::clone(&self.0.remove(key, self.0.version() + 1).unwrap())
    }

    fn recreate(&mut self, key: &Key) {
        let old = self.remove(key);
        let (created, modified_at) = (Timestamp(old.created.0 + 1), self.0.version() + 1);
        self.0.put(Arc::new(Resource { created, modified_at, ..old }));
    }

    /// Returns the zones that receive the root key.
    fn root_key_holders(&self) -> Vec<&str> {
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

    /// Returns the revoked serial numbers in the lists that zones receive.
    fn revoked(&self) -> Vec<Vec<u8>> {
        let key = ca_revocations_key("shop", "ca-1");
        let shared = self.0.get(&key).is_some_and(|lists| lists.audience.includes("east"));
        let lists = self.text(&key).filter(|_| shared).unwrap_or_default();
        revocation_lists(&lists).next().map(|list| list.serials).unwrap_or_default()
    }

    /// Returns the issuers of all revocation lists.
    fn issuers(&self) -> BTreeSet<String> {
        let lists = self.text(&ca_revocations_key("shop", "ca-1")).unwrap_or_default();
        revocation_lists(&lists).map(|list| list.issuer).collect()
    }

    /// Returns the issuer name of a zone's CA.
    fn issuer(&self, zone: &str) -> String {
        let ca = Authority::from_bundle(&self.bundle(zone).unwrap()).unwrap();
        let list = ca.sign_crl(&[]).unwrap();
        revocation_lists(&list).next().unwrap().issuer
    }
}

#[test]
fn migration_withdraws_root_key_zone_by_zone() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}"), ("kuma", r#"{"sharedCA":true}"#)]);
    assert_eq!(world.root_key_holders(), ["east", "kuma", "west"]);
    assert_eq!(world.reconcile(&["east"]), ["east"]);
    assert_eq!(world.root_key_holders(), ["kuma", "west"], "west has no zone CA yet");
    let audience = &world.0.get(&zone_ca_key("shop", "ca-1", "east")).unwrap().audience;
    assert!(audience.includes("east") && !audience.includes("west"), "only east gets its CA");
    world.reconcile(&["west"]);
    assert_eq!(world.root_key_holders(), ["kuma"]);
    assert!(world.revoked().is_empty());
    assert_eq!(world.reconcile(&["kuma"]), ["kuma"]);
    assert!(world.root_key_holders().is_empty());
    assert_eq!(super::super::exposed_meshes(&world.0, "kuma"), ["shop".to_owned()].into());
    // A zone created later never receives the root key, even with `sharedCA`.
    world.0.remove(&Key::new(Kind::Zone, "", "west"), 100);
    world.reconcile(&[]);
    world.zone("west", r#"{"sharedCA":true}"#);
    assert!(world.reconcile(&[]).is_empty());
    assert!(world.root_key_holders().is_empty());
}

#[test]
fn new_root_reissues_zone_cas() {
    let mut world = World::new(&[("east", "{}")]);
    world.reconcile(&["east"]);
    let before = world.bundle("east");
    let spares = world.text(&ca_spares_key("shop", "ca-1")).unwrap();
    let (other, at) = (World::new(&[]), world.0.version() + 1);
    for (key, at) in [ca_certificate_key("shop", "ca-1"), ca_private_key_key("shop", "ca-1")]
        .into_iter()
        .zip(at..)
    {
        let replacement = (**other.0.get(&key).unwrap()).clone();
        world.0.put(Arc::new(Resource {
            modified_at: at,
            audience: Audience::None,
            ..replacement
        }));
    }
    assert_eq!(world.reconcile(&["east"]), ["east"]);
    assert_ne!(world.bundle("east"), before);
    let issued = Authority::from_bundle(&world.bundle("east").unwrap()).unwrap();
    assert!(!spares.contains(&issued.key_pem()), "spares of the old root must not be used");
}

#[test]
fn renews_ca_early_with_same_key() {
    let mut world = World::new(&[("east", "{}")]);
    world.reconcile(&["east"]);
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
fn revokes_all_past_cas_of_zone() {
    for case in [r#"{"meshes":["other"]}"#, "revoked", "deleted", "recreated"] {
        let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
        world.reconcile(&["east", "west"]);
        let mut serials = BTreeSet::from([world.serial("west")]);
        for zone in ["west", "east", "west"] {
            world.rotate(zone);
            serials.insert(world.serial("west"));
        }
        let key = Key::new(Kind::Zone, "", "west");
        match case {
            "deleted" => drop(world.remove(&key)),
            "recreated" => world.recreate(&key),
            "revoked" => world.revoke("west"),
            spec => world.zone("west", spec),
        }
        assert!(world.apply(Goal::Rotate("west"), 0).unwrap().new.is_empty(), "{case}");
        assert_eq!(world.bundle("west"), None);
        assert_eq!(world.revoked(), Vec::from_iter(serials), "{case}");
        let reissued = usize::from(matches!(case, "revoked" | "recreated"));
        assert_eq!(world.reconcile(&["west"]).len(), reissued, "{case}");
    }
}

#[test]
fn recreated_mesh_with_same_root_revokes_earlier_cas() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.reconcile(&["east", "west"]);
    let serials = BTreeSet::from([world.serial("east"), world.serial("west")]);
    world.revoke("west");
    world.reconcile(&[]);
    world.remove(&zone_ca_key("shop", "ca-1", "east"));
    world.remove(&ca_revocations_key("shop", "ca-1"));
    world.remove(&ca_spares_key("shop", "ca-1"));
    world.recreate(&Key::mesh_resource("shop"));
    assert_eq!(world.reconcile(&["east"]), ["east"]);
    assert_eq!(world.revoked(), Vec::from_iter(serials));
}

#[test]
fn unlisted_backend_still_revokes() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.reconcile(&["west"]);
    let serial = world.serial("west");
    let old = world.remove(&Key::mesh_resource("shop"));
    let (spec, modified_at) = (Spec::Json("{}".into()), world.0.version() + 1);
    world.0.put(Arc::new(Resource { spec, modified_at, ..old }));
    assert_eq!(roots(&Input::new(&world.0)), [root()]);
    assert!(world.reconcile(&["east"]).is_empty() && world.revoked().is_empty());
    assert!(world.root_key_holders().is_empty());
    world.revoke("west");
    world.reconcile(&[]);
    assert_eq!(world.revoked(), [serial]);
}

#[test]
fn revokes_cas_that_predate_ledger() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    world.reconcile(&["east", "west"]);
    let rotated = world.issuer("west");
    world.rotate("west");
    let serial = world.serial("west");
    world.remove(&Ledger::key(&root().authority(&Input::new(&world.0)).unwrap().fingerprint()));
    assert!(world.reconcile(&["east", "west"]).is_empty() && world.issuers().contains(&rotated));
    world.revoke("west");
    world.reconcile(&[]);
    assert_eq!(world.revoked(), [serial]);
    assert!(!world.issuers().contains(&rotated) && world.issuers().contains(&world.issuer("east")));
}

#[test]
fn plan_reruns_on_input_change_or_deadline() {
    use super::super::{RESYNC_INTERVAL, Reconciler};
    let mut world = World::new(&[("east", "{}")]);
    world.reconcile(&["east"]);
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
        by_time.resync_at -= RESYNC_INTERVAL / 2;
        world.0.put(Arc::new(mesh("other").resource(Owner::Global, world.0.version() + 1)));
        assert_eq!(reruns(&mut by_time, &world), is_due);
    }
}

/// Once Envoy has any revocation list, it rejects CAs without one.
#[test]
fn distributes_crls_for_past_and_future_cas() {
    let mut world = World::new(&[("east", "{}"), ("west", "{}"), ("lost", "{}")]);
    world.reconcile(&["east", "west", "lost"]);
    let first = world.issuer("east");
    world.rotate("east");
    world.revoke("lost");
    world.reconcile(&[]);
    let distributed = world.issuers();
    assert!(distributed.contains(&first) && distributed.contains(&world.issuer("east")));
    // A zone partitioned from this point on keeps using these lists.
    world.rotate("east");
    world.zone("south", "{}");
    world.reconcile(&["south", "lost"]);
    for zone in ["east", "west", "south", "lost"] {
        assert!(distributed.contains(&world.issuer(zone)), "{zone}");
    }
    assert_eq!(world.revoked().len(), 1, "revocations are permanent");
}

/// Connects west and rotates its CA until the spares are used up. Returns all CAs that it had.
fn issue_many_to_west(world: &mut World) -> Vec<String> {
    world.zone("west", "{}");
    world.reconcile(&["west"]);

    let mut bundles = Vec::new();
    for _ in 0..6 {
        bundles.push(world.bundle("west").unwrap());
        world.rotate("west");
    }
    bundles
}

#[test]
fn revocation_after_restore_covers_cas_issued_since_backup() {
    struct Case {
        /// The zones that connected before the backup.
        connected: &'static [&'static str],
        revoke: fn(&mut World),
    }
    let revoke: fn(&mut World) = |world| world.revoke("west");
    let delete: fn(&mut World) = |world| drop(world.remove(&Key::new(Kind::Zone, "", "west")));
    let exclude: fn(&mut World) = |world| world.zone("west", r#"{"meshes":["other"]}"#);

    let mut cases = Vec::new();
    for connected in [&[][..], &["east"], &["east", "west"]] {
        cases.extend([revoke, delete, exclude].map(|revoke| Case { connected, revoke }));
    }

    for (number, case) in cases.iter().enumerate() {
        let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
        world.reconcile(case.connected);
        let mut restored = world.restore();
        let lost = issue_many_to_west(&mut world);

        restored.reconcile(&["east"]);
        assert!(lost.iter().all(|ca| restored.trusts(ca)), "case {number}: nothing is revoked");

        (case.revoke)(&mut restored);
        restored.reconcile(&[]);
        assert!(!lost.iter().any(|ca| restored.trusts(ca)), "case {number}");
        assert!(restored.trusts(&restored.bundle("east").unwrap()), "case {number}");
    }
}

#[test]
fn revocation_after_restore_covers_unknown_zone() {
    let mut world = World::new(&[("east", "{}")]);
    world.reconcile(&["east"]);
    let mut restored = world.restore();
    let lost = issue_many_to_west(&mut world);

    restored.revoke("west");
    restored.reconcile(&[]);
    assert!(!lost.iter().any(|ca| restored.trusts(ca)));

    // Each restore loses other CAs.
    let mut restored_again = restored.restore();
    let lost = issue_many_to_west(&mut restored);
    restored_again.reconcile(&[]);
    assert!(restored_again.trusts(&lost[0]));

    restored_again.revoke("west");
    restored_again.reconcile(&[]);
    assert!(!lost.iter().any(|ca| restored_again.trusts(ca)));
}

#[test]
fn fenced_and_adopted_zones_trust_each_other_until_revocation() {
    let mut world = World::new(&[("east", "{}"), ("north", "{}"), ("old", "{}")]);
    world.reconcile(&["east", "old"]);
    world.revoke("old");
    world.reconcile(&[]);
    let mut restored = world.restore();
    let lost = issue_many_to_west(&mut world);

    // A zone resumes by itself only if the lists are unchanged.
    let lists = |world: &World| world.text(&ca_revocations_key("shop", "ca-1"));
    let before = lists(&restored);
    restored.reconcile(&["east"]);
    assert_eq!(lists(&restored), before);

    assert_eq!(restored.reconcile(&["north"]), ["north"]);
    let north = restored.bundle("north").unwrap();
    assert!(restored.trusts(&north));
    assert!(world.trusts(&north), "a fenced zone has the lists of the lost history");
    assert!(restored.trusts(&lost[1]), "west uses such a CA until it adopts the restored state");

    // West may hold the same key as north, which gets another one at once.
    restored.revoke("west");
    let plan = restored.apply(Goal::RevokeOnly, 0).unwrap();
    assert!(plan.revoke.is_empty());
    assert!(!restored.trusts(&north) && !lost.iter().any(|ca| restored.trusts(ca)));
    assert!(restored.trusts(&restored.bundle("north").unwrap()));
    assert!(restored.reconcile(&["east", "north"]).is_empty());
}

#[test]
fn restored_spares_are_not_assigned_without_revocation_lists() {
    let mut world = World::new(&[("east", "{}"), ("north", "{}")]);
    world.reconcile(&["east"]);
    let mut restored = world.restore();
    let lost = issue_many_to_west(&mut world);

    assert_eq!(restored.reconcile(&["north"]), ["north"]);
    let key = |bundle: &str| Authority::from_bundle(bundle).unwrap().key_pem();
    let north = restored.bundle("north").unwrap();
    assert!(lost.iter().all(|ca| key(ca) != key(&north)), "two zones share a private key");
}

#[test]
fn deletion_after_restore_covers_mesh_granted_since_backup() {
    let mut world = World::new(&[("east", "{}"), ("west", r#"{"meshes":["other"]}"#)]);
    world.reconcile(&["east", "west"]);
    let mut restored = world.restore();
    let lost = issue_many_to_west(&mut world);

    restored.reconcile(&["east"]);
    restored.remove(&Key::new(Kind::Zone, "", "west"));
    restored.reconcile(&[]);
    assert!(!lost.iter().any(|ca| restored.trusts(ca)));
}

#[test]
fn revocation_after_restore_covers_root_that_is_provided_again() {
    let validity = super::super::CA_VALIDITY;
    let provided = Authority::generate("provided", validity).unwrap();
    let generated = Authority::generate_mesh_ca("generated", None, validity).unwrap();

    let mut world = World::new(&[("east", "{}")]);
    let mut restored = world.restore();
    world.store_root(&provided);
    let lost = issue_many_to_west(&mut world);
    restored.revoke("west");

    // A root that is generated later has signed no lost CA, and needs no lists.
    restored.store_root(&generated);
    restored.reconcile(&["east"]);
    let lists = restored.0.get(&ca_revocations_key("shop", "ca-1")).unwrap();
    assert_eq!(lists.audience, Audience::None);

    restored.store_root(&provided);
    restored.reconcile(&["east"]);
    assert!(!lost.iter().any(|ca| restored.trusts(ca)));
    assert!(restored.trusts(&restored.bundle("east").unwrap()));
}

#[test]
fn deletion_after_restore_is_remembered_without_its_tombstone() {
    let provided = Authority::generate("provided", super::super::CA_VALIDITY).unwrap();
    let mut world = World::new(&[("east", "{}"), ("west", "{}")]);
    let mut restored = world.restore();
    world.store_root(&provided);
    let lost = issue_many_to_west(&mut world);

    restored.remove(&Key::new(Kind::Zone, "", "west"));
    let record = lost::record_deletion(&Input::new(&restored.0)).unwrap();
    let transaction = crate::zones::compare_and_swap(&restored.0, vec![record]);
    restored.0 = preview(&restored.0, &transaction).unwrap();
    assert!(lost::record_deletion(&Input::new(&restored.0)).is_none());

    restored.zone("west", "{}");
    assert_eq!(restored.0.last_deletion(Kind::Zone), None);

    restored.store_root(&provided);
    restored.reconcile(&["east"]);
    assert!(!lost.iter().any(|ca| restored.trusts(ca)));
}

#[test]
fn other_zones_do_not_affect_restored_mesh_with_trusts() {
    let mut world = World::new(&[("east", "{}"), ("west", r#"{"meshes":["other"]}"#)]);
    let trust = zone("partner").resource(Owner::Global, world.0.version() + 1);
    world.0.put(Arc::new(Resource { key: Key::new(Kind::MeshTrust, "shop", "partner"), ..trust }));
    world.reconcile(&["east"]);

    let mut restored = world.restore();
    restored.revoke("west");
    restored.reconcile(&[]);
    assert!(restored.revoked().is_empty());

    restored.remove(&Key::new(Kind::Zone, "", "west"));
    restored.reconcile(&[]);
    assert!(restored.revoked().is_empty());

    restored.revoke("unknown");
    restored.reconcile(&[]);
    assert!(!restored.revoked().is_empty(), "an unknown zone may have served the mesh");
}
