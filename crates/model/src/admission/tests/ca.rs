//! Tests for the admission of mesh CAs and their Secrets.

use super::*;
use crate::spec::CaParams;

fn ca_secrets(version: u64) -> [Resource; 2] {
    let secret = |key: Key| testing::secret(key.mesh(), key.name(), b"pem", Owner::Global, version);
    [secret(ca_certificate_key("default", "ca-1")), secret(ca_private_key_key("default", "ca-1"))]
}

#[test]
fn recreated_identity_replaces_its_ca_only_without_proxies() {
    let backend = "identity.main";
    let derived = [ca_spares_key("default", backend), zone_ca_key("default", backend, "east")];
    let keys = [ca_certificate_key, ca_private_key_key].map(|key| key("default", backend));
    let secret = |key: &Key| testing::secret(key.mesh(), key.name(), b"pem", Owner::Global, 1);
    let mut stored: Vec<_> = keys.iter().chain(&derived).map(secret).collect();
    stored[0].labels.insert("higuma.io/ca".to_owned(), "Secrets a and b".to_owned());
    stored.push(testing::mesh("default").resource(Owner::Global, 1));
    let bundled = json!({"insecureAllowSelfSigned": true, "autogenerate": {"enabled": true}});
    let identity = json!({"type": "MeshIdentity", "mesh": "default", "name": "main",
        "spec": {"selector": {"dataplane": {}}, "provider": {"type": "Bundled", "bundled": bundled}}});
    let recreate = |stored: &[Resource]| {
        put(
            &testing::snapshot(stored.to_vec()),
            &Role::Global,
            Document::parse(identity.clone()).unwrap(),
        )
    };
    let admitted = recreate(&stored).unwrap();
    assert_eq!(admitted.ca_requests.len(), 1);
    assert_eq!(admitted.transaction.unwrap().operations[1..], derived.map(Operation::Delete));
    stored.push(testing::dataplane("web-1").resource(Owner::zone("east"), 2));
    assert!(recreate(&stored).unwrap_err().to_string().contains("cannot switch"));
}

#[test]
fn mtls_mesh_requests_ca() {
    let snapshot = testing::snapshot([]);
    let document = testing::mesh("default").mtls("ca-1").document();
    let mut admitted = put(&snapshot, &Role::Global, document).unwrap();
    let (mesh, backend) = ("default".to_owned(), "ca-1".to_owned());
    let (field, source) = ("mtls.backends[0]".to_owned(), CaSource::Builtin(CaParams::default()));
    let request = CaRequest { mesh, backend, field, source };
    assert_eq!(admitted.ca_requests, [request]);
    let (cert, key) =
        (ca_certificate_key("default", "ca-1"), ca_private_key_key("default", "ca-1"));
    assert_eq!(cert.name(), "default.ca-builtin-cert-ca-1");
    assert_eq!(key.name(), "default.ca-builtin-key-ca-1");
    let mesh = Key::mesh_resource("default");
    assert_eq!(checks(&admitted), [mesh, cert.clone(), key.clone()].map(Check::Absent));

    admitted.provide_ca("default", "other", b"x", b"y");
    assert_eq!(admitted.transaction.as_ref().unwrap().operations.len(), 1);
    admitted.provide_ca("default", "ca-1", b"cert", b"key");
    assert_eq!(admitted.ca_requests, []);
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
    assert_eq!(audiences, [&Audience::AllZones, &Audience::None], "the key is not synced to zones");
    assert_eq!(put[1].spec, Spec::Secret(crate::SecretBytes::plain(b"key")));
    assert!(!format!("{put:?}").contains("107"), "a secret is never printed");
}

#[test]
fn reuses_existing_ca() {
    let mesh = testing::mesh("default").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([mesh].into_iter().chain(ca_secrets(2)));
    let document = testing::mesh("default").mtls("ca-1").document();
    let admitted = put(&snapshot, &Role::Global, document).unwrap();
    assert_eq!(admitted.ca_requests, []);
    let expected = [
        Check::Unchanged { key: Key::mesh_resource("default"), modified_at: 1 },
        Check::Exists(ca_certificate_key("default", "ca-1")),
        Check::Exists(ca_private_key_key("default", "ca-1")),
    ];
    assert_eq!(checks(&admitted), expected);
}

#[test]
fn regenerates_incomplete_ca_for_unchanged_mesh() {
    let mesh = || testing::mesh("default").mtls("ca-1");
    let [cert, _] = ca_secrets(2);
    let snapshot = testing::snapshot([mesh().resource(Owner::Global, 1), cert]);
    let admitted = put(&snapshot, &Role::Global, mesh().document()).unwrap();
    assert_eq!(admitted.ca_requests.len(), 1);
    let missing = Check::Absent(ca_private_key_key("default", "ca-1"));
    assert!(checks(&admitted).contains(&missing), "{:?}", checks(&admitted));
}

#[test]
fn rejects_replacing_enabled_ca() {
    let on = testing::mesh("default").mtls("ca-1").resource(Owner::Global, 1);
    let snapshot = testing::snapshot([on].into_iter().chain(ca_secrets(2)));
    let other = testing::mesh("default").mtls("ca-2").document();
    let violations = invalid(put(&snapshot, &Role::Global, other.clone()).unwrap_err());
    assert_eq!(violations[0].0, "mtls.enabledBackend");
    assert!(
        violations[0].1.starts_with("Changing CA when mTLS is enabled is forbidden"),
        "{violations:?}"
    );

    let off = testing::mesh("default").mtls("ca-1").mtls_off();
    let confirmed = Admission { disable_mtls: true, ..admission(&snapshot, &Role::Global) };
    assert!(confirmed.put(off.clone().document(), None).is_ok());
    let snapshot = testing::snapshot([off.resource(Owner::Global, 3)]);
    assert!(put(&snapshot, &Role::Global, other).is_ok());
}

#[test]
fn ca_parameters_are_immutable() {
    let with_conf = |conf: Value| {
        let backend = json!({"name": "ca-1", "type": "builtin", "conf": conf});
        let mtls = json!({"enabledBackend": "ca-1", "backends": [backend]});
        Document::parse(json!({"type": "Mesh", "name": "default", "mtls": mtls})).unwrap()
    };
    let rsa = || with_conf(json!({"caCert": {"RSAbits": 2048, "expiration": "10y"}}));
    let snapshot = testing::snapshot([]);
    let mut admitted = put(&snapshot, &Role::Global, rsa()).unwrap();
    let params = CaParams { rsa_bits: Some(2048), ..CaParams::default() };
    assert_eq!(admitted.ca_requests[0].source, CaSource::Builtin(params));
    admitted.provide_ca("default", "ca-1", b"cert", b"key");
    let drafts = admitted.transaction.unwrap().operations.into_iter().skip(1);
    let state = testing::snapshot(drafts.map(|operation| {
        let Operation::Put(draft) = operation else { panic!("{operation:?}") };
        let stored = testing::secret("default", draft.key.name(), b"pem", Owner::Global, 2);
        Resource { labels: draft.labels, ..stored }
    }));
    assert!(put(&state, &Role::Global, rsa()).is_ok());
    let violations = invalid(put(&state, &Role::Global, with_conf(json!({}))).unwrap_err());
    assert_eq!(violations[0].0, "mtls.backends[0].conf");
    assert!(violations[0].1.contains("was created with RSA 2048, 3650d"), "{violations:?}");
}

fn mesh_with(enabled: &str, backends: &[Value]) -> Document {
    let mtls = json!({"enabledBackend": enabled, "backends": backends});
    Document::parse(json!({"type": "Mesh", "name": "default", "mtls": mtls})).unwrap()
}

/// Returns the state after applying an admitted change.
fn apply(state: &Snapshot, mut admitted: AdmittedChange) -> Snapshot {
    for request in admitted.ca_requests.clone() {
        admitted.provide_ca(&request.mesh, &request.backend, b"cert", b"key");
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
fn rotates_ca_in_steps() {
    let backend = |name: &str| json!({"name": name, "type": "builtin"});
    let [old, new] = ["ca-1", "ca-2"].map(backend);
    let both = [old.clone(), new.clone()];
    let put_mesh = |state: &Snapshot, enabled: &str, backends: &[Value]| {
        put(state, &Role::Global, mesh_with(enabled, backends))
    };
    let mut state = testing::snapshot([]);
    let violations = invalid(put_mesh(&state, "ca-1", &both).unwrap_err());
    assert!(violations[0].1.starts_with("cannot have more than 1 backends"), "{violations:?}");
    state = apply(&state, put_mesh(&state, "ca-1", &both[..1]).unwrap());
    for (enabled, backends) in [("ca-2", &both[..]), ("ca-2", &both[1..])] {
        let violations = invalid(put_mesh(&state, enabled, backends).unwrap_err());
        assert!(violations[0].1.contains("proxies trust only ca-1"), "{violations:?}");
    }
    for (enabled, backends) in [("ca-1", &both[..]), ("ca-2", &both[..]), ("ca-2", &both[1..])] {
        state = apply(&state, put_mesh(&state, enabled, backends).unwrap());
    }
}

#[test]
fn provided_ca_secrets_are_immutable() {
    let conf = json!({"cert": {"secret": "our-ca"}, "key": {"secret": "our-ca-key"}});
    let backend = json!({"name": "ca-1", "type": "provided", "conf": conf});
    let write = |state: &Snapshot, name: &str, data: &str| {
        let secret = json!({"type": "Secret", "mesh": "default", "name": name, "data": data});
        put(state, &Role::Global, Document::parse(secret).unwrap())
    };
    let mut state = testing::snapshot([testing::mesh("default").resource(Owner::Global, 1)]);
    let with_ca = || mesh_with("ca-1", std::slice::from_ref(&backend));
    let violations = invalid(put(&state, &Role::Global, with_ca()).unwrap_err());
    assert_eq!(violations[0].0, "mtls.backends[0].conf.cert.secret");
    for (name, data) in [("our-ca", "Y2VydA=="), ("our-ca-key", "a2V5")] {
        let admitted = write(&state, name, data).unwrap();
        assert_eq!(draft(&admitted).audience, Audience::None, "not synced to zones");
        state = apply(&state, admitted);
    }
    let admitted = put(&state, &Role::Global, with_ca()).unwrap();
    let CaSource::Provided { certificate, key } = &admitted.ca_requests[0].source else {
        panic!("{admitted:?}")
    };
    assert_eq!((&*certificate.1.bytes, &*key.1.bytes), (&b"cert"[..], &b"key"[..]));
    state = apply(&state, admitted);
    assert!(write(&state, "our-ca", "Y2VydA==").is_ok(), "an identical write is accepted");
    let violations = invalid(write(&state, "our-ca", "b3RoZXI=").unwrap_err());
    assert!(
        violations[0].0 == "data" && violations[0].1.contains("the CA ca-1 of mesh default"),
        "{violations:?}"
    );
    for reserved in ["default.ca-builtin-key-ca-1", "dataplane-token-signing-key-default-1"] {
        assert_eq!(invalid(write(&state, reserved, "YQ==").unwrap_err())[0].0, "name");
        let result = admission(&state, &Role::Global)
            .delete(&Key::new(Kind::Secret, "default", reserved), None);
        assert_eq!(invalid(result.unwrap_err())[0].0, "name");
    }
}

#[test]
fn role_cannot_accumulate_cas() {
    let key = |number| ca_private_key_key("default", &format!("old-{number}"));
    let secret = |key: Key| testing::secret(key.mesh(), key.name(), b"pem", Owner::Global, 1);
    let snapshot = testing::snapshot((0..16).map(key).map(secret));
    let mesh = testing::mesh("default").mtls("ca-1").document();

    let principal = Principal::User(crate::Capabilities::ALL);
    let as_role = Admission { principal, ..admission(&snapshot, &Role::Global) };
    assert!(as_role.put(mesh.clone(), None).unwrap_err().to_string().contains("16 CAs"));
    put(&snapshot, &Role::Global, mesh).unwrap();
}

#[test]
fn role_cannot_accumulate_ledgers_by_recreating_its_mesh() {
    let snapshot = testing::snapshot((0..256).map(|number| {
        let mut ledger = testing::secret("default", "any", b"{}", Owner::Global, 1);
        ledger.key = Key::new(Kind::GlobalSecret, "", &format!("zone-ca-ledger-{number}"));
        ledger.labels.insert(labels::CA_MESH.to_owned(), "default".to_owned());
        ledger
    }));
    let create = |principal, mesh: &str| {
        let document = testing::mesh(mesh).mtls("ca-1").document();
        Admission { principal, ..admission(&snapshot, &Role::Global) }.put(document, None)
    };

    let role = Principal::User(higuma_policy::Capabilities::ALL);
    assert!(create(role, "default").unwrap_err().to_string().contains("has had 256 CAs"));
    create(role, "other").unwrap();
    create(Principal::Administrator, "default").unwrap();
}
