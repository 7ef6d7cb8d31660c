//! A zone with three control planes, whose leader is killed again and again.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::global::{Global, Process, TRIO, ready, spawn};
use crate::proxy;

pub(crate) const ADDRESSES: [Ipv4Addr; 3] =
    [Ipv4Addr::new(127, 92, 2, 1), Ipv4Addr::new(127, 92, 2, 2), Ipv4Addr::new(127, 92, 2, 3)];
const PATIENCE: Duration = Duration::from_secs(60);

/// From the death of the zone's leader until a proxy that nobody knew has its first configuration, each time.
pub(crate) async fn losses(global: &Global, times: u8) -> anyhow::Result<Vec<Duration>> {
    let mut processes = Vec::new();
    for at in 0..ADDRESSES.len() {
        processes.push(start(global, at)?);
    }
    let mut took = Vec::new();
    for number in 0..=times {
        for (at, process) in ADDRESSES.into_iter().zip(&mut processes) {
            ready(&global.rest, at, process).await?;
        }
        let leader = leader(global).await?;
        let survivor = SocketAddr::from((ADDRESSES[(leader + 1) % ADDRESSES.len()], 5678));
        if number == 0 {
            // Whoever serves one proxy has all that a proxy needs.
            proxy::answered(survivor, &global.tls(0)?, number).await?;
            continue;
        }
        let killed = Instant::now();
        drop(processes.remove(leader));
        took.push(proxy::answered(survivor, &global.tls(0)?, number).await? - killed);
        processes.insert(leader, start(global, leader)?);
    }
    Ok(took)
}

fn start(global: &Global, at: usize) -> anyhow::Result<Process> {
    let (address, node) = (ADDRESSES[at].to_string(), (at + 1).to_string());
    let members = (1..).zip(ADDRESSES).map(|(id, address)| format!("{id}={address}:5684"));
    let (members, kds) = (members.collect::<Vec<_>>().join(","), global.kds().to_string());
    let zone = ["remote", "run", "--zone", TRIO, "--bind", &address, "--global", &kds];
    let cluster = ["--node-id", &node, "--members", &members];
    let own = ["--state-quota=4GiB", "--dataplane-auth=none", "--allow-loopback-addresses"];
    let (name, holder) = (format!("zone-{TRIO}-{node}"), format!("zone-{TRIO}"));
    let flags = [&zone[..], &cluster, &own].concat();
    spawn(&global.higuma, &global.folder, [&name, &holder], &flags)
}

/// Which one leads, once all say the same.
async fn leader(global: &Global) -> anyhow::Result<usize> {
    let end = Instant::now() + PATIENCE;
    loop {
        let mut named = Vec::new();
        for address in ADDRESSES {
            let answer = global.rest.get(format!("http://{address}:5681/_cluster")).send().await?;
            named.push(answer.json::<Value>().await?["leader"].as_u64());
        }
        if let Some(leader) = named[0].filter(|_| named.iter().all(|one| *one == named[0])) {
            return Ok(usize::try_from(leader)? - 1);
        }
        anyhow::ensure!(Instant::now() < end, "the zone's control planes agree on no leader");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
