//! Failures and membership changes of a replicated zone control plane under load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use higuma_e2e::*;

const REPLICAS: [&str; 3] = ["remote-west", "remote-west-2", "remote-west-3"];
const WORKLOADS: [&str; 2] = ["backend-v2", "billing"];
/// The delay that a leader crash may add to a proxy's startup. An election takes about a second.
const MAX_FAILOVER_DELAY: Duration = Duration::from_secs(4);

mod long {
    use super::*;

    #[tokio::test]
    async fn traffic_survives_replica_failures() -> Result<()> {
        let [first, second, third] = REPLICAS;
        let lab = Lab::loopback(single_global_demo(3)).await?;
        let load = Load::start(&lab, &DEMO_ROUTES)?;
        let streams = Streams::start(&lab, "west", &["east", "west"]).await?;

        // The limit scales with the normal startup time, so that it holds on a slow machine.
        let limit = 2 * join_and_leave(&lab, &load).await? + MAX_FAILOVER_DELAY;
        let leader = lab.leader("west").await?;
        lab.kill(&leader).await?;
        let startup = join_and_leave(&lab, &load).await?;
        assert!(startup < limit, "a new proxy took {startup:?}; the limit is {limit:?}");
        lab.start(&leader).await?;
        wait_until_healthy(&lab).await?;

        let leader = lab.leader("west").await?;
        lab.pause(&leader)?;
        join_and_leave(&lab, &load).await?;
        let followers: Vec<_> = REPLICAS.into_iter().filter(|name| *name != leader).collect();
        wait_until_served_by(&lab, &followers).await?;
        lab.resume(&leader)?;
        wait_until_healthy(&lab).await?;

        // A replica that lost its disk rejoins with a new node ID.
        lab.kill(third).await?;
        std::fs::remove_dir_all(lab.data_dir(third)?)?;
        lab.rejoin_as(third, 4)?;
        join_replica(&lab, third, "cluster replace 3 --with 4").await?;
        wait_until_healthy(&lab).await?;

        // Without a quorum, the last replica still serves xDS and DNS.
        lab.kill(&format!("{second},{third}")).await?;
        wait_until_served_by(&lab, &[first]).await?;
        let answer = dns_query(&lab.local(first, port::DNS)?, "billing.mesh", "A").await?;
        assert!(answer.code == 0 && !answer.addresses.is_empty(), "{answer:?}");
        lab.start(second).await?;
        lab.leader("west").await?;

        streams.finish().await?;
        load.finish().await?;
        lab.finish()
    }

    #[tokio::test]
    async fn zone_grows_and_shrinks_to_new_replica() -> Result<()> {
        let [first, second, third] = REPLICAS;
        let topology = single_global_demo(1).spare_replicas("west", 2);
        let lab = Lab::temporary(topology, Loopback::unique()?).await?;
        let address = lab.address(first)?;
        // The proxies have to discover the other replicas.
        let only_first = Settings::new().flag("--cp", format!("{address}:{}", port::ADS));
        lab.configure("backend-v2-dp,billing-dp,ingress-west", only_first)?;
        lab.up().await?;
        let load = Load::start(&lab, &DEMO_ROUTES)?;
        let streams = Streams::start(&lab, "west", &["east", "west"]).await?;

        let members = format!("1={address}:{}", port::RAFT);
        lab.configure(first, Settings::new().flag("--node-id", 1).flag("--members", members))?;
        lab.restart(first).await?;
        wait_until_healthy(&lab).await?;
        join_replica(&lab, second, "cluster add 2").await?;
        join_replica(&lab, third, "cluster add 3").await?;
        eventually("the proxies know all replicas", || async {
            for workload in WORKLOADS {
                ensure!(known_replicas(&lab, workload).await?.len() == REPLICAS.len());
            }
            Ok(())
        })
        .await?;

        for (id, replica) in [(1, first), (2, second)] {
            lab.cli_at("west", &format!("cluster remove {id}")).ok().await?;
            assert_eq!(lab.wait_exit(replica).await?, Some(1));
            crate::support::assert_contains(
                &lab.log(replica)?,
                &format!("node {id} was removed from cluster"),
            );
            std::fs::remove_dir_all(lab.data_dir(replica)?)?;
        }
        wait_until_served_by(&lab, &[third]).await?;

        streams.finish().await?;
        load.finish().await?;
        lab.finish()
    }
}

/// Runs a new workload until it serves the other zone. Returns the time it took to become ready.
async fn join_and_leave(lab: &Lab, load: &Load) -> Result<Duration> {
    let start = Instant::now();
    lab.start("billing-2").await?;
    let startup = start.elapsed();
    load.wait_for("web", "billing-2", 1).await?;
    lab.stop("billing-2-dp").await?;
    Ok(startup)
}

async fn join_replica(lab: &Lab, replica: &str, command: &str) -> Result<()> {
    lab.start(replica).await?;
    lab.wait_for_log(replica, "waiting to be added").await?;
    let address = format!("{}:{}", lab.address(replica)?, port::RAFT);
    // On a busy machine the new replica can miss an RPC deadline.
    let output = eventually(&format!("`{command}` completes"), || async {
        let output = lab.cli_at("west", command).args(["--address", &address]).run().await?;
        ensure!(output.code == Some(0) || !output.stderr.contains("try again"), "{output}");
        Ok(output)
    })
    .await?;
    ensure!(output.code == Some(0), "{output}");
    Ok(())
}

async fn wait_until_healthy(lab: &Lab) -> Result<Output> {
    lab.cli_at("west", "cluster status --wait 100s").ok().await
}

/// Returns the IP address of each replica that a proxy knows, and whether it is connected to it.
async fn known_replicas(lab: &Lab, workload: &str) -> Result<BTreeMap<String, bool>> {
    let replicas = lab.metrics(workload).await?.into_iter().filter_map(|(name, value)| {
        let address = name.strip_prefix("higuma_dp_control_plane_connected{address=\"")?;
        Some((address.split_once(':')?.0.to_owned(), value > 0.0))
    });
    Ok(replicas.collect())
}

async fn wait_until_served_by(lab: &Lab, replicas: &[&str]) -> Result<()> {
    let addresses = replicas.iter().map(|replica| Ok(lab.address(replica)?.to_string()));
    let expected = addresses.collect::<Result<Vec<_>>>()?;
    eventually(&format!("{replicas:?} serve all proxies"), || async {
        for workload in WORKLOADS {
            let gauge = "control_plane.connected_state";
            ensure!(lab.envoy_stats(workload, gauge).await?.get(gauge) == Some(&1));
            let mut connected = known_replicas(lab, workload).await?;
            connected.retain(|_, is_connected| *is_connected);
            let is_expected = connected.keys().all(|address| expected.contains(address));
            ensure!(is_expected && !connected.is_empty(), "{workload} uses {connected:?}");
        }
        Ok(())
    })
    .await
}
