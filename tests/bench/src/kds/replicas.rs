//! Leader failover in a zone with three replicas.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::global::{Global, Process, REPLICATED_ZONE, ready, spawn};
use crate::proxy;

pub(crate) const ADDRESSES: [Ipv4Addr; 3] =
    [Ipv4Addr::new(127, 92, 2, 1), Ipv4Addr::new(127, 92, 2, 2), Ipv4Addr::new(127, 92, 2, 3)];
const TIMEOUT: Duration = Duration::from_secs(60);

/// Measures the time from each leader kill until a new proxy receives its first configuration.
pub(crate) async fn failovers(global: &Global, times: u8) -> anyhow::Result<Vec<Duration>> {
    let mut processes = Vec::new();
    for replica in 0..ADDRESSES.len() {
        processes.push(start(global, replica)?);
    }
    let mut durations = Vec::new();
    for round in 0..=times {
        for (replica, process) in ADDRESSES.into_iter().zip(&mut processes) {
            ready(&global.rest, replica, process).await?;
        }
        let leader = leader(global).await?;
        let survivor = SocketAddr::from((ADDRESSES[(leader + 1) % ADDRESSES.len()], 5678));
        if round == 0 {
            // Warm-up: a replica that serves one proxy has synced everything that proxies need.
            proxy::first_response(survivor, &global.tls(0)?, round).await?;
            continue;
        }
        let killed = Instant::now();
        drop(processes.remove(leader));
        durations.push(proxy::first_response(survivor, &global.tls(0)?, round).await? - killed);
        processes.insert(leader, start(global, leader)?);
    }
    Ok(durations)
}

fn start(global: &Global, replica: usize) -> anyhow::Result<Process> {
    let (address, node) = (ADDRESSES[replica].to_string(), (replica + 1).to_string());
    let members = (1..).zip(ADDRESSES).map(|(id, address)| format!("{id}={address}:5684"));
    let (members, kds) = (members.collect::<Vec<_>>().join(","), global.kds().to_string());
    let zone = ["remote", "run", "--zone", REPLICATED_ZONE, "--bind", &address, "--global", &kds];
    let cluster = ["--node-id", &node, "--members", &members];
    let extra = ["--state-quota=4GiB", "--dataplane-auth=none", "--allow-loopback-addresses"];
    let (name, identity) =
        (format!("zone-{REPLICATED_ZONE}-{node}"), format!("zone-{REPLICATED_ZONE}"));
    let flags = [&zone[..], &cluster, &extra].concat();
    spawn(&global.higuma, &global.dir, [&name, &identity], &flags)
}

/// Waits until all replicas agree on a leader and returns its index.
async fn leader(global: &Global) -> anyhow::Result<usize> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut leaders = Vec::new();
        for address in ADDRESSES {
            let response =
                global.rest.get(format!("http://{address}:5681/_cluster")).send().await?;
            leaders.push(response.json::<Value>().await?["leader"].as_u64());
        }
        if let Some(leader) =
            leaders[0].filter(|_| leaders.iter().all(|other| *other == leaders[0]))
        {
            return Ok(usize::try_from(leader)? - 1);
        }
        anyhow::ensure!(Instant::now() < deadline, "the zone replicas did not agree on a leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
