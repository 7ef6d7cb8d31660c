//! Commands that write several resources at once: `apply`, `rollback` and `import`.

use std::process::Stdio;

use base64::prelude::*;
use higuma_e2e::*;
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::support::*;

fn count_lines(output: &Output, prefix: &str) -> usize {
    output.stdout.lines().filter(|line| line.starts_with(prefix)).count()
}

#[tokio::test]
async fn apply_is_atomic() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    // The policy precedes its mesh.
    let both = format!("{}---\n{}", allow("first", "web"), mesh("default"));
    apply(&lab, &both, "--dry-run").prints("created Mesh default (dry run)").await?;
    assert_omits(&lab.cli("get meshes").ok().await?.stdout, "default");
    let output = apply(&lab, &both, "").prints("created Mesh default (version ").await?;
    let versions: Vec<_> =
        output.stdout.lines().filter_map(|l| l.split_once("(version ")).collect();
    assert!(versions.len() == 2 && versions[0].1 == versions[1].1, "{output}");
    apply(&lab, &mesh("default"), "").prints("unchanged Mesh default").await?;

    let update = || apply(&lab, &allow("first", "api"), "");
    let diff = r#"~ sources[0].match["kuma.io/service"]: "web" → "api""#;
    update().prints("updated ").await?.assert_stdout(diff);
    assert_eq!(update().json().await?["operations"][0]["result"], "unchanged");

    let orphan = allow("orphan", "web").replace("default", "missing");
    let mixed = format!("{}---\n{orphan}", allow("second", "web"));
    apply(&lab, &mixed, "").fails(1, ":9:1: ").await?.assert_stderr("Nothing was applied");
    assert_omits(&lab.cli("get traffic-permissions").prints("first").await?.stdout, "second");
    apply(&lab, &mixed, "--each").exits(1).await?.assert_stdout("created TrafficPermission second");
    lab.finish()
}

#[tokio::test]
async fn large_mesh_rolls_back_in_batches() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1).manifests(&[&mesh("default")])).await?;
    let version =
        async || lab.cli("inspect cluster").json().await?["version"].as_u64().context("no version");
    apply(&lab, &mesh("shop"), "").ok().await?;
    let policies: Vec<_> = (0..202).map(|n| allow(&format!("p{n}"), "web")).collect();
    let policies = policies.join("---\n").replace("default", "shop");
    apply(&lab, &policies, "").fails(1, "--batch").await?;
    assert_eq!(count_lines(&apply(&lab, &policies, "--batch").ok().await?, "created "), 202);

    let (before, summary) = (version().await?, "Mesh shop and its 202 policies");
    lab.cli("delete mesh shop --yes").prints(&format!("deleted {summary} (version ")).await?;
    let rollback = |to, flags| lab.cli(&format!("rollback --mesh shop --to {to} {flags}"));
    for flag in ["--dry-run", "--yes"] {
        rollback(before, flag).fails(1, "203 changes require 2 transactions").await?;
    }
    let plan = rollback(before, "--batch --dry-run").prints("nothing was changed\n").await?;
    assert!(plan.stdout.starts_with("created Mesh shop"), "{plan}");
    rollback(before, "--batch --yes").ok().await?;
    assert_eq!(rollback(before, "").json().await?["changes"], json!([]));

    // The first batch created the mesh, so undoing the second deletes only policies.
    let plan = rollback(version().await? - 1, "--dry-run").ok().await?;
    assert_eq!(count_lines(&plan, "deleted Traffic"), 75);
    let warning = "to be deleted: ";
    assert_omits(&plan.stderr, warning);
    let plan = lab.cli("rollback mesh shop --to 1 --dry-run").run().await?;
    plan.assert_stderr(&format!("{warning}{summary}"));

    for (args, error) in [
        ("rollback --mesh x --to 1", "Mesh x not found at the current version or version 1"),
        ("rollback traffic-route x --to 1", "TrafficRoute x in mesh default not found"),
        ("diff 1 2 -m x", "Mesh x not found at version 1 or 2"),
        ("get mesh shop --at 99999", "error: version 99999 does not exist yet"),
    ] {
        lab.cli(args).fails(1, error).await?;
    }
    let mut watch = lab
        .cli("watch --from 99999")
        .into_command()?
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(watch.stderr.take().context("no stderr")?).lines();
    let line = tokio::time::timeout(HANG_TIMEOUT, lines.next_line()).await??;
    assert_contains(&line.unwrap_or_default(), "waiting for changes after version 99999");
    lab.finish()
}

#[tokio::test]
async fn every_apply_mode_prints_warnings_once() -> Result<()> {
    let topology = Topology::new().globals(1).manifests(&["type: Zone\nname: offline"]);
    let lab = Lab::loopback(topology).await?;
    for (name, padding) in [("yes", 0), ("each", 0), ("batch", 128)] {
        let one_ca = MTLS_MESH.replace("default", &format!("mesh-{name}"));
        let two_cas = format!("{one_ca}  - {{name: ca-2, type: builtin}}\n");
        apply(&lab, &one_ca, "--yes").ok().await?;
        apply(&lab, &two_cas, "--yes").ok().await?;
        let padding: String = (0..padding).map(|n| mesh(&format!("m{n}")) + "---\n").collect();
        for (change, warning) in [
            (two_cas.replacen("ca-1", "ca-2", 1), "zone offline is not fully synced"),
            (mesh(&format!("mesh-{name}")), "this change disables mTLS"),
        ] {
            let flags = format!("--disable-mtls --{name}");
            let output = apply(&lab, &format!("{padding}{change}"), &flags).ok().await?;
            assert_eq!(output.stderr.matches(warning).count(), 1, "{output}");
        }
    }
    lab.finish()
}

/// Returns a mesh with a built-in CA, in the format of `kumactl export` or of Kuma's REST API.
fn kuma_mesh(mesh: &str, pem: [&str; 2], exported: bool, policies: usize) -> Vec<Value> {
    let names = ["cert", "key"].map(|part| format!("{mesh}.ca-builtin-{part}-ca-1"));
    let mut backend = json!({"name": "ca-1", "type": "builtin"});
    if exported {
        backend["type"] = "provided".into();
        backend["conf"] = json!({"cert": {"secret": names[0]}, "key": {"secret": names[1]}});
    }
    let mtls = json!({"enabledBackend": "ca-1", "backends": [backend], "skipValidation": exported});
    let secrets = names.iter().zip(pem).map(|(name, pem)| {
        json!({"type": "Secret", "mesh": mesh, "name": name, "data": BASE64_STANDARD.encode(pem)})
    });
    let policies = (0..policies).map(|n| {
        json!({"type": "MeshTrafficPermission", "mesh": mesh, "name": format!("p{n}"),
            "labels": {"kuma.io/zone": "default"},
            "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}})
    });
    secrets.chain(policies).chain([json!({"type": "Mesh", "name": mesh, "mtls": mtls})]).collect()
}

#[tokio::test]
async fn import_is_atomic_per_mesh() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    // A dry run must change nothing and predict the result.
    let import = async |items: &[Value], code| {
        lab.write("kuma.json", &json!({ "items": items }).to_string())?;
        let before = lab.cli("get meshes").json().await?;
        let plan = lab.cli("import kuma.json --dry-run").exits(code).await?;
        assert_eq!(lab.cli("get meshes").json().await?, before);
        assert_eq!(lab.cli("import kuma.json --yes").exits(code).await?.stdout, plan.stdout);
        anyhow::Ok(())
    };
    let pem = [&*read(&lab, "pki/ca.pem")?, &*read(&lab, "pki/ca-key.pem")?];
    // Mesh `large` exceeds the limit of an ordinary transaction.
    let valid = [kuma_mesh("large", pem, true, 130), kuma_mesh("live", pem, false, 1)].concat();
    let broken = kuma_mesh("broken", [pem[0], "not a key"], true, 1);

    import(&[broken, valid.clone()].concat(), 1).await?;
    assert_omits(&lab.cli("get meshes").ok().await?.stdout, "broken");
    for mesh in ["large", "live"] {
        let secret = format!("kuma-{mesh}.ca-builtin-key-ca-1");
        lab.cli(&format!("get mesh {mesh} -o json")).prints(&secret).await?;
    }
    lab.cli("get meshtrafficpermissions p129 -m large").ok().await?;
    import(&valid, 0).await.context("import must be idempotent")?;
    import(&[json!({"type": "Mesh", "name": "live"})], 1).await.context("mTLS must be kept")?;
    import(&[], 1).await?;
    lab.finish()
}
