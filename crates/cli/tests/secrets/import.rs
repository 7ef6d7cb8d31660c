//! `higuma import` of meshes with their CAs, into a real global.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_serve::pki::Authority;
use serde_json::{Value, json};

use super::{Duration, GLOBAL, Processes, loopback};

/// A mesh with a builtin CA as `kumactl export` writes it, or as Kuma's REST API returns it.
fn kuma_mesh(mesh: &str, pem: [&str; 2], exported: bool, permissions: usize) -> Vec<Value> {
    let names = ["cert", "key"].map(|part| format!("{mesh}.ca-builtin-{part}-ca-1"));
    let mut backend = json!({"name": "ca-1", "type": "builtin"});
    if exported {
        backend["type"] = "provided".into();
        backend["conf"] = json!({"cert": {"secret": names[0]}, "key": {"secret": names[1]}});
    }
    let mtls = json!({"enabledBackend": "ca-1", "backends": [backend], "skipValidation": exported});
    let secrets = names.iter().zip(pem).map(|(name, pem)| {
        json!({"type": "Secret", "mesh": mesh, "name": name, "data": STANDARD.encode(pem)})
    });
    let permissions = (0..permissions).map(|n| {
        json!({"type": "MeshTrafficPermission", "mesh": mesh, "name": format!("p{n}"),
            "labels": {"kuma.io/zone": "default"},
            "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}})
    });
    secrets
        .chain(permissions)
        .chain([json!({"type": "Mesh", "name": mesh, "mtls": mtls})])
        .collect()
}

impl Processes {
    /// Imports after a dry run that must give the same results, and returns the exit code.
    fn import(&self, items: &[Value]) -> Option<i32> {
        std::fs::write(self.path("kuma.json"), json!({ "items": items }).to_string())
            .expect("a file");
        let run = |flag| {
            let output =
                self.higuma(&["import", "kuma.json", flag]).output().expect("the binary runs");
            (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let meshes = || self.said(&["get", "meshes", "-o", "json"]);
        let (before, dry) = (meshes(), run("--dry-run"));
        assert_eq!(meshes(), before);
        assert_eq!(run("--yes"), dry);
        dry.0
    }
}

#[tokio::test]
async fn each_mesh_is_imported_with_its_ca_or_not_at_all() {
    let folder = tempfile::tempdir().expect("tempdir");
    let mut all = Processes { folder, ip: loopback(), running: Vec::new() };
    let node = format!("--nodes=1={}", all.ip);
    all.said(&["generate", "cluster-tls", "--cluster-name=prod", "--out=pki", &node])
        .expect("certificates");
    all.start(GLOBAL, None);
    all.until(&["get", "meshes"]).await;
    let ca = Authority::generate("kuma", Duration::from_hours(24)).expect("a CA");
    let pem = [ca.certificate_pem(), &ca.key_pem()];
    // The first exceeds an ordinary transaction.
    let valid = [kuma_mesh("large", pem, true, 130), kuma_mesh("live", pem, false, 1)].concat();
    let broken = kuma_mesh("broken", [pem[0], "not a key"], true, 1);

    assert_eq!(all.import(&[broken, valid.clone()].concat()), Some(1));
    assert!(!all.until(&["get", "meshes"]).await.contains("broken"));
    for mesh in ["large", "live"] {
        let stored = all.said(&["get", "mesh", mesh, "-o", "json"]).expect("the mesh");
        assert!(stored.contains(&format!("kuma-{mesh}.ca-builtin-key-ca-1")), "{stored}");
    }
    all.said(&["get", "meshtrafficpermissions", "p129", "-m", "large"]).expect("the last policy");
    assert_eq!(all.import(&valid), Some(0), "importing again is harmless");
    assert_eq!(
        all.import(&[json!({"type": "Mesh", "name": "live"})]),
        Some(1),
        "it would lose mTLS"
    );
    assert_eq!(all.import(&[]), Some(1), "nothing was found");
}
