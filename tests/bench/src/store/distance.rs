//! The cases with distant nodes or slow disks.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::Args;
use super::client::Client as _;
use super::cluster::{Cluster, Environment, SPARE, followers};
use super::etcd::Etcd;
use super::higuma::Higuma;
use super::load::Op;
use crate::report::{Report, cell, percentile, progress};

/// Number of consecutive requests whose median is reported.
const SAMPLES: usize = 15;

/// The node that a client calls.
#[derive(Clone, Copy)]
enum Role {
    Leader,
    Follower,
}

impl Role {
    fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
        }
    }

    fn target_round_trips(self) -> f64 {
        match self {
            Self::Leader => 1.2,
            Self::Follower => 2.3,
        }
    }
}

/// Takes a cluster through its life cycle at each round trip. Any failed step fails the benchmark.
pub(super) async fn regions(args: &Args, report: &mut Report) -> Result<()> {
    let mut rows = Vec::new();
    for &round_trip_ms in args.round_trips.as_deref().unwrap_or(&[40, 80, 150, 300]) {
        progress(format!("regions: {round_trip_ms} ms"));
        let cells = life_cycle(Environment::with_round_trip_ms(round_trip_ms)).await;
        let cells =
            cells.with_context(|| format!("failed at a round trip of {round_trip_ms} ms"))?;
        rows.push(format!("{round_trip_ms}|{cells}"));
    }

    report.table("round trip ms|bootstrap s|write ms|read ms|failover s|replace a node s", rows);
    Ok(())
}

/// Returns the duration of each step, as table cells.
async fn life_cycle(environment: Environment) -> Result<String> {
    let started = Instant::now();
    let mut higuma = Higuma::start(environment).await?;
    let bootstrap = started.elapsed().as_secs_f64();

    let write = median_latency_ms(&higuma, Role::Leader, Op::Write).await?;
    let read = median_latency_ms(&higuma, Role::Leader, Op::Read).await?;

    let leader = higuma.leader().await?;
    let failover = higuma.fail_over(&leader).await?.as_secs_f64();

    let started = Instant::now();
    higuma.replace(&leader).await?;
    let replace = started.elapsed().as_secs_f64();

    higuma.call(SPARE, Op::Read, 0).await?;
    higuma.call(SPARE, Op::Write, 0).await?;
    higuma.finish()?;
    Ok(format!("{bootstrap:.1}|{write:.0}|{read:.0}|{failover:.1}|{replace:.1}"))
}

/// Compares the latency of a single client, in round trips between the nodes.
pub(super) async fn latency(args: &Args, report: &mut Report) -> Result<()> {
    let mut rows = Vec::new();
    for &round_trip_ms in args.round_trips.as_deref().unwrap_or(&[80, 150]) {
        ensure!(round_trip_ms > 0, "the latency case needs --round-trips above 0");
        progress(format!("latency: {round_trip_ms} ms"));
        let environment = Environment::with_round_trip_ms(round_trip_ms);
        let higuma = Higuma::start(environment).await?;
        let etcd = Etcd::start(&args.etcd, environment).await?;

        for op in [Op::Write, Op::Read] {
            for role in [Role::Leader, Role::Follower] {
                let result = median_latency_ms(&higuma, role, op).await? / round_trip_ms as f64;
                let baseline = median_latency_ms(&etcd, role, op).await? / round_trip_ms as f64;

                let request = format!("{} at the {}", op.name(), role.name());
                let result = cell(&("", result, Some(role.target_round_trips())));
                rows.push(format!("{round_trip_ms}|{request}|{result}|{baseline:.2}"));
            }
        }
        higuma.finish()?;
        etcd.finish()?;
    }

    report.table("round trip ms|request|Higuma, round trips|etcd, round trips", rows);
    Ok(())
}

async fn median_latency_ms(cluster: &impl Cluster, role: Role, op: Op) -> Result<f64> {
    let leader = cluster.leader().await?;
    let node = match role {
        Role::Leader => &leader,
        Role::Follower => followers(&leader)[0],
    };
    let mut client = cluster.client(node).await?;

    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        let started = Instant::now();
        client.call(op, 0).await?;
        latencies.push(started.elapsed());
    }
    Ok(percentile(&latencies, 50))
}

/// Compares the time from a leader kill to the next acknowledged write.
pub(super) async fn failover(args: &Args, report: &mut Report) -> Result<()> {
    let round_trips = args.round_trips.as_deref().unwrap_or(&[0, 150]);
    let mut environments: Vec<_> =
        round_trips.iter().copied().map(Environment::with_round_trip_ms).collect();
    if args.sync_delay > 0 {
        let sync_delay = Some(Duration::from_millis(args.sync_delay));
        environments.push(Environment { sync_delay, ..Environment::default() });
    }

    let mut rows = Vec::new();
    for environment in environments {
        let round_trip_ms = environment.round_trip.as_millis();
        let sync_ms = environment.sync_delay.unwrap_or_default().as_millis();
        let mut higuma = Higuma::start(environment).await?;
        let mut etcd = Etcd::start(&args.etcd, environment).await?;

        // Alternating gives each cluster time to settle before its next kill.
        let mut outages = Vec::new();
        let mut etcd_outages = Vec::new();
        for kill in 1..=args.kills.get() {
            progress(format!("failover: {round_trip_ms} ms, syncs of {sync_ms} ms: kill {kill}"));
            outages.push(restart_leader(&mut higuma).await.context("Higuma failed")?);
            etcd_outages.push(restart_leader(&mut etcd).await.context("etcd failed")?);
        }
        higuma.finish()?;
        etcd.finish()?;

        let etcd_median = percentile(&etcd_outages, 50).round();
        let etcd_max = percentile(&etcd_outages, 100);
        let median = cell(&("", percentile(&outages, 50).round(), Some(etcd_median)));
        let max = percentile(&outages, 100);
        rows.push(format!(
            "{round_trip_ms}|{sync_ms}|{}|{median}|{max:.0}|{etcd_median}|{etcd_max:.0}",
            args.kills
        ));
    }

    let header = "round trip ms|sync delay ms|kills|failover p50 ms|max ms|etcd p50 ms|etcd max ms";
    report.table(header, rows);
    Ok(())
}

/// Kills the leader, brings it back after the failover, and returns the length of the outage.
async fn restart_leader(cluster: &mut impl Cluster) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let outage = cluster.fail_over(&leader).await?;

    cluster.spawn(&leader).await?;
    cluster.wait_until_writable().await?;
    Ok(outage)
}
