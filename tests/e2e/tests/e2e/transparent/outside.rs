//! Calls to servers outside the mesh.

use std::net::{IpAddr, Ipv4Addr};

use higuma_e2e::*;
use tokio::sync::Mutex;

use super::dns::dnsmasq;
use super::{assert_refused, dig, instance, resolve};
use crate::support::wait_eq;

#[tokio::test]
async fn only_declared_destinations_leave_the_mesh() -> Result<()> {
    require!(Namespaces, Binary("curl"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let (host, mut servers) = (lab.address("remote-east")?, Vec::new());
    for port in 7001..=7004 {
        let args = format!(
            "demo-app --bind {host}:{port} --service a --version a --zone a --instance {port}"
        );
        servers.push(
            lab.exec("remote-east", binary()?).args(args.split(' ')).into_command()?.spawn()?,
        );
        instance(&lab, "web", &format!("http://{host}:{port}")).await?;
    }
    let matches = json!([{"type": "IP", "value": host, "port": 7001, "protocol": "tcp"}]);
    let documents = [
        json!({"type": "MeshPassthrough", "name": "a", "spec": {"default": {"appendMatch": matches}}}),
        json!({"type": "ExternalService", "name": "a", "networking": {"address": format!("{host}:7002")}, "tags": {"kuma.io/service": "legacy"}}),
        json!({"type": "MeshExternalService", "name": "shop", "spec": {"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": host, "port": 7003}]}}),
    ];
    lab.apply(&manifest::yaml_stream(&documents)).await?;
    for (url, expected) in [
        (format!("{host}:7001"), "7001"),
        (format!("{host}:7002"), "7002"),
        ("legacy.mesh".to_owned(), "7002"),
        ("shop.extsvc.mesh.local".to_owned(), "7003"),
    ] {
        ensure!(instance(&lab, "web", &format!("http://{url}")).await? == expected, "{url}");
    }
    for port in [7003, 7004] {
        assert_refused(&lab, "web", &format!("http://{host}:{port}")).await?;
    }
    lab.cli("get meshexternalservice shop -o yaml").ok().await?.assert_stdout("ip: \"242.");
    lab.finish()
}

/// Follows the guide for an application that has resolved the name of an ExternalService before it joined.
#[tokio::test]
async fn restricted_passthrough_spares_an_allowed_cached_address() -> Result<()> {
    const NAME: &str = "api.example.test";

    require!(Namespaces, Binary("curl"), Binary("dig"), Binary("dnsmasq"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    let _resolver = dnsmasq(&lab, "remote-east", [format!("--address=/{NAME}/{host}")])?;
    lab.up().await?;

    let args = format!("demo-app --bind {host}:7001 --service a --version a --zone a --instance a");
    let _server =
        lab.exec("remote-east", binary()?).args(args.split(' ')).into_command()?.spawn()?;
    let networking = json!({"address": format!("{NAME}:7001")});
    let tags = json!({"kuma.io/service": "api"});
    let external =
        json!({"type": "ExternalService", "name": "api", "networking": networking, "tags": tags});
    let matches = json!([{"type": "IP", "value": host, "port": 7001, "protocol": "tcp"}]);
    let spec = json!({
        "targetRef": {"kind": "MeshSubset", "tags": {"kuma.io/service": "web"}},
        "default": {"passthroughMode": "Matched", "appendMatch": matches},
    });
    let allowed = json!({"type": "MeshPassthrough", "name": "cached", "spec": spec});
    let restriction = "networking: {outbound: {passthrough: false}}";
    lab.apply(&format!("{MTLS_MESH}{restriction}\n---\n{external}\n---\n{allowed}")).await?;

    let cached = format!("{host}:7001");
    instance(&lab, "web", &cached).await?;
    lab.cli("delete meshpassthrough cached --yes --wait").ok().await?;
    assert_refused(&lab, "web", &cached).await?;
    instance(&lab, "web", &format!("{NAME}:7001")).await?;

    // A proxy that has yet to get its names must not hand out the real address again.
    let vip = resolve(&lab, "web", NAME).await?;
    lab.stop("web-dp").await?;
    let first_answer = async {
        loop {
            if let Ok(answer) = dig(&lab, "web", &format!("+short {NAME}")).await {
                break answer;
            }
        }
    };
    let (started, answer) = tokio::join!(lab.start("web-dp"), first_answer);
    started?;
    assert_eq!(answer, vip.to_string());
    lab.finish()
}

#[tokio::test]
async fn other_ports_of_an_external_service_follow_the_passthrough_settings() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("dig"), Binary("dnsmasq"));
    let reachable = json!({"reachableServices": ["allowed", "second", "third"]});
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").transparent_with(reachable));
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    let records = [
        "--local=/test/".to_owned(),
        "--txt-record=a.example.test,hello".to_owned(),
        format!("--address=/example.test/{host}"),
    ];
    let _resolver = dnsmasq(&lab, "remote-east", records)?;
    lab.up().await?;

    let mut servers = Vec::new();
    for port in 7001..=7003 {
        let args = format!(
            "demo-app --bind {host}:{port} --service a --version a --zone a --instance {port}"
        );
        let server = lab.exec("remote-east", binary()?).args(args.split(' '));
        servers.push(server.into_command()?.spawn()?);
        instance(&lab, "web", &format!("a.example.test:{port}")).await?;
    }

    for (service, name) in [("allowed", "a.example.test"), ("denied", "b.example.test")] {
        let networking = json!({"address": format!("{name}:7001")});
        let tags = json!({"kuma.io/service": service});
        let external = json!({"type": "ExternalService", "name": service, "networking": networking, "tags": tags});
        lab.apply(&external.to_string()).await?;
        wait_eq("whether the name has a VIP", true, async || {
            Ok(resolve(&lab, "web", name).await? != host)
        })
        .await?;
        assert_eq!(instance(&lab, "web", &format!("{name}:7002")).await?, "7002");
    }
    assert_refused(&lab, "web", "b.example.test:7001").await?;
    assert_eq!(dig(&lab, "web", "+short a.example.test TXT").await?, "\"hello\"");

    for pattern in ["a.example.test", "*.example.test"] {
        let matches =
            json!([{"type": "Domain", "value": pattern, "port": 7002, "protocol": "http"}]);
        let spec = json!({"default": {"appendMatch": matches}});
        lab.apply(&json!({"type": "MeshPassthrough", "name": "a", "spec": spec}).to_string())
            .await?;

        assert_eq!(instance(&lab, "web", "a.example.test:7001").await?, "7001");
        assert_eq!(instance(&lab, "web", "a.example.test:7002").await?, "7002");
        assert_eq!(instance(&lab, "web", "a.example.test.:7002").await?, "7002");
        assert_refused(&lab, "web", "a.example.test:7003").await?;
    }

    check_matches_of_the_real_address(&lab, host).await?;

    let matches = json!([{"type": "Domain", "value": "*.example.test", "protocol": "tls"}]);
    let spec = json!({"default": {"appendMatch": matches}});
    lab.apply(&json!({"type": "MeshPassthrough", "name": "a", "spec": spec}).to_string()).await?;
    assert_refused(&lab, "web", "a.example.test:7002").await?;

    let networking = json!({"address": "a.example.test:7003"});
    let tags = json!({"kuma.io/service": "second"});
    let second = json!({"type": "ExternalService", "name": "second", "networking": networking, "tags": tags});
    lab.apply(&second.to_string()).await?;
    assert_eq!(instance(&lab, "web", "a.example.test:7003").await?, "7003");

    check_servers_with_roles(&lab, host).await?;
    check_withdrawn_name(&lab, host).await?;
    check_withdrawal_under_load(&lab, "d.example.test").await?;
    lab.apply(&tcp_passthrough(host, &[7001])).await?;
    check_withdrawal_under_load(&lab, "e.example.test").await?;
    check_host_without_dns_redirection(&lab, host).await?;
    lab.finish()
}

/// A match for an address applies to the VIP of a name that resolves to it, and to no other.
async fn check_matches_of_the_real_address(lab: &Lab, host: Ipv4Addr) -> Result<()> {
    for protocol in ["tcp", "http"] {
        let matches = json!([
            {"type": "IP", "value": host, "port": 7001, "protocol": protocol},
            {"type": "IP", "value": host, "port": 7002, "protocol": protocol},
            {"type": "CIDR", "value": "192.0.2.0/24", "port": 7003, "protocol": protocol},
        ]);
        lab.apply(&passthrough(&matches)).await?;

        assert_eq!(instance(lab, "web", "a.example.test:7002").await?, "7002");
        assert_refused(lab, "web", "a.example.test:7003").await?;
        assert_refused(lab, "web", "b.example.test:7001").await?;
    }

    check_first_inspected_match_under_load(lab, host).await?;

    // No match hides another, whatever their ports and protocols.
    for (port, protocol) in [(json!(7002), "tcp"), (json!(7002), "http"), (Value::Null, "http")] {
        let allowing = [
            json!({"type": "IP", "value": host, "port": port, "protocol": protocol}),
            json!({"type": "Domain", "value": "a.example.test", "port": port, "protocol": "http"}),
        ];
        for allowing in allowing {
            let matches = json!([
                allowing,
                {"type": "CIDR", "value": "192.0.2.0/24", "protocol": "tcp"},
                {"type": "IP", "value": "198.51.100.1", "port": 7002, "protocol": "tcp"},
                {"type": "IP", "value": "198.51.100.2", "port": 7002, "protocol": "http"},
                {"type": "Domain", "value": "*.example.test", "protocol": "tls"},
            ]);
            lab.apply(&passthrough(&matches)).await?;
            let response = instance(lab, "web", "a.example.test:7002").await;
            assert_eq!(response.context(matches)?, "7002");
        }
    }
    Ok(())
}

/// A match that makes the proxy inspect an allowed port fails no call to it, and neither does its removal.
async fn check_first_inspected_match_under_load(lab: &Lab, host: Ipv4Addr) -> Result<()> {
    let allowing = json!({"type": "IP", "value": host, "port": 7002, "protocol": "tcp"});
    let unrelated = json!({"type": "IP", "value": "192.0.2.1", "port": 7002, "protocol": "http"});
    let remaining = json!({"type": "IP", "value": "192.0.2.1", "port": 7003, "protocol": "http"});
    lab.apply(&passthrough(&json!([allowing]))).await?;
    instance(lab, "web", "a.example.test:7002").await?;

    let keep_calling = async {
        loop {
            curl(lab, "web", "a.example.test:7002").args(["--fail"]).ok().await?;
        }
    };
    let change = async {
        lab.apply(&passthrough(&json!([allowing, unrelated, remaining]))).await?;
        lab.apply(&passthrough(&json!([allowing, remaining]))).await?;
        Ok(())
    };
    tokio::select! {
        result = keep_calling => result,
        result = change => result,
    }
}

fn passthrough(matches: &Value) -> String {
    let spec = json!({"default": {"appendMatch": matches}});
    json!({"type": "MeshPassthrough", "name": "a", "spec": spec}).to_string()
}

#[tokio::test]
async fn busy_port_of_an_external_service_forgets_a_deleted_name() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("dig"), Binary("dnsmasq"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    let zone = "--local=/test/".to_owned();
    let mut resolver =
        dnsmasq(&lab, "remote-east", [zone.clone(), format!("--host-record=db.test,{host}")])?;
    lab.up().await?;

    let args = format!("demo-app --bind {host}:7002 --service a --version a --zone a --instance a");
    let server = lab.exec("remote-east", binary()?).args(args.split(' '));
    let _server = server.into_command()?.spawn()?;
    let networking = json!({"address": "db.test:7001"});
    let tags = json!({"kuma.io/service": "db"});
    let external =
        json!({"type": "ExternalService", "name": "db", "networking": networking, "tags": tags});
    lab.apply(&external.to_string()).await?;
    wait_eq("whether the name has a VIP", true, async || {
        Ok(resolve(&lab, "web", "db.test").await? != host)
    })
    .await?;
    assert_eq!(instance(&lab, "web", "db.test:7002").await?, "a");

    resolver.kill().await?;
    let _resolver = dnsmasq(&lab, "remote-east", [zone])?;
    eventually("the former address gets no calls", || assert_refused(&lab, "web", "db.test:7002"))
        .await?;
    lab.finish()
}

#[tokio::test]
async fn name_in_the_hosts_file_keeps_its_real_address() -> Result<()> {
    require!(Namespaces, Binary("dig"), Binary("dnsmasq"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    lab.set_hosts("web", "127.0.0.1 localhost\n")?;
    let _resolver = dnsmasq(&lab, "remote-east", [format!("--host-record=db.test,{host}")])?;
    lab.up().await?;

    let networking = json!({"address": "db.test:7001"});
    let tags = json!({"kuma.io/service": "db"});
    let external =
        json!({"type": "ExternalService", "name": "db", "networking": networking, "tags": tags});
    lab.apply(&external.to_string()).await?;
    // Without a cookie, the query repeats, and the agent caches its response.
    let has_vip = async || Ok(resolve(&lab, "web", "+nocookie db.test").await? != host);
    wait_eq("whether the name has a VIP", true, has_vip).await?;

    lab.set_hosts("web", &format!("127.0.0.1 localhost\n{host} db.test\n"))?;
    wait_eq("whether the listed name has a VIP", false, has_vip).await?;

    lab.set_hosts("web", "127.0.0.1 localhost\n")?;
    wait_eq("whether the name has a VIP again", true, has_vip).await?;
    lab.finish()
}

/// A client that has cached the VIP of a deleted ExternalService still reaches its server.
async fn check_withdrawn_name(lab: &Lab, host: Ipv4Addr) -> Result<()> {
    const NAME: &str = "b.example.test";

    lab.cli("delete meshpassthrough a --yes --wait").ok().await?;
    let cached = resolve(lab, "web", NAME).await?;
    lab.cli("delete externalservice denied --yes --wait").ok().await?;
    wait_eq("the name's address", IpAddr::from(host), || resolve(lab, "web", NAME)).await?;
    assert_eq!(instance(lab, "web", &format!("{cached}:7001")).await?, "7001");
    Ok(())
}

/// Neither the declaration of an HTTP server nor the withdrawal of its name changes what its clients get.
async fn check_withdrawal_under_load(lab: &Lab, name: &str) -> Result<()> {
    let server = format!("{name}:7001");
    let tags = json!({"kuma.io/service": "third", "kuma.io/protocol": "http"});
    let networking = json!({"address": server});
    let mut external =
        json!({"type": "ExternalService", "name": "third", "networking": networking, "tags": tags});
    lab.apply(&external.to_string()).await?;

    let response = curl(lab, "web", &format!("{server}/?headers")).ok().await?;
    let response: Value = serde_json::from_str(&response.stdout)?;
    ensure!(response["headers"]["x-request-id"].is_string(), "no proxy has parsed it: {response}");
    assert_eq!(response["headers"]["host"], server);

    let cached = format!("{}:7001", resolve(lab, "web", name).await?);
    let keep_calling = async {
        loop {
            instance(lab, "web", &cached).await?;
        }
    };
    external["networking"]["disableHostDNSEntry"] = true.into();
    let withdrawn = external.to_string();
    tokio::select! {
        result = keep_calling => result,
        result = lab.apply(&withdrawn) => result.map(drop),
    }
}

/// A call to a server's own address must not reach another server of its service, even one with the same tags.
async fn check_servers_with_roles(lab: &Lab, host: Ipv4Addr) -> Result<()> {
    let servers = [(format!("{host}:7001"), "7001"), ("c.example.test:7002".to_owned(), "7002")];
    for roles in [["primary", "replica"], ["any", "any"]] {
        for ((address, instance), role) in servers.iter().zip(roles) {
            let tags = json!({"kuma.io/service": "second", "role": role});
            let networking = json!({"address": address});
            let name = format!("server-{instance}");
            let external = json!({"type": "ExternalService", "name": name, "networking": networking, "tags": tags});
            lab.apply(&external.to_string()).await?;
        }

        for (address, expected) in &servers {
            for _ in 0..6 {
                assert_eq!(instance(lab, "web", address).await?, *expected);
            }
        }
    }
    Ok(())
}

/// A host that is about to leave resolves the real address, and can still call the VIP that it has cached.
async fn check_host_without_dns_redirection(lab: &Lab, host: Ipv4Addr) -> Result<()> {
    const NAME: &str = "a.example.test";

    let cached = resolve(lab, "web", NAME).await?;
    ensure!(cached != host);
    let install = "install transparent-proxy --proxy-user 5678 --no-persist --no-dns";
    lab.cli_on("web", install).ok().await?;

    assert_eq!(resolve(lab, "web", NAME).await?, host);
    for address in [cached, host.into()] {
        assert_eq!(instance(lab, "web", &format!("{address}:7001")).await?, "7001");
    }
    Ok(())
}

#[tokio::test]
async fn external_server_gets_calls_until_its_proxy_has_joined() -> Result<()> {
    const INSTALL: &str = "install transparent-proxy --proxy-user 5678 --no-persist";

    require!(Namespaces, Binary("nft"), Binary("curl"));
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").transparent())
        .workload("east", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    lab.apply(&format!("{MTLS_MESH}    mode: PERMISSIVE")).await?;

    // The lab installs the rules before each start of the proxy, so it must start by other means.
    let proxy = lab.pid("api-dp")?;
    let arguments = std::fs::read_to_string(format!("/proc/{proxy}/cmdline"))?;
    lab.stop("api-dp").await?;
    lab.cli_on("api", "uninstall transparent-proxy").ok().await?;

    let networking = json!({"address": format!("{}:8080", lab.address("api")?)});
    let tags = json!({"kuma.io/service": "api", "kuma.io/protocol": "http"});
    let external =
        json!({"type": "ExternalService", "name": "api", "networking": networking, "tags": tags});
    lab.apply(&external.to_string()).await?;
    assert_eq!(instance(&lab, "web", "api.mesh").await?, "api");

    // A Dataplane whose proxy does not run takes over nothing, however often it is applied.
    let inbound = json!({"port": 1, "tags": tags});
    let networking = json!({"address": lab.address("api")?, "inbound": [inbound]});
    let applied = json!({"type": "Dataplane", "name": "applied", "networking": networking});
    for _ in 0..2 {
        lab.cli("apply --wait -f -").stdin(&applied.to_string()).ok().await?;
        curl(&lab, "web", "api.mesh").args(["--fail"]).ok().await?;
    }
    lab.cli("delete dataplane applied --yes").ok().await?;

    lab.cli_on("api", &format!("{INSTALL} --standby")).ok().await?;
    let as_proxy = "--reuid 5678 --inh-caps +dac_override --ambient-caps +dac_override";
    let command = lab.exec("api", "setpriv").args(as_proxy.split(' '));
    let _proxy = command.args(arguments.split_terminator('\0')).into_command()?.spawn()?;
    let is_starting = async || {
        let overviews = lab.cli("inspect dataplanes -o json").ok().await?;
        let overviews: Value = serde_json::from_str(&overviews.stdout)?;
        let mut items = overviews["items"].as_array().into_iter().flatten();
        let api = items.find(|item| item["name"] == "api").context("api has not registered")?;
        Ok(api["labels"]["higuma.io/starting"] == "true")
    };
    wait_eq("api is starting", true, &is_starting).await?;
    lab.cli("wait --timeout 100s").ok().await?;
    curl(&lab, "web", "api.mesh").args(["--fail"]).ok().await?;

    // An instance that has never been healthy takes over nothing.
    lab.stop("api-app").await?;
    let installed = lab.cli_on("api", &format!("{INSTALL} --wait")).ok().await?;
    ensure!(installed.stderr.contains("finds its application unhealthy"), "{installed}");
    ensure!(is_starting().await?, "api has joined without its application");

    lab.start("api-app").await?;
    wait_eq("api is starting", false, &is_starting).await?;
    eventually("web calls api with mTLS", || async {
        curl(&lab, "web", "api.mesh").args(["--fail"]).ok().await?;
        let stats = curl(&lab, "api", "127.0.0.1:9901/stats?usedonly&filter=ssl.handshake");
        ensure!(!stats.ok().await?.stdout.is_empty(), "api has seen no handshake");
        Ok(())
    })
    .await?;

    eventually("the leftover ExternalService is reported", || async {
        let dataplanes = lab.cli("inspect dataplanes -o json").ok().await?;
        ensure!(dataplanes.stdout.contains("delete it if the service has moved"), "{dataplanes}");
        Ok(())
    })
    .await?;
    lab.finish()
}

fn tcp_passthrough(host: Ipv4Addr, ports: &[u16]) -> String {
    let to_match = |port| json!({"type": "IP", "value": host, "port": port, "protocol": "tcp"});
    let matches = Value::from_iter(ports.iter().map(to_match));
    json!({"type": "MeshPassthrough", "name": "a", "spec": {"default": {"appendMatch": matches}}})
        .to_string()
}

#[tokio::test]
async fn keep_alive_client_of_a_wildcard_domain_follows_its_server() -> Result<()> {
    require!(Namespaces, Binary("curl"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let host = lab.address("remote-east")?;
    let matches = json!([{"type": "Domain", "value": "*.example.test", "protocol": "http"}]);
    lab.apply(&passthrough(&matches)).await?;

    // Nothing listens on that port. Only a new connection would make the client resolve the name again.
    let url = "a.example.test:7001";
    let flags =
        format!("--resolve {url}:{host} --write-out |%{{http_code}},%{{num_connects}} {url}");
    let output = curl(&lab, "web", url).args(flags.split(' ')).ok().await?;
    ensure!(output.stdout.matches("|503,1").count() == 2, "{output}");
    lab.finish()
}

#[tokio::test]
async fn request_to_a_domain_has_the_default_retries_of_its_mesh() -> Result<()> {
    require!(Namespaces, Binary("curl"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let host = lab.address("remote-east")?;
    let matches = json!([{"type": "Domain", "value": "*.example.test", "protocol": "http"}]);
    lab.apply(&passthrough(&matches)).await?;

    // The server closes each connection without a response.
    let listener = lab.endpoint("remote-east", "remote-east", 7001)?.listen()?;
    let count_attempts = async || {
        let url = "a.example.test:7001";
        let call = curl(&lab, "web", url).args(["--resolve", &format!("{url}:{host}")]).ok();
        let mut call = std::pin::pin!(call);

        let mut attempts = 0;
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let (socket, _) = accepted?;
                    socket.readable().await?;
                    attempts += 1;
                }
                output = &mut call => return output.map(|_| attempts),
            }
        }
    };
    assert_eq!(count_attempts().await?, 2);

    lab.apply(&format!("{MTLS_MESH}skipCreatingInitialPolicies: [MeshRetry]\n")).await?;
    assert_eq!(count_attempts().await?, 1);
    lab.finish()
}

#[tokio::test]
async fn calls_skip_an_address_that_drops_packets() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("dnsmasq"), Binary("nft"));
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").transparent())
        .workload("east", Workload::new("closed"));
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    let mut records = vec!["--local=/test/".to_owned()];
    for address in [host, lab.address("closed")?] {
        records.push(format!("--host-record=two.test,{address}"));
    }
    let _resolver = dnsmasq(&lab, "remote-east", records)?;
    lab.up().await?;
    let rules = "add table ip silent; add chain ip silent input { type filter hook input priority 0; }; \
                add rule ip silent input tcp dport 7001 drop";
    lab.exec("closed", "nft").args([rules]).ok().await?;

    let args = format!("demo-app --bind {host}:7001 --service a --version a --zone a --instance a");
    let server = lab.exec("remote-east", binary()?).args(args.split(' '));
    let _server = server.into_command()?.spawn()?;
    let matches =
        json!([{"type": "Domain", "value": "two.test", "port": 7001, "protocol": "http"}]);
    lab.apply(&passthrough(&matches)).await?;

    instance(&lab, "web", "two.test:7001").await?;
    for _ in 0..10 {
        // That is less than the proxy's connect timeout.
        curl(&lab, "web", "two.test:7001").args(["--fail", "--max-time", "4"]).ok().await?;
    }

    // A service spreads its calls over both addresses, so it needs a shorter connect timeout.
    let to = json!([{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": "500ms"}}]);
    lab.apply(&json!({"type": "MeshTimeout", "name": "a", "spec": {"to": to}}).to_string()).await?;
    let networking = json!({"address": "two.test:7001"});
    let tags = json!({"kuma.io/service": "two", "kuma.io/protocol": "http"});
    let external =
        json!({"type": "ExternalService", "name": "two", "networking": networking, "tags": tags});
    lab.apply(&external.to_string()).await?;

    instance(&lab, "web", "two.mesh").await?;
    for _ in 0..10 {
        curl(&lab, "web", "two.mesh").args(["--fail", "--max-time", "4"]).ok().await?;
    }
    lab.finish()
}

#[tokio::test]
async fn removing_a_passthrough_match_closes_only_its_connections() -> Result<()> {
    const REMOVED: u16 = 7001;
    const KEPT: u16 = 7002;

    require!(Namespaces, Binary("curl"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let host = lab.address("remote-east")?;
    lab.apply(&tcp_passthrough(host, &[REMOVED, KEPT])).await?;

    let mut servers = Vec::new();
    for port in [REMOVED, KEPT] {
        let args =
            format!("demo-app --bind {host}:{port} --service a --version a --zone a --instance a");
        let server = lab.exec("remote-east", binary()?).args(args.split(' '));
        servers.push(server.into_command()?.spawn()?);
        instance(&lab, "web", &format!("http://{host}:{port}")).await?;
    }
    let removed = Mutex::new(lab.endpoint("web", "remote-east", REMOVED)?.http().await?);
    let kept = Mutex::new(lab.endpoint("web", "remote-east", KEPT)?.http().await?);
    removed.lock().await.get("/").await?.ok()?;
    kept.lock().await.get("/").await?.ok()?;

    let output = lab.apply(&tcp_passthrough(host, &[KEPT])).await?;
    wait_eq("whether the connection is open", false, async || {
        kept.lock().await.get("/").await?.ok()?;
        Ok(removed.lock().await.get("/").await.is_ok())
    })
    .await?;
    kept.lock().await.get("/").await?.ok()?;
    output.assert_stderr("closes open connections to passthrough destinations");
    lab.finish()
}
