//! Control planes whose wall clocks are wrong.

use higuma_e2e::*;

use crate::support::*;

const HOUR: i64 = 3_600;

/// Starts a lab in which the clocks of `nodes` can be shifted.
async fn start(topology: Topology, nodes: &[&str]) -> Result<Lab> {
    let lab = Lab::temporary(topology, Loopback::unique()?).await?;
    for node in nodes {
        lab.enable_fake_clock(node)?;
    }
    lab.up().await?;
    Ok(lab)
}

/// Returns the manifest of mesh `default`, whose proxies trust `backends`.
fn mesh_with_cas(signer: &str, backends: &[&str]) -> String {
    let backends: Value =
        backends.iter().map(|name| json!({"name": name, "type": "builtin"})).collect();
    let mtls = json!({"enabledBackend": signer, "backends": backends});
    json!({"type": "Mesh", "name": "default", "mtls": mtls}).to_string()
}

/// Restarts the client's proxy, so that the call needs a new TLS handshake.
async fn call_with_new_connection(lab: &Lab) -> Result<()> {
    lab.kill("web-dp").await?;
    lab.start("web-dp").await?;
    wait_for_routes(lab, &[("web", "api")]).await
}

#[tokio::test]
async fn fast_global_clock_does_not_break_mtls() -> Result<()> {
    require!(Binary("faketime"));
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api"))
        .manifests(&[MTLS_MESH, ALLOW_ALL]);
    let lab = start(topology, &["global-1"]).await?;
    wait_for_routes(&lab, &[("web", "api")]).await?;
    lab.cli("wait").ok().await?;
    lab.set_clock_offset("global-1", 14 * HOUR)?;

    // Deleting a zone publishes revocation lists.
    lab.kill("west").await?;
    wait_zone(&lab, "west", "Offline").await?;
    lab.cli("delete zone west --yes --wait").ok().await?;
    call_with_new_connection(&lab).await?;

    for signer in ["ca-1", "ca-2"] {
        apply(&lab, &mesh_with_cas(signer, &["ca-1", "ca-2"]), "--yes --wait").ok().await?;
    }
    call_with_new_connection(&lab).await?;
    lab.finish()
}

#[tokio::test]
async fn check_reports_clock_skew() -> Result<()> {
    require!(Binary("faketime"));
    let topology = Topology::new().globals(3).zone("east", 1);
    let lab = start(topology, &["global-2", "remote-east"]).await?;
    wait_zone(&lab, "east", "Online").await?;
    let check = || lab.cli_at("global-1", "check");
    eventually("the check passes", || check().prints("✓ clocks")).await?;

    lab.set_clock_offset("global-2", -300)?;
    check().prints("! the clock of node 2 is 5 min behind that of node 1").await?;

    lab.set_clock_offset("remote-east", 2 * HOUR)?;
    let output = check().fails(1, "failed checks: clocks").await?;
    output.assert_stdout("replica 1 of zone east is 120 min ahead of that of node 1");
    lab.finish()
}

#[tokio::test]
async fn zone_revocation_allows_for_clock_skew() -> Result<()> {
    require!(Binary("faketime"));
    let lab = start(Topology::new().globals(1).zone("east", 1), &["global-1"]).await?;
    let zone = format!("east={}", lab.address("east")?);
    let renew = || {
        lab.cli("generate cluster-tls --cluster-name lab --out pki --renew --zones").args([&zone])
    };
    wait_zone(&lab, "east", "Online").await?;

    for seconds in [-300, 300] {
        lab.set_clock_offset("global-1", seconds)?;
        lab.cli("zone revoke east").fails(1, "nothing was revoked").await?;
    }

    // By the node's clock, this certificate is issued after the revocation.
    lab.kill("east").await?;
    lab.set_clock_offset("global-1", -30)?;
    renew().ok().await?;
    lab.cli("zone revoke east").ok().await?;
    lab.spawn("east").await?;
    lab.wait_for_log("east", "is revoked").await?;

    // By the node's clock, this one is issued before the revocation, unless the command waits.
    lab.set_clock_offset("global-1", 5)?;
    lab.cli("zone revoke east").ok().await?;
    renew().ok().await?;
    wait_zone(&lab, "east", "Online").await?;
    lab.finish()
}

#[tokio::test]
async fn host_with_wrong_clock_cannot_revoke_zone() -> Result<()> {
    require!(Binary("faketime"));
    let lab = start(Topology::new().globals(3).zone("east", 1), &["global-2"]).await?;
    wait_zone(&lab, "east", "Online").await?;

    for seconds in [-1_500, 2 * HOUR] {
        lab.set_clock_offset("global-2", seconds)?;
        let revoke = lab
            .cli_at("global-2", "zone revoke east")
            .env("LD_PRELOAD", faketime_library()?)
            .env("FAKETIME", format!("{seconds:+}"))
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        revoke.fails(1, "clock differs from that of node").await?;
    }

    lab.cli_at("global-1", "zone revoke east").ok().await?;
    lab.finish()
}
