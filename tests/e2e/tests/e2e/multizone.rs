//! Traffic between zones.

use higuma_e2e::*;

#[tokio::test]
async fn route_change_preserves_cross_zone_traffic() -> Result<()> {
    let lab = Lab::loopback(Topology::demo(1)).await?;
    let load = Load::start(&lab, &[("web", "backend"), ("web", "billing")])?;
    let streams = Streams::start(&lab, "west", &["east", "west"]).await?;

    lab.apply(&manifest::route("backend", "version", &[("v2", 100)])).await?;
    load.wait_for("web", "backend-v2", 20).await?;
    for _ in 0..20 {
        assert_eq!(lab.upstream("web", "backend")?.get("/").await?.instance()?, "backend-v2");
    }

    streams.finish().await?;
    load.finish().await?;
    lab.finish()
}

#[tokio::test]
async fn traffic_survives_global_partition() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(Topology::demo(1)).await?;
    let load = Load::start(&lab, &[("web", "billing")])?;

    lab.partition("global", "*")?;
    // Exit codes 5 and 6 mean that the write was committed but did not reach every zone.
    let apply = lab.cli("apply -f - --wait=zones --timeout 3s");
    let output = apply.stdin(&manifest::permission("billing")).run().await?;
    assert!(matches!(output.code, Some(5 | 6)), "{output}");
    load.wait_for("web", "billing", 100).await?;
    lab.upstream("web", "backend")?.get("/").await?.ok()?;

    lab.heal()?;
    lab.cli("wait --timeout 100s").ok().await?;
    load.finish().await?;
    lab.finish()
}
