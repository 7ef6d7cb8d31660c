//! The Compose files, started as `make lab-up` starts them.

use higuma_e2e::*;

mod long {
    use super::*;

    #[tokio::test]
    async fn default_lab_serves_traffic_and_cleans_up() -> Result<()> {
        require!(Namespaces, Docker);
        let compose = Compose::up(&[])?;
        assert_eq!(call(&compose, "web", "billing").await?["zone"], "west");
        check_dns(&compose).await?;
        let billing = compose.address_on("billing", "zone-west")?;
        let plaintext = format!("ready {billing} {} /", port::APP);
        compose.exec("remote-west", &plaintext).exits(1).await?;

        let filter = format!("--filter=label=com.docker.compose.project={}", compose.project());
        drop(compose);
        for args in [["ps", "--all"], ["network", "ls"], ["volume", "ls"]] {
            let output =
                std::process::Command::new("docker").args(args).args(["-q", &filter]).output()?;
            assert!(output.status.success() && output.stdout.is_empty(), "{args:?}: {output:?}");
        }
        Ok(())
    }

    #[tokio::test]
    async fn full_lab_isolates_zones_and_survives_failures() -> Result<()> {
        require!(Namespaces, Docker);
        let compose = Compose::up(&["full", "standalone"])?;
        let topology = Topology::demo(3).ingress("west").manifests(&[]);
        let lab = Lab::temporary(topology, compose.clone()).await?;
        lab.up().await?;

        for (client, service, instance) in [
            ("web", "billing", "billing"),
            ("partner-web", "billing", "partner-billing"),
            ("gateway", "web", "web"),
            ("gateway", "billing", "billing"),
            ("solo-web", "backend", "solo-backend"),
        ] {
            eventually(&format!("{client} reaches {service}"), || call(&compose, client, service))
                .await?;
            for _ in 0..10 {
                assert_eq!(call(&compose, client, service).await?["instance"], instance);
            }
        }
        check_isolation(&compose).await?;

        let west = lab.cli_at("west", "cluster status").json().await?;
        assert_eq!(west["members"].as_array().map(Vec::len), Some(3));
        for (node, client, service) in
            [("ingress-west", "web", "billing"), ("remote-west", "billing", "backend")]
        {
            lab.kill(node).await?;
            let calls =
                || futures::future::try_join_all((0..5).map(|_| call(&compose, client, service)));
            eventually(&format!("{client} reaches {service} without {node}"), calls).await?;
            lab.start(node).await?;
        }
        eventually("the lab is reported healthy", || check_status(&lab, &compose)).await?;
        check_egress(&lab, &compose).await?;
        lab.finish()
    }
}

/// Calls a service by its DNS name from a container.
async fn call(compose: &Compose, client: &str, service: &str) -> Result<Value> {
    let curl = compose.exec(client, &format!("curl -fsS --max-time 30 http://{service}.mesh/"));
    Ok(curl.ok().await?.stdout.parse()?)
}

/// Sends the calls between zones through the egresses.
async fn check_egress(lab: &Lab, compose: &Compose) -> Result<()> {
    let mut mesh = lab.cli("get mesh default").json().await?;
    mesh["routing"]["zoneEgress"] = true.into();
    lab.apply(&mesh.to_string()).await?;
    eventually("web reaches billing", || call(compose, "web", "billing")).await?;
    let diagnose = || lab.cli("diagnose web billing");
    let steps = eventually("the diagnosis passes", || diagnose().ok()).await?.stdout;
    ensure!(steps.contains("egress-east reaches the ingress of zone west"), "{steps}");
    Ok(())
}

async fn check_dns(compose: &Compose) -> Result<()> {
    let resolve = async |command| {
        let stdout = compose.exec("web", command).ok().await?.stdout;
        anyhow::Ok(stdout.split(' ').next().unwrap_or_default().parse::<std::net::Ipv4Addr>()?)
    };
    let over_udp = resolve("getent hosts billing.mesh").await?;
    assert!(over_udp.octets()[0] >= 240, "{over_udp} is not a virtual IP");
    assert_eq!(resolve("env RES_OPTIONS=use-vc getent hosts billing.mesh").await?, over_udp);
    let container = compose.address_on("remote-east", "zone-east")?;
    assert_eq!(resolve("getent hosts remote-east").await?, container);
    compose.exec("web", "getent hosts unknown.mesh").exits(2).await.map(drop)
}

/// Checks that zone east reaches only west's ingresses and the global nodes' KDS port.
async fn check_isolation(compose: &Compose) -> Result<()> {
    let probes = [
        ("web", "ingress-west", "into-west", port::INGRESS, true),
        ("web", "ingress-west-2", "into-west", port::INGRESS, true),
        ("web", "ingress-west", "zone-west", port::INGRESS, false),
        ("web", "billing", "zone-west", port::APP, false),
        ("web", "billing", "into-east", port::APP, false),
        ("web", "remote-west", "zone-west", port::ADS, false),
        ("web", "global-1", "kds-east", port::KDS, false),
        ("remote-east", "global-1", "kds-east", port::KDS, true),
        ("remote-east", "global-1", "kds-west", port::KDS, false),
        ("remote-east", "global-1", "raft", port::RAFT, false),
        ("remote-east", "global-1", "kds-east", port::RAFT, false),
        ("remote-east", "global-1", "kds-east", port::REST, false),
        ("remote-east", "remote-west", "zone-west", port::ADS, false),
        ("remote-east", "remote-west", "kds-west", port::ADS, false),
    ];
    let probes = probes.map(|(client, server, network, port, reachable)| async move {
        let script = format!("exec 3<>/dev/tcp/{}/{port}", compose.address_on(server, network)?);
        // A rejected connection exits with 1, and a dropped one with 124.
        let (seconds, codes) = if reachable { (60, &[0][..]) } else { (3, &[1, 124][..]) };
        // The proxy accepts every connection of its application, so only its own user sees the network.
        let (client, user) =
            if client == "web" { ("web-dp", "setpriv --reuid 10002") } else { (client, "") };
        let output = compose
            .exec(client, &format!("{user} timeout {seconds} bash -c"))
            .args([script])
            .run()
            .await?;
        let matches = output.code.is_some_and(|code| codes.contains(&code));
        ensure!(matches, "expected reachable={reachable} for {server} on {network}, but {output}");
        Ok(())
    });
    futures::future::try_join_all(probes).await.map(drop)
}

async fn check_status(lab: &Lab, compose: &Compose) -> Result<()> {
    for (kind, count) in [("zones", 2), ("zoneingresses", 3), ("dataplanes", 7)] {
        let items = lab.inspect(kind).await?;
        let statuses: Vec<_> = items.iter().map(|item| &item["higuma"]["status"]).collect();
        ensure!(statuses == vec!["Online"; count], "{kind}: {statuses:?}");
    }
    let status = higuma("lab status").ok().await?.stdout;
    let table = status.lines().skip_while(|line| !line.contains(compose.project())).skip(2);
    let is_row = |line: &&str| !line.is_empty() && !line.to_lowercase().contains("compose lab");
    let rows: Vec<_> = table.take_while(is_row).collect();
    let is_healthy = |row: &&str| row.starts_with("remote-west ") && row.contains("(healthy)");
    ensure!(rows.len() == 34 && rows.iter().any(is_healthy), "{status}");
    Ok(())
}
