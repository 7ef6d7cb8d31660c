//! A mesh and the secrets of its CA.

use super::*;
use crate::spec::CaTerms;

fn ca_secrets(version: u64) -> [Resource; 2] {
    let secret = |key: Key| testing::secret(key.mesh(), key.name(), b"pem", Owner::Global, version);
    [secret(ca_certificate_key("default", "ca-1")), secret(ca_private_key_key("default", "ca-1"))]
}

#[test]
fn a_mesh_with_mtls_needs_a_ca() {
    let snapshot = testing::snapshot([]);
    let document = testing::mesh("default").mtls("ca-1").document();
    let mut admitted = put(&snapshot, &Role::Global, document).unwrap();
    let (mesh, backend) = ("default".to_owned(), "ca-1".to_owned());
    let (field, made) = ("mtls.backends[0]".to_owned(), Made::Here(CaTerms::default()));
    let need = Need { mesh, backend, field, made };
    assert_eq!(admitted.needs, [need]);
    let (cert, key) =
        (ca_certificate_key("default", "ca-1"), ca_private_key_key("default", "ca-1"));
    assert_eq!(cert.name(), "default.ca-builtin-cert-ca-1");
    assert_eq!(key.name(), "default.ca-builtin-key-ca-1");
    let mesh = Key::mesh_resource("default");
    assert_eq!(checks(&admitted), [mesh, cert.clone(), key.clone()].map(Check::Absent));

    admitted.provide_ca("default", "other", b"x", b"y");
    assert_eq!(admitted.transaction.as_ref().unwrap().operations.len(), 1);
    admitted.provide_ca("default", "ca-1", b"cert", b"key");
    assert_eq!(admitted.needs, []);
    let operations = &admitted.transaction.unwrap().operations[1..];
    let put: Vec<_> = operations
        .iter()
        .map(|operation| match operation {
            Operation::Put(draft) => draft.clone(),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(put.iter().map(|draft| &draft.key).collect::<Vec<_>>(), [&cert, &key]);
    let audiences: Vec<_> = put.iter().map(|draft| &draft.audience).collect();
    assert_eq!(audiences, [&Audience::AllZones, &Audience::None], "the key goes to no zone");
    assert_eq!(put[1].spec, Spec::Secret(crate::SecretBytes::plain(b"key")));
    assert!(!format!("{put:?}").contains("107"), "a secret is never printed");
}

#[test]
fn a_ca_that_is_there_is_kept() {
    let mesh = testing::mesh("default").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([mesh].into_iter().chain(ca_secrets(2)));
    let document = testing::mesh("default").mtls("ca-1").document();
    let admitted = put(&snapshot, &Role::Global, document).unwrap();
    assert_eq!(admitted.needs, []);
    let expected = [
        Check::Unchanged { key: Key::mesh_resource("default"), modified_at: 1 },
        Check::Exists(ca_certificate_key("default", "ca-1")),
        Check::Exists(ca_private_key_key("default", "ca-1")),
    ];
    assert_eq!(checks(&admitted), expected);
}

#[test]
fn a_lost_half_of_a_ca_is_made_again_even_for_an_identical_mesh() {
    let mesh = || testing::mesh("default").mtls("ca-1");
    let [cert, _] = ca_secrets(2);
    let snapshot = testing::snapshot([mesh().resource(Owner::Global, 1), cert]);
    let admitted = put(&snapshot, &Role::Global, mesh().document()).unwrap();
    assert_eq!(admitted.needs.len(), 1);
    let lost = Check::Absent(ca_private_key_key("default", "ca-1"));
    assert!(checks(&admitted).contains(&lost), "{:?}", checks(&admitted));
}

#[test]
fn the_ca_in_use_never_changes() {
    let on = testing::mesh("default").mtls("ca-1").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([on].into_iter().chain(ca_secrets(2)));
    let other = testing::mesh("default").mtls("ca-2").document();
    let found = invalid(put(&snapshot, &Role::Global, other.clone()).unwrap_err());
    assert_eq!(found[0].0, "mtls.enabledBackend");
    assert!(found[0].1.starts_with("Changing CA when mTLS is enabled is forbidden"), "{found:?}");

    let off = testing::mesh("default").mtls("ca-1").mtls_off();
    let meant = Admission { disable_mtls: true, ..admission(&snapshot, &Role::Global) };
    assert!(meant.put(off.clone().document(), None).is_ok());
    let snapshot = testing::snapshot([off.resource(Owner::Global, 3)]);
    assert!(put(&snapshot, &Role::Global, other).is_ok());
}

#[test]
fn a_ca_is_made_as_it_was_asked_for_and_is_not_made_anew() {
    let asks = |conf: Value| {
        let backend = json!({"name": "ca-1", "type": "builtin", "conf": conf});
        let mtls = json!({"enabledBackend": "ca-1", "backends": [backend]});
        Document::parse(json!({"type": "Mesh", "name": "default", "mtls": mtls})).unwrap()
    };
    let rsa = || asks(json!({"caCert": {"RSAbits": 2048, "expiration": "10y"}}));
    let snapshot = testing::snapshot([]);
    let mut admitted = put(&snapshot, &Role::Global, rsa()).unwrap();
    let terms = CaTerms { rsa_bits: Some(2048), ..CaTerms::default() };
    assert_eq!(admitted.needs[0].made, Made::Here(terms));
    admitted.provide_ca("default", "ca-1", b"cert", b"key");
    let drafts = admitted.transaction.unwrap().operations.into_iter().skip(1);
    let state = testing::snapshot(drafts.map(|operation| {
        let Operation::Put(draft) = operation else { panic!("{operation:?}") };
        let stored = testing::secret("default", draft.key.name(), b"pem", Owner::Global, 2);
        Resource { labels: draft.labels, ..stored }
    }));
    assert!(put(&state, &Role::Global, rsa()).is_ok());
    let found = invalid(put(&state, &Role::Global, asks(json!({}))).unwrap_err());
    assert_eq!(found[0].0, "mtls.backends[0].conf");
    assert!(found[0].1.contains("has one of RSA 2048, 3650d already"), "{found:?}");
}

fn mesh_with(enabled: &str, backends: &[Value]) -> Document {
    let mtls = json!({"enabledBackend": enabled, "backends": backends});
    Document::parse(json!({"type": "Mesh", "name": "default", "mtls": mtls})).unwrap()
}

/// The state that an admitted change leads to.
fn after(state: &Snapshot, mut admitted: Admitted) -> Snapshot {
    for need in admitted.needs.clone() {
        admitted.provide_ca(&need.mesh, &need.backend, b"cert", b"key");
    }
    let mut next = state.clone();
    for operation in admitted.transaction.unwrap().operations {
        let Operation::Put(Draft { key, audience, labels, spec, .. }) = operation else { panic!() };
        let stored =
            testing::secret(key.mesh(), key.name(), b"", Owner::Global, next.version() + 1);
        next.put(std::sync::Arc::new(Resource { key, audience, labels, spec, ..stored }));
    }
    next
}

#[test]
fn a_mesh_changes_over_to_another_ca_in_steps() {
    let backend = |name: &str| json!({"name": name, "type": "builtin"});
    let [old, new] = ["ca-1", "ca-2"].map(backend);
    let both = [old.clone(), new.clone()];
    let try_to = |state: &Snapshot, enabled: &str, backends: &[Value]| {
        put(state, &Role::Global, mesh_with(enabled, backends))
    };
    let mut state = testing::snapshot([]);
    let found = invalid(try_to(&state, "ca-1", &both).unwrap_err());
    assert!(found[0].1.starts_with("cannot have more than 1 backends"), "{found:?}");
    state = after(&state, try_to(&state, "ca-1", &both[..1]).unwrap());
    for (enabled, backends) in [("ca-2", &both[..]), ("ca-2", &both[1..])] {
        let found = invalid(try_to(&state, enabled, backends).unwrap_err());
        assert!(found[0].1.contains("proxies trust ca-1 alone"), "{found:?}");
    }
    for (enabled, backends) in [("ca-1", &both[..]), ("ca-2", &both[..]), ("ca-2", &both[1..])] {
        state = after(&state, try_to(&state, enabled, backends).unwrap());
    }
}

#[test]
fn a_provided_ca_is_in_secrets_that_stay_as_they_are() {
    let conf = json!({"cert": {"secret": "our-ca"}, "key": {"secret": "our-ca-key"}});
    let backend = json!({"name": "ca-1", "type": "provided", "conf": conf});
    let write = |state: &Snapshot, name: &str, data: &str| {
        let secret = json!({"type": "Secret", "mesh": "default", "name": name, "data": data});
        put(state, &Role::Global, Document::parse(secret).unwrap())
    };
    let mut state = testing::snapshot([testing::mesh("default").resource(Owner::Global, 1)]);
    let with_ca = || mesh_with("ca-1", std::slice::from_ref(&backend));
    let found = invalid(put(&state, &Role::Global, with_ca()).unwrap_err());
    assert_eq!(found[0].0, "mtls.backends[0].conf.cert.secret");
    for (name, data) in [("our-ca", "Y2VydA=="), ("our-ca-key", "a2V5")] {
        let admitted = write(&state, name, data).unwrap();
        assert_eq!(draft(&admitted).audience, Audience::None, "no zone gets it");
        state = after(&state, admitted);
    }
    let admitted = put(&state, &Role::Global, with_ca()).unwrap();
    let Made::Provided { certificate, key } = &admitted.needs[0].made else {
        panic!("{admitted:?}")
    };
    assert_eq!((&*certificate.1.bytes, &*key.1.bytes), (&b"cert"[..], &b"key"[..]));
    state = after(&state, admitted);
    assert!(write(&state, "our-ca", "Y2VydA==").is_ok(), "the same again");
    let found = invalid(write(&state, "our-ca", "b3RoZXI=").unwrap_err());
    assert!(
        found[0].0 == "data" && found[0].1.contains("the CA ca-1 of mesh default"),
        "{found:?}"
    );
    for own in ["default.ca-builtin-key-ca-1", "dataplane-token-signing-key-default-1"] {
        assert_eq!(invalid(write(&state, own, "YQ==").unwrap_err())[0].0, "name");
        let gone =
            admission(&state, &Role::Global).delete(&Key::new(Kind::Secret, "default", own), None);
        assert_eq!(invalid(gone.unwrap_err())[0].0, "name");
    }
}
