//! `.mesh` names on port 80, with the zone's DNS server and `higuma dp run --bind-outbounds`.

use std::time::Duration;

use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::support::ExecExt as _;

const VIP_RANGE: &str = "240.0.0.0/4";
const CURL_RESOLVE_FAILED: i32 = 6;
const CURL_TIMED_OUT: i32 = 28;
/// The exit codes of curl for a connection that is closed without a response.
const CURL_CLOSED: [i32; 3] = [52, 55, 56];
const DB_HOST_NAME: &str = "
type: VirtualOutbound
name: ports
selectors: [{match: {kuma.io/service: db}}]
conf: {host: '{{.s}}.own.mesh', port: '5432', parameters: [{name: s, tagKey: kuma.io/service}]}";

fn zone() -> Topology {
    Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("web"))
        .configure(
            "remote",
            Settings::new().flag("--dns-port", 53).flag("--dns-trusted-meshes", "default"),
        )
        .configure("proxy", Settings::new().switch("--bind-outbounds"))
}

#[tokio::test]
async fn names_resolve_within_each_mesh() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("nft"));
    let meshes = ["default", "other"].map(manifest::open_mesh);
    let mut topology = zone()
        .manifests(&[&meshes[0], &meshes[1]])
        .workload("solo", Workload::new("other-web").mesh("other").service("web"))
        .workload("solo", manifest::gateway("edge", &[]));
    for (name, mesh, service, protocol, port) in [
        ("billing", "default", "billing", "http", 9443),
        ("other-billing", "other", "billing", "http", 9555),
        ("db", "default", "db", "tcp", 5432),
    ] {
        let document = json!({"type": "Dataplane", "mesh": mesh, "name": name, "networking": {
            "address": "$ADDRESS",
            "inbound": [{
                "port": port, "serviceAddress": "$LOCAL", "servicePort": port::APP,
                "tags": {"kuma.io/service": service, "kuma.io/protocol": protocol},
            }],
        }});
        topology = topology.workload("solo", Workload::new(name).mesh(mesh).dataplane(document));
    }
    let lab = Lab::namespaces(topology).await?;
    let resolver = format!("nameserver {}\n", lab.address("solo")?);
    lab.set_resolv_conf("proxy", &resolver)?;

    for (client, host, expected) in [
        ("web", "billing.mesh", "billing"),
        ("web", "web.mesh", "web"),
        ("web", "db.mesh", "db"),
        ("billing", "web.mesh", "web"),
        ("other-web", "billing.mesh", "other-billing"),
        ("edge", "billing.mesh", "billing"),
    ] {
        assert_eq!(instance(&lab, client, host).await?, expected, "{host} from {client}");
    }
    assert_closed(curl(&lab, "other-web", "db.mesh")).await?;
    curl(&lab, "web", "unknown.mesh").exits(CURL_RESOLVE_FAILED).await?;
    eventually("all proxies are online", || async {
        let table = lab.cli("inspect dataplanes").ok().await?.stdout;
        ensure!(table.contains(" gateway ") && !table.contains("Offline"), "{table}");
        Ok(())
    })
    .await?;

    check_other_domains(&lab).await?;

    // `use-vc` makes the resolver use TCP.
    lab.set_resolv_conf("web", &format!("{resolver}options use-vc\n"))?;
    assert_eq!(instance(&lab, "web", "billing.mesh").await?, "billing");
    lab.finish()
}

/// The zone answers all meshes alike, so only a trusted one can take a name outside `.mesh`.
async fn check_other_domains(lab: &Lab) -> Result<()> {
    for mesh in ["other", "default"] {
        let outbound = json!({
            "type": "VirtualOutbound", "mesh": mesh, "name": "public",
            "selectors": [{"match": {"kuma.io/service": "billing"}}],
            "conf": {"host": format!("{{{{.s}}}}.{mesh}.test"), "port": "80", "parameters": [{"name": "s", "tagKey": "kuma.io/service"}]},
        });
        lab.apply(&outbound.to_string()).await?;
    }

    assert_eq!(instance(lab, "web", "billing.default.test").await?, "billing");
    curl(lab, "web", "billing.other.test").exits(CURL_RESOLVE_FAILED).await?;

    // Envoy needs the real address of an external server, and this name has none.
    let external = "{type: ExternalService, name: pay, tags: {kuma.io/service: pay}, networking: {address: 'pay.test:80'}}";
    lab.apply(external).await?;
    curl(lab, "web", "pay.test").exits(CURL_RESOLVE_FAILED).await?;
    Ok(())
}

async fn instance(lab: &Lab, client: &str, host: &str) -> Result<Value> {
    let request = || curl(lab, client, host).args(["--fail"]).ok();
    let output = eventually(&format!("{client} reaches {host}"), request).await?;
    Ok(output.stdout.parse::<Value>()?["instance"].take())
}

#[tokio::test]
async fn bind_outbounds_cleans_up_and_explains_failures() -> Result<()> {
    require!(Namespaces, Binary("setpriv"), Binary("curl"), Binary("nft"));
    let lab = Lab::namespaces(zone()).await?;
    let routes =
        || lab.exec("web", "ip").args(["route", "show", "table", "local", "root", VIP_RANGE]).ok();
    routes().await?.assert_stdout("240.0.0.0/5");
    check_vips_are_private(&lab).await?;
    let standby = lab.cli_on("web", "install transparent-proxy --proxy-user 5678 --standby");
    standby.fails(1, "a proxy with --bind-outbounds runs on this host").await?;
    lab.cli_on("web", "uninstall transparent-proxy").ok().await?;
    routes().await?.assert_stdout("240.0.0.0/5");

    // A replacement removes the routes that a crash has left behind.
    lab.kill("web-dp").await?;
    check_other_user_gets_no_calls(&lab).await?;
    lab.start("web-dp").await?;
    lab.signal("web-dp", Signal::TERM)?;
    assert_eq!(lab.wait_exit("web-dp").await?, Some(0));
    assert_eq!(routes().await?.stdout, "");
    assert_eq!(lab.exec("web", "nft").args(["list", "ruleset"]).ok().await?.stdout, "");

    let args = lab.process("web-dp")?.args();
    let drop_capability = ["--bounding-set=-net_admin", "--inh-caps=-net_admin"];
    let unprivileged = lab.exec("web", "setpriv").args(drop_capability).args([binary()?]);
    unprivileged.args(&args).exits(1).await?.assert_stderr("--cap-add NET_ADMIN");

    let run = || anyhow::Ok(lab.exec("web", binary()?).args(&args));
    let listener = lab.network("web")?.endpoint(([0, 0, 0, 0], 15_001)).listen()?;
    run()?.fails(1, "port 15001").await?;
    assert_eq!(routes().await?.stdout, "");
    drop(listener);

    lab.cli_on("web", "install transparent-proxy --proxy-user 5678 --standby").ok().await?;
    run()?.fails(1, "has the rules of a transparent proxy").await?;
    routes().await?.assert_stdout("240.0.0.0/5");

    let file = "proxies/web.yaml";
    let mut dataplane: Value = std::fs::read_to_string(lab.dir().join(file))?.parse()?;
    dataplane["networking"]["inbound"][0]["address"] = json!("0.0.0.0");
    lab.write(file, &dataplane.to_string())?;
    run()?.fails(1, "would get the calls to that port of any mesh name").await?;
    lab.finish()
}

/// Checks that VIPs connect only the workload to its proxy. A neighbor must not be able to call with its identity.
async fn check_vips_are_private(lab: &Lab) -> Result<()> {
    lab.set_resolv_conf("web", &format!("nameserver {}\n", lab.address("solo")?))?;
    let call = || curl(lab, "web", "web.mesh").args(["-o", "/dev/null", "-w", "%{remote_ip}"]).ok();
    let vip = eventually("the workload calls a name", call).await?.stdout;

    // A local server must not answer for the service on its own port.
    let _server = lab.network("web")?.endpoint(([0, 0, 0, 0], 6379)).listen()?;
    assert_closed(curl(lab, "web", "web.mesh:6379")).await?;

    let route = format!("route add {VIP_RANGE} via {}", lab.address("web")?);
    lab.network("solo")?.configure("ip -batch -", &route)?;
    assert_unanswered(curl(lab, "solo", &vip)).await?;
    assert_unanswered(curl(lab, "solo", &format!("{vip}:6379"))).await
}

/// Checks that another user cannot answer calls on the port of a proxy that has crashed.
async fn check_other_user_gets_no_calls(lab: &Lab) -> Result<()> {
    let server = "demo-app --bind 127.0.0.1:15001 --service a --version a --zone a --instance a";
    let as_other_user = lab.exec("web", "setpriv").args(["--reuid=65534"]).args([binary()?]);
    let mut server = as_other_user.args(server.split(' ')).into_command()?.spawn()?;
    eventually("the server listens", || curl(lab, "web", "127.0.0.1:15001").ok()).await?;

    assert_unanswered(curl(lab, "web", "web.mesh")).await?;
    Ok(server.kill().await?)
}

/// Checks that nothing accepts the connection of a request.
async fn assert_unanswered(request: Exec) -> Result<()> {
    let request = request.args(["--max-time", "1", "-w", "%{num_connects}"]);
    let output = request.exits(CURL_TIMED_OUT).await?;
    ensure!(output.stdout == "0", "{output}");
    Ok(())
}

async fn assert_closed(request: Exec) -> Result<()> {
    let output = request.run().await?;
    ensure!(output.code.is_some_and(|code| CURL_CLOSED.contains(&code)), "{output}");
    Ok(())
}

#[tokio::test]
async fn port_of_a_service_stays_free_for_the_application() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("nft"));
    let lab = Lab::namespaces(zone().workload("solo", Workload::new("db"))).await?;
    lab.set_resolv_conf("web", &format!("nameserver {}\n", lab.address("solo")?))?;
    lab.apply(DB_HOST_NAME).await?;
    assert_eq!(instance(&lab, "web", "db.own.mesh:5432").await?, "db");

    let _application = lab.network("web")?.endpoint(([0, 0, 0, 0], 5432)).listen()?;
    let _web_server = lab.network("web")?.endpoint(([0, 0, 0, 0], 80)).listen()?;
    assert_eq!(instance(&lab, "web", "db.own.mesh:5432").await?, "db");

    lab.restart("web-dp").await?;
    assert_eq!(instance(&lab, "web", "db.own.mesh:5432").await?, "db");

    assert_eq!(instance(&lab, "web", "db.mesh").await?, "db");

    // Without the rules, the application must not answer in place of the service.
    lab.signal("web-dp", Signal::STOP)?;
    lab.exec("web", "nft").args(["flush", "ruleset"]).ok().await?;
    assert_unanswered(curl(&lab, "web", "db.own.mesh:5432")).await?;
    assert_unanswered(curl(&lab, "web", "db.mesh")).await?;
    lab.signal("web-dp", Signal::CONT)?;

    lab.wait_for_log("web-dp", "restored the nftables rules").await?;
    assert_eq!(instance(&lab, "web", "db.own.mesh:5432").await?, "db");
    lab.finish()
}

#[tokio::test]
async fn half_closed_call_outlasts_the_hosts_tracking_timeout() -> Result<()> {
    const SHORTEN_TIMEOUT: &str =
        "echo 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    const DELAY: Duration = Duration::from_secs(3);

    require!(Namespaces, Binary("nft"));
    let db = Workload::new("db").tag("kuma.io/protocol", "tcp").without_app();
    let lab = Lab::namespaces(zone().workload("solo", db)).await?;
    let listener = lab.local("db", port::APP)?.listen()?;
    lab.apply(DB_HOST_NAME).await?;
    lab.exec("web", "sh").args(["-c", SHORTEN_TIMEOUT]).ok().await?;

    let name_server = lab.endpoint("web", "solo", 53)?;
    for (name, port) in [("db.mesh", 80), ("db.own.mesh", 5432)] {
        let (mut client, mut server) = eventually("the call arrives", || async {
            let response = dns_query(&name_server, name, "A").await?;
            let vip = *response.addresses.first().context("no address")?;
            let mut client = lab.network("web")?.endpoint((vip, port)).connect().await?;
            client.write_u8(1).await?;

            // The agent's health check sends nothing.
            let (mut server, _) = timeout(DELAY, listener.accept()).await??;
            server.read_u8().await?;
            Ok((client, server))
        })
        .await?;

        client.shutdown().await?;
        ensure!(timeout(DELAY, client.read_u8()).await.is_err(), "{name}: the connection closed");
        server.write_u8(2).await?;
        assert_eq!(timeout(HANG_TIMEOUT, client.read_u8()).await??, 2, "{name}");
    }
    lab.finish()
}

#[tokio::test]
async fn instances_with_different_inbound_ports_share_one_port_of_their_mesh_service() -> Result<()>
{
    require!(Namespaces, Binary("curl"), Binary("nft"));
    let mut topology =
        zone().manifests(&["{type: Mesh, name: default, meshServices: {mode: Everywhere}}"]);
    let fixed_port = Settings::new().flag("--inbound-port", 18_080);
    for (name, flags) in [("api-1", Settings::new()), ("api-2", fixed_port)] {
        let flags = flags
            .without("--dataplane-file")
            .flag("--service", "api")
            .flag("--name", name)
            .flag("--port", port::APP);
        topology = topology
            .workload("solo", Workload::new(name).service("api"))
            .configure(&format!("{name}-dp"), flags);
    }
    let lab = Lab::namespaces(topology).await?;
    lab.set_resolv_conf("web", &format!("nameserver {}\n", lab.address("solo")?))?;

    let host = format!("api.svc.mesh.local:{}", port::APP);
    for expected in ["api-1", "api-2"] {
        eventually(&format!("{expected} answers"), || async {
            let response: Value = curl(&lab, "web", &host).ok().await?.stdout.parse()?;
            ensure!(response["instance"] == expected, "{response}");
            Ok(())
        })
        .await?;
    }
    lab.finish()
}

#[tokio::test]
async fn replacement_keeps_the_routes_of_its_predecessor() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("nft"));
    let topology = zone().configure("proxy", Settings::new().flag("--drain-time", "1h"));
    let lab = Lab::namespaces(topology).await?;
    lab.set_resolv_conf("web", &format!("nameserver {}\n", lab.address("solo")?))?;
    assert_eq!(instance(&lab, "web", "web.mesh").await?, "web");

    lab.signal("web-dp", Signal::TERM)?;
    let admin = |port: u16, path: &str| curl(&lab, "web", &format!("127.0.0.1:{port}/{path}"));
    eventually("the proxy drains", || admin(9901, "ready").prints("DRAINING")).await?;

    let mut args = Vec::new();
    for arg in lab.process("web-dp")?.args() {
        args.push(arg.replace(":9901", ":9902").replace(":5680", ":5690"));
    }
    let mut replacement = lab.exec("web", binary()?).args(&args).into_command()?.spawn()?;
    eventually("the replacement runs", || admin(9902, "ready").prints("LIVE")).await?;

    admin(9901, "quitquitquit").args(["-X", "POST"]).ok().await?;
    lab.wait_exit("web-dp").await?;
    assert_eq!(instance(&lab, "web", "web.mesh").await?, "web");
    replacement.kill().await?;
    lab.finish()
}
