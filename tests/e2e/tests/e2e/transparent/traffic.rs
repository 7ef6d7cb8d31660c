//! Calls by name between two zones, and the connections that have no listener of their own.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::{CURL_RESOLVE_FAILED, assert_refused, instance, resolve};
use crate::support::{ExecExt as _, Frame, wait_eq};

fn permission(service: &str, clients: &[&str]) -> String {
    let target = |name: &str| json!({"kind": "MeshService", "name": name});
    let allow = |name: &&str| json!({"targetRef": target(name), "default": {"action": "Allow"}});
    let spec =
        json!({"targetRef": target(service), "from": clients.iter().map(allow).collect::<Value>()});
    json!({"type": "MeshTrafficPermission", "mesh": "default", "name": service, "spec": spec})
        .to_string()
}

#[tokio::test]
async fn applications_call_permitted_services_by_name() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"), Binary("dig"));
    let transparent = |name| Workload::new(name).transparent();
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", transparent("web"))
        .workload("east", transparent("db").tag("kuma.io/protocol", "tcp"))
        .workload("west", transparent("billing"))
        .workload("west", transparent("billing-2").service("billing"))
        .workload("west", Workload::new("audit"))
        .manifests(&[
            MTLS_MESH,
            &permission("billing", &["web"]),
            &permission("web", &["web"]),
            &permission("db", &["web"]),
        ]);
    let lab = Lab::namespaces(topology).await?;

    for (url, expected) in [
        ("web.mesh", "web"),
        ("db.mesh", "db"),
        ("db.mesh:8080", "db"),
        ("BILLING.mesh:8080", "billing"),
    ] {
        let instance = instance(&lab, "web", url).await?;
        ensure!(
            instance.as_str().is_some_and(|name| name.starts_with(expected)),
            "{url}: {instance}"
        );
    }
    check_scope(&lab).await?;

    let billing = lab.network("web")?.endpoint((resolve(&lab, "web", "billing.mesh").await?, 80));
    let load = Load::start_at("web", &billing);
    load.wait_for("web", "billing-2", 5).await?;
    lab.restart("billing-dp").await?;
    lab.restart("remote-east").await?;
    lab.stop("billing-2").await?;
    load.wait_for("web", "billing", 20).await?;
    load.finish().await?;
    lab.finish()
}

/// Checks that destinations follow permissions, including one that only the other zone has.
async fn check_scope(lab: &Lab) -> Result<()> {
    let clusters = || async { anyhow::Ok(lab.envoy_admin("web")?.get("/clusters").await?.body) };
    curl(lab, "web", "audit.mesh").exits(CURL_RESOLVE_FAILED).await?;
    lab.wait_for_log("web-dp", "audit.mesh is not reachable from this proxy").await?;
    ensure!(!clusters().await?.contains("audit"), "web has a service that it may not call");

    lab.cli_at("west", "apply --yes -f -").stdin(&permission("audit", &["web"])).ok().await?;
    assert_eq!(instance(lab, "web", "audit.mesh").await?, "audit");
    curl(lab, "db", "audit.mesh").exits(CURL_RESOLVE_FAILED).await?;

    let cached = resolve(lab, "web", "db.mesh").await?.to_string();
    lab.apply(&permission("db", &["billing"])).await?;
    eventually("db leaves the scope", || curl(lab, "web", "db.mesh").exits(CURL_RESOLVE_FAILED))
        .await?;
    eventually("the address is refused", || assert_refused(lab, "web", &cached)).await?;
    assert_refused(lab, "web", "240.1.2.3").await?;
    lab.wait_for_log("web-dp", "240.1.2.3:80 was refused: no reachable service").await
}

#[tokio::test]
async fn other_connections_pass_through_or_are_refused() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let direct = json!({"directAccessServices": ["api"], "reachableServices": ["other"]});
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("web").transparent_with(direct))
        .workload("solo", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    for (node, host) in [("solo", 1), ("web", 2), ("api", 3)] {
        let address = format!("addr add fd00::{host}/64 dev eth0 nodad");
        lab.network(node)?.configure("ip -batch -", &address)?;
    }
    let _external = lab.exec("solo", binary()?).args("demo-app --bind [::]:8088 --service outside --version v1 --zone none --instance outside".split(' ')).into_command()?.spawn()?;
    let _undeclared = lab
        .exec("api", binary()?)
        .args(
            "demo-app --bind [::]:9090 --service admin --version v1 --zone none --instance admin"
                .split(' '),
        )
        .into_command()?
        .spawn()?;
    let (outside, api) = (lab.address("solo")?, lab.address("api")?);
    let external = [format!("{outside}:8088"), "[fd00::1]:8088".to_owned()];
    let plaintext = [
        (format!("{api}:8080"), "api"),
        ("[fd00::3]:8080".into(), "api"),
        (format!("{api}:9090"), "admin"),
        ("[fd00::3]:9090".into(), "admin"),
    ];

    assert_eq!(instance(&lab, "web", &format!("{api}:8080")).await?, "api", "direct access");
    curl(&lab, "web", "api.mesh").exits(CURL_RESOLVE_FAILED).await?;
    assert_eq!(instance(&lab, "api", "localhost:9090").await?, "admin");
    for url in &external {
        assert_eq!(instance(&lab, "web", url).await?, "outside");
    }
    for (url, _) in &plaintext {
        assert_refused(&lab, "solo", url).await?;
    }
    lab.wait_for_log("api-dp", "9090 was refused: mTLS is strict").await?;
    check_permissive_policy(&lab).await?;
    check_external_service_on_host(&lab).await?;

    lab.apply(&format!(
        "{MTLS_MESH}    mode: PERMISSIVE\nnetworking: {{outbound: {{passthrough: false}}}}"
    ))
    .await?;
    for (url, expected) in &plaintext {
        assert_eq!(instance(&lab, "solo", url).await?, *expected);
    }
    for url in &external {
        assert_refused(&lab, "web", url).await?;
    }
    lab.wait_for_log("web-dp", "passthrough to false").await?;
    check_no_loops(&lab).await?;

    let server = lab.network("api")?.enter(|| TcpListener::bind("[::]:9191"))?;
    server.set_nonblocking(true)?;
    let server = tokio::net::TcpListener::from_std(server)?;
    let _client = lab.network("solo")?.enter(|| TcpStream::connect("[fd00::3]:9191"))?;
    assert_eq!(server.accept().await?.1.ip().to_string(), "fd00::1", "the client appears local");

    check_redirected_ports(&lab).await?;
    check_unnumbered_interface(&lab).await?;
    check_bypassed_inbound(&lab).await?;
    lab.finish()
}

/// In permissive mode, the proxy passes through only the connections to an inbound's port at another address.
async fn check_redirected_ports(lab: &Lab) -> Result<()> {
    let passed_through = async || {
        let stats = lab.envoy_stats("api", "inbound_passthrough_ipv6.upstream_cx_total$").await?;
        anyhow::Ok(stats.into_values().sum::<u64>())
    };

    let before = passed_through().await?;
    instance(lab, "solo", "[fd00::3]:9090").await?;
    assert_eq!(passed_through().await?, before);
    instance(lab, "solo", "[fd00::3]:8080").await?;
    assert_eq!(passed_through().await?, before + 1);
    Ok(())
}

/// Points an ExternalService that `api` may call at its undeclared port. Other hosts must not reach that outbound.
async fn check_external_service_on_host(lab: &Lab) -> Result<()> {
    const FURTHER_ADDRESS: &str = "10.77.1.201";

    let own = lab.address("api")?.to_string();
    let add_address = format!("addr add {FURTHER_ADDRESS}/16 dev eth0");
    lab.network("api")?.configure("ip -batch -", &add_address)?;
    lab.apply(&permission("admin", &["api"])).await?;

    for (host, has_outbound) in [(&*own, false), (FURTHER_ADDRESS, true)] {
        let address = format!("{host}:9090");
        let networking = json!({"address": address});
        let tags = json!({"kuma.io/service": "admin"});
        let service = json!({"type": "ExternalService", "name": "admin", "networking": networking, "tags": tags});
        lab.apply(&service.to_string()).await?;

        let listeners = lab.envoy_admin("api")?.get("/listeners").await?.body;
        assert_eq!(listeners.contains(&address), has_outbound, "{listeners}");
        assert_refused(lab, "solo", &address).await?;
    }

    let spec = json!({"rules": [{"default": {"mode": "Permissive"}}]});
    lab.apply(&json!({"type": "MeshTLS", "name": "plaintext", "spec": spec}).to_string()).await?;
    assert_eq!(instance(lab, "solo", &format!("{FURTHER_ADDRESS}:9090")).await?, "admin");

    lab.cli("delete meshtls plaintext --yes --wait").ok().await?;
    lab.cli("delete externalservice admin --yes --wait").ok().await?;
    Ok(())
}

/// A permissive MeshTLS opens the undeclared ports of `api` only if it is not limited to one inbound.
async fn check_permissive_policy(lab: &Lab) -> Result<()> {
    let api = lab.address("api")?;
    let inbound = format!("{api}:8080");
    let undeclared = format!("{api}:9090");
    let permit = async |target: Value| {
        let spec = json!({"targetRef": target, "rules": [{"default": {"mode": "Permissive"}}]});
        lab.apply(&json!({"type": "MeshTLS", "name": "plaintext", "spec": spec}).to_string()).await
    };

    permit(json!({"kind": "Dataplane", "name": "api", "sectionName": "8080"})).await?;
    assert_eq!(instance(lab, "solo", &inbound).await?, "api");
    assert_refused(lab, "solo", &undeclared).await?;

    for target in [json!({"kind": "Dataplane", "name": "api"}), json!({"kind": "Mesh"})] {
        permit(target).await?;
        assert_eq!(instance(lab, "solo", &undeclared).await?, "admin");
    }

    lab.cli("delete meshtls plaintext --yes --wait").ok().await?;
    assert_refused(lab, "solo", &undeclared).await
}

#[tokio::test]
async fn connection_with_the_source_port_of_a_reset_one_is_redirected() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let web = Workload::new("web").transparent();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", web)).await?;
    let address = format!("{}:7000", lab.address("solo")?);
    let server = lab.network("solo")?.enter(|| TcpListener::bind(&address))?;
    server.set_nonblocking(true)?;
    let server = tokio::net::TcpListener::from_std(server)?;

    let mut client = lab.network("web")?.enter(|| TcpStream::connect(&address))?;
    let (accepted, proxy) = server.accept().await?;
    accepted.set_zero_linger()?;
    drop(accepted);
    // The proxy releases its port before it closes this connection.
    drop(std::io::Read::read(&mut client, &mut [0]));

    let port = proxy.port().to_string();
    let _curl =
        curl(&lab, "web", &address).args(["--local-port", &port]).into_command()?.spawn()?;
    let (_accepted, peer) = timeout(Duration::from_secs(60), server.accept()).await??;
    assert_ne!(peer, proxy, "the application has connected itself");

    // A failure to load these optional rules is silent.
    let rules = lab.exec("web", "nft").args(["list", "table", "inet", "higuma"]).ok().await?;
    rules.assert_stdout("ct timeout set");
    lab.finish()
}

/// Connects as each of the given users in turn, always from one port. Each connection ends without a packet, so the
/// kernel keeps tracking it, as it can after a reset.
const CONNECT_FROM_ONE_PORT: &str = r#"
import os, socket, sys
TCP_REPAIR = 19
for user in sys.argv[2:]:
    os.seteuid(int(user))
    connection = socket.create_connection((sys.argv[1], 7000), timeout=60, source_address=("", 20000))
    os.seteuid(0)
    connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    connection.close()
"#;

#[tokio::test]
async fn application_and_proxy_can_reuse_the_ports_of_each_others_connections() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("python3"));
    let web = Workload::new("web").transparent();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", web)).await?;
    let _server = lab.endpoint("solo", "solo", 7000)?.listen()?;

    let server = lab.address("solo")?.to_string();
    let client = lab.exec("web", "python3").args(["-c", CONNECT_FROM_ONE_PORT, &server]);
    client.args(["0", "5678", "0"]).ok().await?;
    lab.finish()
}

#[tokio::test]
async fn revoked_proxy_does_not_open_its_application() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let api = Workload::new("api").transparent();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", api)).await?;
    lab.apply(&format!("{MTLS_MESH}    mode: PERMISSIVE")).await?;
    let address = format!("{}:8080", lab.address("api")?);
    instance(&lab, "solo", &address).await?;

    lab.cli("token revoke --file proxies/api.token").ok().await?;
    let admin = lab.envoy_admin("api")?;
    let has_inbounds = async || Ok(admin.get("/listeners").await?.body.contains("inbound:"));
    wait_eq("api has inbounds", false, has_inbounds).await?;
    assert_refused(&lab, "solo", &address).await?;
    lab.finish()
}

#[tokio::test]
async fn instance_is_withdrawn_when_its_host_changes_address() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let api = Workload::new("api").transparent();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", api)).await?;

    let old = lab.address("api")?;
    let change = format!("addr flush dev eth0 to {old}\naddr add 10.77.1.200/16 dev eth0");
    lab.network("api")?.configure("ip -batch -", &change)?;

    lab.wait_for_log("api-dp", "the host no longer has its address").await?;
    let inspect = || lab.cli("inspect dataplanes").prints("Offline");
    eventually("api is offline", inspect).await?;
    lab.finish()
}

#[tokio::test]
async fn half_closed_inbound_connection_outlasts_the_hosts_tracking_timeout() -> Result<()> {
    const SHORTEN_TIMEOUT: &str =
        "echo 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
    const DELAY: Duration = Duration::from_secs(3);

    require!(Namespaces, Binary("nft"));
    let lab = permissive_sink().await?;
    lab.exec("sink", "sh").args(["-c", SHORTEN_TIMEOUT]).ok().await?;

    let listener = lab.network("sink")?.endpoint(([0, 0, 0, 0], 8080)).listen()?;
    let inbound = lab.endpoint("solo", "sink", 8080)?;
    let mut client =
        eventually("the inbound is healthy", || async { Ok(inbound.connect().await?) }).await?;
    client.write_u8(1).await?;
    let mut server = accept_caller(&listener).await?;

    // Replacing the rules must not take the timeouts from open connections.
    lab.cli_on("sink", "install transparent-proxy --proxy-user 5678 --no-persist").ok().await?;
    server.shutdown().await?;
    ensure!(timeout(DELAY, server.read_u8()).await.is_err(), "the connection closed");
    client.write_u8(2).await?;
    assert_eq!(timeout(HANG_TIMEOUT, server.read_u8()).await??, 2);
    lab.finish()
}

#[tokio::test]
async fn client_that_closes_at_once_gets_a_reply_after_the_hosts_time_wait() -> Result<()> {
    const SHORTEN_TIMEOUT: &str =
        "echo 1 >/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_time_wait";
    const DELAY: Duration = Duration::from_secs(3);

    require!(Namespaces, Binary("nft"));
    let lab = permissive_sink().await?;
    lab.exec("sink", "sh").args(["-c", SHORTEN_TIMEOUT]).ok().await?;
    lab.cli_on("sink", "install transparent-proxy --proxy-user 5678 --no-persist").ok().await?;

    let listener = lab.network("sink")?.endpoint(([0, 0, 0, 0], 8080)).listen()?;
    let inbound = lab.endpoint("solo", "sink", 8080)?;
    let mut client =
        eventually("the inbound is healthy", || async { Ok(inbound.connect().await?) }).await?;
    client.write_all(b"request").await?;
    client.shutdown().await?;
    let mut server = accept_caller(&listener).await?;

    ensure!(timeout(DELAY, client.read_u8()).await.is_err(), "the connection closed");
    server.write_u8(2).await?;
    assert_eq!(timeout(HANG_TIMEOUT, client.read_u8()).await??, 2);
    lab.finish()
}

#[tokio::test]
async fn client_need_not_repeat_its_fin_without_mtls() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let sink = Workload::new("sink").tag("kuma.io/protocol", "tcp").transparent().without_app();
    let topology = Topology::new().zone("solo", 1).workload("solo", sink);
    let lab = Lab::namespaces(topology.manifests(&["{type: Mesh, name: default}"])).await?;

    let listener = lab.network("sink")?.endpoint(([0, 0, 0, 0], 8080)).listen()?;
    let inbound = lab.endpoint("solo", "sink", 8080)?;
    let mut client =
        eventually("the inbound is healthy", || async { Ok(inbound.connect().await?) }).await?;
    client.write_all(b"request").await?;
    client.shutdown().await?;
    accept_caller(&listener).await?.read_to_end(&mut Vec::new()).await?;

    // The rules list each client whose FIN they have removed.
    let delayed = lab.exec("sink", "nft").args(["list", "set", "inet", "higuma", "closing4"]);
    let delayed = delayed.ok().await?.stdout;
    ensure!(!delayed.contains("elements"), "{delayed}");
    lab.finish()
}

/// Connects to an address and a port, sends a segment far outside the window, and prints the reply to its next request.
const SEND_STRAY_SEGMENT: &str = r#"
import socket, struct, sys
TCP_REPAIR, TCP_REPAIR_QUEUE, TCP_QUEUE_SEQ = 19, 20, 21
server = (sys.argv[1], int(sys.argv[2]))
connection = socket.create_connection(server, timeout=30)
connection.sendall(b"hello")
connection.recv(1)

def sequence_number(queue):
    connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR_QUEUE, queue)
    return connection.getsockopt(socket.IPPROTO_TCP, TCP_QUEUE_SEQ) % 2**32

connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
received, sent = sequence_number(1), sequence_number(2)
connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, -1)

address, port = connection.getsockname()
header = struct.pack("!HHIIBBHHH", port, server[1], (sent + 2**30) % 2**32, received, 5 << 4, 0x10, 512, 0, 0)
summed = socket.inet_aton(address) + socket.inet_aton(server[0]) + struct.pack("!HH", 6, 20) + header
checksum = -sum(struct.unpack("!16H", summed)) % 0xFFFF
segment = header[:16] + struct.pack("!H", checksum) + header[18:]
socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP).sendto(segment, (server[0], 0))

connection.sendall(b"again")
print(connection.recv(1).decode())
"#;

#[tokio::test]
async fn segment_outside_the_window_resets_no_connection() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("python3"));
    let lab = permissive_sink().await?;
    let listener = lab.network("sink")?.endpoint(([0, 0, 0, 0], 8080)).listen()?;
    let inbound = lab.endpoint("solo", "sink", 8080)?;
    eventually("the inbound is healthy", || async { Ok(inbound.connect().await?) }).await?;

    let serve = async {
        let mut server = accept_caller(&listener).await?;
        server.read_exact(&mut [0; 4]).await?;
        server.write_all(b"1").await?;
        server.read_exact(&mut [0; 5]).await?;
        server.write_all(b"2").await?;
        anyhow::Ok(server)
    };
    let address = lab.address("sink")?.to_string();
    let client = lab.exec("solo", "python3").args(["-c", SEND_STRAY_SEGMENT, &address, "8080"]);
    tokio::try_join!(client.prints("2"), serve)?;
    lab.finish()
}

/// Starts a permissive mesh with the transparent TCP workload `sink`, whose application the caller provides.
async fn permissive_sink() -> Result<Lab> {
    let sink = Workload::new("sink").tag("kuma.io/protocol", "tcp").transparent().without_app();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", sink)).await?;
    lab.apply(&format!("{MTLS_MESH}    mode: PERMISSIVE")).await?;
    Ok(lab)
}

/// Returns the first connection that sends a byte, which the agent's health checks do not.
async fn accept_caller(listener: &tokio::net::TcpListener) -> Result<tokio::net::TcpStream> {
    loop {
        let (mut server, _) = listener.accept().await?;
        if server.read_u8().await.is_ok() {
            return Ok(server);
        }
    }
}

#[tokio::test]
async fn plaintext_client_can_send_and_close_at_once() -> Result<()> {
    const CLIENTS: usize = 20;

    require!(Namespaces, Binary("nft"));
    let lab = permissive_sink().await?;

    let server = lab.network("sink")?.enter(|| TcpListener::bind("0.0.0.0:8080"))?;
    server.set_nonblocking(true)?;
    let server = tokio::net::TcpListener::from_std(server)?;
    let inbound = (lab.address("sink")?, 8080);
    let client = lab.network("solo")?;

    // The pause makes each FIN arrive before the proxy looks. If it lasts 200 ms, the proxy still loses some.
    eventually("all messages of a batch arrive", || async {
        let message = rand::random::<u64>().to_be_bytes();
        lab.pause("sink-dp")?;
        let sent = client.enter(|| {
            for _ in 0..CLIENTS {
                TcpStream::connect(inbound)?.write_all(&message)?;
            }
            Ok(())
        });
        lab.resume("sink-dp")?;
        sent?;

        let mut received = 0;
        while received < CLIENTS {
            let (mut stream, _) = timeout(Duration::from_secs(5), server.accept()).await??;
            let mut data = Vec::new();
            stream.read_to_end(&mut data).await?;
            received += usize::from(data == message);
        }
        Ok(())
    })
    .await?;

    eventually("two messages from one port arrive", || async {
        let source = (lab.address("solo")?, rand::random_range(20_000..30_000));
        for _ in 0..2 {
            let socket = client.enter(tokio::net::TcpSocket::new_v4)?;
            socket.set_reuseaddr(true)?;
            socket.bind(source.into())?;

            lab.pause("sink-dp")?;
            let sent =
                async { socket.connect(inbound.into()).await?.write_all(b"message").await }.await;
            lab.resume("sink-dp")?;
            sent?;

            let mut stream = timeout(Duration::from_secs(5), accept_caller(&server)).await??;
            stream.read_to_end(&mut Vec::new()).await?;
            drop(stream);
            let open =
                || lab.exec("solo", "ss").args(["-Htn", "sport", "=", &source.1.to_string()]).ok();
            wait_eq("the open connections", String::new(), async || Ok(open().await?.stdout))
                .await?;
        }
        Ok(())
    })
    .await?;
    lab.finish()
}

/// Behind a cluster IP or a load balancer, one connection can hang while the next succeeds.
#[tokio::test]
async fn unanswered_connection_does_not_delay_the_next() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let web = Workload::new("web").transparent();
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", web)).await?;
    let outside = lab.address("solo")?;
    let external = json!({
        "type": "ExternalService", "mesh": "default", "name": "balanced",
        "tags": {"kuma.io/service": "balanced"},
        "networking": {"address": format!("{outside}:7001")},
    });
    lab.apply(&external.to_string()).await?;
    let vip = resolve(&lab, "web", "balanced.mesh").await?;

    check_independent_connections(&lab, &format!("{outside}:7000"), 7000).await?;
    check_independent_connections(&lab, &format!("{vip}:80"), 7001).await?;
    lab.finish()
}

/// Connects twice to `destination`, which leads to `port` of the zone's host. That never answers the first connection.
async fn check_independent_connections(lab: &Lab, destination: &str, port: u16) -> Result<()> {
    let outside = lab.network("solo")?;
    let server = outside.enter(|| TcpListener::bind(("0.0.0.0", port)))?;
    server.set_nonblocking(true)?;
    let server = tokio::net::TcpListener::from_std(server)?;

    let table = format!("balancer{port}");
    let rules = format!(
        "table inet {table} {{
             set silent {{ type inet_service; flags dynamic; size 1; }}
             chain input {{
                 type filter hook input priority 0;
                 tcp dport {port} add @silent {{ tcp sport }} drop
             }}
         }}"
    );
    outside.configure("nft -f -", &rules)?;

    let mut first = lab.network("web")?.enter(|| TcpStream::connect(destination))?;
    first.write_all(b"1")?;
    let silent_ports = || lab.exec("solo", "nft").args(["list", "set", "inet", &table, "silent"]);
    eventually("the proxy connects", || silent_ports().prints("elements")).await?;

    let mut second = lab.network("web")?.enter(|| TcpStream::connect(destination))?;
    second.write_all(b"2")?;
    let (mut accepted, _) = timeout(Duration::from_secs(60), server.accept()).await??;
    let client = char::from(accepted.read_u8().await?);
    ensure!(
        client == '2',
        "the connection for the second client of {destination} went to the first"
    );
    Ok(())
}

/// Calls `api` through an interface that has no address.
async fn check_unnumbered_interface(lab: &Lab) -> Result<()> {
    let api = lab.address("api")?;
    let peer = lab.pid("remote-solo")?;
    let link = format!(
        "link add unnumbered up type veth peer name unnumbered netns {peer}
         route add 192.0.2.9 dev unnumbered"
    );
    lab.network("api")?.configure("ip -batch -", &link)?;
    let route = format!(
        "link set unnumbered up
         address add 192.0.2.9/32 dev unnumbered
         route add {api} dev unnumbered table 9
         rule add from 192.0.2.9 table 9"
    );
    lab.network("solo")?.configure("ip -batch -", &route)?;

    let call = curl(lab, "solo", &format!("{api}:8080")).args(["--interface", "192.0.2.9"]);
    call.ok().await?.assert_stdout("api");
    Ok(())
}

/// Checks that an instance gets no calls while their mTLS would reach its application.
async fn check_bypassed_inbound(lab: &Lab) -> Result<()> {
    let is_published = async || {
        let clusters = lab.envoy_admin("api")?.get("/clusters").await?.body;
        let mut endpoints = clusters.lines().filter(|line| line.contains("::health_flags::"));
        Ok(endpoints.any(|line| line.starts_with("api::")))
    };
    wait_eq("api is published", true, &is_published).await?;

    let flush = "nft list ruleset >saved.nft && nft flush ruleset";
    lab.exec("api", "sh").args(["-c", flush]).ok().await?;
    lab.wait_for_log("api-dp", "traffic bypasses mTLS").await?;
    wait_eq("api is published", false, &is_published).await?;

    lab.exec("api", "nft").args(["-f", "saved.nft"]).ok().await?;
    wait_eq("api is published", true, &is_published).await?;

    let install = "install transparent-proxy --proxy-user 5678 --no-persist";
    lab.cli_on("api", &format!("{install} --exclude-inbound-ports 8080")).ok().await?;
    lab.wait_for_log("api-dp", "the redirect rules exclude its port").await?;
    wait_eq("api is published", false, &is_published).await
}

/// Connects to the proxy's own ports. A loop would open thousands of connections.
async fn check_no_loops(lab: &Lab) -> Result<()> {
    let connections = || async {
        anyhow::Ok(
            lab.envoy_stats("api", "passthrough.*upstream_cx_total$").await?.values().sum::<u64>(),
        )
    };
    let (before, api) = (connections().await?, lab.address("api")?.to_string());
    for port in [15_001, 15_006] {
        for (client, host) in [
            ("solo", &*api),
            ("solo", "[fd00::3]"),
            ("api", &api),
            ("api", "127.0.0.1"),
            ("api", "[::1]"),
        ] {
            assert_refused(lab, client, &format!("{host}:{port}")).await?;
        }
    }
    let opened = connections().await? - before;
    ensure!(opened <= 10, "10 calls opened {opened} connections");
    Ok(())
}

#[tokio::test]
async fn direct_access_works_while_other_proxies_claim_the_address() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let web = Workload::new("web").transparent_with(json!({"directAccessServices": ["*"]}));
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", web)
        .workload("solo", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    let address = lab.address("api")?;
    instance(&lab, "web", &format!("{address}:8080")).await?;

    // Envoy closes the connections of a filter chain that it replaces.
    let listeners = async || {
        let dump = curl(&lab, "web", "127.0.0.1:9901/config_dump?resource=dynamic_listeners");
        let dump: Value = serde_json::from_str(&dump.ok().await?.stdout)?;
        let is_direct = |listener: &&Value| listener["name"] == format!("outbound:{address}:8080");
        let listener = dump["configs"].as_array().into_iter().flatten().find(is_direct);
        anyhow::Ok(listener.context("no direct listener")?["active_state"]["listener"].clone())
    };
    let before = listeners().await?;

    for name in ["a-stale", "z-stale"] {
        let inbound = json!({"port": 8080, "tags": {"kuma.io/service": name}});
        let networking = json!({"address": address, "inbound": [inbound]});
        let labels = json!({"higuma.io/starting": "false"});
        let stale =
            json!({"type": "Dataplane", "name": name, "labels": labels, "networking": networking});
        lab.apply(&stale.to_string()).await?;
    }

    eventually("the call goes through the shared cluster", || async {
        ensure!(instance(&lab, "web", &format!("{address}:8080")).await? == "api");
        let stats = lab.envoy_stats("web", "direct_access_shared.*upstream_cx_total$").await?;
        ensure!(stats.into_values().any(|count| count > 0));
        Ok(())
    })
    .await?;
    assert_eq!(listeners().await?, before);
    lab.finish()
}

/// A mesh, and a connection that the application `web` has opened to the inbound of `api`.
struct DirectConnection {
    lab: Lab,
    stream: tokio::net::TcpStream,
}

async fn connect_directly() -> Result<DirectConnection> {
    let web = Workload::new("web").transparent_with(json!({"directAccessServices": ["api"]}));
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", web)
        .workload("solo", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    let address = format!("{}:8080", lab.address("api")?);
    instance(&lab, "web", &address).await?;

    let stream = lab.network("web")?.enter(|| TcpStream::connect(&address))?;
    stream.set_nonblocking(true)?;
    Ok(DirectConnection { lab, stream: tokio::net::TcpStream::from_std(stream)? })
}

/// A caller with a revoked certificate would otherwise keep its access.
#[tokio::test]
async fn old_connection_closes_if_its_client_ignores_the_goaway() -> Result<()> {
    const LIFETIME: Duration = Duration::from_secs(60);

    require!(Namespaces, Binary("nft"), Binary("curl"));
    let DirectConnection { lab, mut stream } = connect_directly().await?;
    let started_at = std::time::Instant::now();
    stream.write_all(Frame::PREFACE).await?;
    stream.write_all(&Frame::Settings.encode()).await?;

    let mut ticks = ticker(Duration::from_millis(500));
    let mut stream_id = 1;
    while stream.write_all(&Frame::Request { stream: stream_id }.encode()).await.is_ok() {
        ensure!(started_at.elapsed() < 2 * LIFETIME, "the connection still accepts requests");
        stream_id += 2;
        ticks.tick().await;
    }

    ensure!(started_at.elapsed() + Duration::from_secs(1) >= LIFETIME, "it closed early");
    lab.finish()
}

#[tokio::test]
async fn direct_access_keeps_an_idle_http_connection() -> Result<()> {
    /// Longer than an inbound accepts requests on a busy mTLS connection.
    const IDLE: Duration = Duration::from_secs(40);

    require!(Namespaces, Binary("nft"), Binary("curl"));
    let DirectConnection { lab, mut stream } = connect_directly().await?;
    let request = b"GET / HTTP/1.1\r\nhost: api\r\n\r\n";
    stream.write_all(request).await?;

    let mut responses = Vec::new();
    let closed = timeout(IDLE, stream.read_to_end(&mut responses)).await;
    ensure!(closed.is_err(), "the idle connection was closed");

    // A long response could lose its end if the connection closed after it. A short one asks the client to reconnect.
    let padding = "a".repeat(70 << 10);
    let long = format!("GET /?headers HTTP/1.1\r\nhost: api\r\npadding: {padding}\r\n\r\n");
    stream.write_all(long.as_bytes()).await?;
    stream.write_all(request).await?;
    timeout(IDLE, stream.read_to_end(&mut responses)).await??;
    assert_eq!(String::from_utf8(responses)?.matches("200 OK").count(), 3);
    lab.finish()
}

/// Sends a request, and returns the response of the demo application or of a proxy.
async fn exchange(stream: &mut tokio::net::TcpStream) -> Result<String> {
    stream.write_all(b"GET /?headers HTTP/1.1\r\nhost: api\r\n\r\n").await?;

    let mut response = Vec::new();
    while !response.ends_with(b"}") && stream.read_buf(&mut response).await? > 0 {}
    Ok(String::from_utf8(response)?)
}

#[tokio::test]
async fn direct_caller_notices_neither_mtls_nor_its_end() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let DirectConnection { lab, mut stream } = connect_directly().await?;
    let response = exchange(&mut stream).await?;
    ensure!(response.contains("x-forwarded-client-cert"), "{response}");
    ensure!(response.contains(r#""x-forwarded-proto":"http""#), "{response}");

    let disable = lab.cli("apply --disable-mtls --wait -f -").stdin("{type: Mesh, name: default}");
    disable.ok().await?;
    let response = exchange(&mut stream).await?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    lab.finish()
}

#[tokio::test]
async fn direct_access_to_a_local_address_does_not_loop() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let web = Workload::new("web").transparent_with(json!({"directAccessServices": ["*"]}));
    let lab = Lab::namespaces(Topology::new().zone("solo", 1).workload("solo", web)).await?;
    for (node, host) in [("solo", 1), ("web", 2)] {
        let address = format!("addr add 192.0.2.{host}/24 dev eth0");
        lab.network(node)?.configure("ip -batch -", &address)?;
    }
    let inbound = json!({"port": 9999, "tags": {"kuma.io/service": "other"}});
    let networking = json!({"address": "192.0.2.2", "inbound": [inbound]});
    let labels = json!({"higuma.io/starting": "false"});
    let other =
        json!({"type": "Dataplane", "name": "other", "labels": labels, "networking": networking});
    lab.apply(&other.to_string()).await?;
    let opened = eventually("the call reaches the listener", || async {
        assert_refused(&lab, "solo", "192.0.2.2:9999").await?;
        let stats = lab.envoy_stats("web", "direct_access_other.upstream_cx_total$").await?;
        stats.into_values().find(|count| *count > 0).context("no connection yet")
    });
    assert_eq!(opened.await?, 1);
    lab.finish()
}

mod long {
    use super::*;

    /// Both ends of a TCP connection from `web` to `db`.
    struct Connection {
        lab: Lab,
        client: tokio::net::TcpStream,
        server: tokio::net::TcpStream,
    }

    async fn connect_to_database() -> Result<Connection> {
        let database = Workload::new("db").tag("kuma.io/protocol", "tcp").without_app();
        let topology = Topology::new()
            .zone("solo", 1)
            .manifests(&[MTLS_MESH, ALLOW_ALL])
            .workload("solo", Workload::new("web").transparent())
            .workload("solo", database.transparent());
        let lab = Lab::namespaces(topology).await?;

        let listener = lab.network("db")?.endpoint(([0, 0, 0, 0], 8080)).listen()?;
        wait_eq("the endpoints", 1, async || {
            let stats = lab.envoy_stats("web", "^cluster.db.membership_healthy$").await?;
            Ok(stats.values().sum::<u64>())
        })
        .await?;
        let address = resolve(&lab, "web", "db.mesh").await?;
        let mut client = lab.network("web")?.endpoint((address, 80)).connect().await?;
        client.write_u8(1).await?;
        let server = accept_caller(&listener).await?;
        Ok(Connection { lab, client, server })
    }

    #[tokio::test]
    async fn late_reply_reaches_a_client_that_has_closed_its_sending_side() -> Result<()> {
        /// By default, the kernel tracks such a connection for 60 s.
        const DELAY: Duration = Duration::from_secs(70);

        require!(Namespaces, Binary("nft"), Binary("dig"));
        let Connection { lab, mut client, mut server } = connect_to_database().await?;

        client.shutdown().await?;
        ensure!(timeout(DELAY, client.read_u8()).await.is_err(), "the connection closed");
        server.write_u8(2).await?;
        assert_eq!(timeout(HANG_TIMEOUT, client.read_u8()).await??, 2);
        lab.finish()
    }

    #[tokio::test]
    async fn connection_survives_a_short_outage_and_closes_at_both_ends_after_a_long_one()
    -> Result<()> {
        const SHORT_OUTAGE: Duration = Duration::from_secs(20);

        require!(Namespaces, Binary("nft"), Binary("dig"));
        let Connection { lab, mut client, mut server } = connect_to_database().await?;

        // The reply acknowledges the caller's data, so only its probes can close the connection.
        server.write_u8(2).await?;
        client.read_u8().await?;
        lab.partition("web", "db")?;
        ensure!(timeout(SHORT_OUTAGE, client.read_u8()).await.is_err(), "the connection closed");
        lab.heal()?;

        // This does the same for the server.
        client.write_u8(3).await?;
        assert_eq!(timeout(HANG_TIMEOUT, server.read_u8()).await??, 3);
        lab.partition("web", "db")?;
        ensure!(timeout(HANG_TIMEOUT, client.read_u8()).await?.is_err());
        lab.heal()?;
        ensure!(timeout(HANG_TIMEOUT, server.read_u8()).await?.is_err());
        lab.finish()
    }
}
