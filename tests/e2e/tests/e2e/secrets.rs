//! Private keys on disk: encryption at rest, and what a zone may receive.

use std::collections::BTreeSet;

use higuma_e2e::*;

use crate::support::*;

/// Starts a global node and a zone that store their secrets unencrypted.
async fn start() -> Result<Lab> {
    let settings = Settings::new().without("--secrets-key-file");
    let lab =
        Lab::loopback(Topology::new().globals(1).zone("east", 1).configure("*", settings)).await?;
    wait_eq("the zone's key count", 1, async || Ok(ca_keys(&lab, "east")?.len())).await?;
    Ok(lab)
}

/// Returns the CA keys in a node's data directory. Token signing keys have another PEM label.
fn ca_keys(lab: &Lab, node: &str) -> Result<BTreeSet<String>> {
    let data = read(lab, lab.data_dir(node)?)?;
    let keys = data.split("BEGIN PRIVATE KEY-----").skip(1);
    Ok(keys.filter_map(|key| Some(key.split_once('-')?.0.to_owned())).collect())
}

#[tokio::test]
async fn private_keys_are_encrypted_at_rest() -> Result<()> {
    let lab = start().await?;
    let check_files = async |has_keys| {
        lab.cli("generate user-token --name ann --valid-for 24h").ok().await?;
        lab.cli("backup backup --force").ok().await?;
        lab.stop("*").await?;
        for path in ["data/global-1", "data/remote-east", "backup"] {
            assert_eq!(read(&lab, path)?.contains("PRIVATE KEY-----"), has_keys, "{path}");
        }
        anyhow::Ok(())
    };
    lab.cli("cluster status").prints("Secrets: unencrypted").await?;
    check_files(true).await?;

    for node in ["global", "east"] {
        lab.cli(&format!("generate secrets-key --out {node}.keys")).ok().await?;
        lab.configure(node, Settings::new().flag("--secrets-key-file", format!("{node}.keys")))?;
        lab.start(node).await?;
        let rotate = || lab.cli_at(node, "cluster rotate-secrets-key").ok();
        let output = eventually("the key is rotated", rotate).await?.to_string();
        assert_contains(&output, "previously unencrypted");
        assert_contains(&output, "no node stores unencrypted secrets");
    }
    lab.cli("token rotate-key").ok().await?;
    check_files(false).await?;

    let verify = |flags| lab.cli(&format!("restore backup --verify {flags}"));
    let no_hash = "Hash        unknown";
    verify("").prints("not verified. Restoring requires").await?.assert_stdout(no_hash);
    let output = verify("--secrets-key-file global.keys").prints(": verified").await?;
    assert_omits(&output.stdout, no_hash);
    verify("--secrets-key-file east.keys").fails(1, "Copy the line that starts with").await?;

    // A node refuses to start with a missing or wrong key.
    lab.configure("global", Settings::new().without("--secrets-key-file"))?;
    lab.configure("east", Settings::new().flag("--secrets-key-file", "global.keys"))?;
    for node in ["global", "east"] {
        assert_contains(&failed_start(&lab, node, 1).await?, "encrypted with secrets key");
    }
    lab.finish()
}

#[tokio::test]
async fn zone_receives_only_its_own_ca_key() -> Result<()> {
    let lab = start().await?;
    let all = ca_keys(&lab, "global")?;
    assert_eq!(all.len(), 6, "expected the mesh's CA, the zone's CA and four spares");
    assert!(ca_keys(&lab, "east")?.is_subset(&all));
    lab.cli("zone rotate-cas east").ok().await?;
    wait_eq("the zone's key count", 2, async || Ok(ca_keys(&lab, "east")?.len())).await?;
    assert_eq!(ca_keys(&lab, "global")?.len(), 7);
    lab.finish()
}

#[tokio::test]
async fn restricting_zone_waits_for_ca_revocation() -> Result<()> {
    let lab = start().await?;
    let zone = "type: Zone\nname: east\nmeshes: [other]";
    let output = apply(&lab, zone, "-o json --wait=zones").ok().await?;
    let written = output.stdout.parse::<Value>()?["version"].as_u64().context("no version")?;
    let version = |line: &str| line.strip_prefix("version ")?.split(' ').next()?.parse().ok();
    assert!(output.stderr.lines().find_map(version) > Some(written), "{output}");
    lab.finish()
}
