//! The guide to surviving the loss of a zone.

use std::time::Duration;

use higuma_e2e::*;

use crate::support::ExecExt as _;

const GUIDE: &str = include_str!("../../../../docs/operations/zone-failover.md");

fn blocks(language: &str) -> impl Iterator<Item = &'static str> {
    GUIDE.split("```").filter_map(move |block| block.strip_prefix(language))
}

/// Returns a client in east, and its service in west and north.
fn topology() -> Topology {
    let mut topology = Topology::new().globals(1).zone("east", 1);
    topology = topology.workload("east", Workload::new("web").upstream("billing"));
    for zone in ["west", "north"] {
        let billing = Workload::new(&format!("billing-{zone}")).service("billing");
        topology = topology.zone(zone, 1).ingress(zone).workload(zone, billing);
    }
    topology
}

#[tokio::test]
async fn traffic_follows_failover_rules_and_returns() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    lab.apply(blocks("yaml\n").next().context("the guide has no policy")?).await?;
    let mut commands =
        blocks("sh\n").flat_map(str::lines).filter_map(|it| it.strip_prefix("higuma "));
    let mut next = || commands.next().map(|args| lab.cli(args)).context("the guide has changed");
    let load = Load::start(&lab, &[("web", "billing")])?;
    let serves_all = async |instance: &str, other: &str| {
        eventually(&format!("only {instance} serves requests"), || async {
            let before = load.responses("web", other);
            load.wait_for("web", instance, 50).await?;
            ensure!(load.responses("web", other) == before);
            Ok(())
        })
        .await
    };
    serves_all("billing-west", "billing-north").await?;

    next()?.ok().await?;
    serves_all("billing-north", "billing-west").await?;
    next()?.ok().await?;
    serves_all("billing-west", "billing-north").await?;
    load.check()?;

    // Nothing tells the clients, so they must notice by themselves.
    lab.pause("global")?;
    let west = ["remote-west", "ingress-west", "billing-west"];
    for node in west {
        lab.kill(node).await?;
    }
    tokio::time::timeout(Duration::from_secs(10), load.wait_for("web", "billing-north", 10))
        .await??;
    lab.resume("global")?;
    next()?.prints("west").await?;
    for node in west {
        lab.start(node).await?;
    }
    serves_all("billing-west", "billing-north").await?;
    let failures = load.stop().await.failures;
    ensure!(failures.len() <= 2, "more requests failed than were in flight: {failures:?}");
    lab.finish()
}

/// Returns the sum of the client's Envoy counters that end with `name`.
async fn counter(lab: &Lab, name: &str) -> Result<u64> {
    let stats = lab.envoy_stats("web", &format!("billing.*{name}$")).await?;
    Ok(stats.values().sum())
}

#[tokio::test]
async fn requests_avoid_zone_that_drops_packets() -> Result<()> {
    require!(Namespaces);
    let lab = Lab::namespaces(topology()).await?;
    for policy in blocks("yaml\n") {
        lab.cli("apply --yes --wait -f -").stdin(policy).ok().await?;
    }
    let load = Load::start(&lab, &[("web", "billing")])?;
    load.wait_for("web", "billing-west", 10).await?;

    // The global control plane still reaches both zones.
    lab.partition("east", "west")?;
    eventually("the health check has failed repeatedly", || async {
        ensure!(counter(&lab, "health_check.failure").await? >= 2);
        Ok(())
    })
    .await?;
    load.stop().await;

    // Outlier detection alone would try the ingress again within this time.
    let attempts_before = counter(&lab, "upstream_rq_retry").await?;
    let load = Load::start(&lab, &[("web", "billing")])?;
    consistently(Duration::from_secs(20), "no request is retried", || async {
        ensure!(counter(&lab, "upstream_rq_retry").await? == attempts_before);
        load.check()
    })
    .await?;
    ensure!(load.responses("web", "billing-north") > 0);

    lab.heal()?;
    load.wait_for("web", "billing-west", 10).await?;
    load.finish().await?;
    lab.finish()
}
