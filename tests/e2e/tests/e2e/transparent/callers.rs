//! How the callers of a transparent proxy's inbounds reach the application, and what it sees of them.

use std::io::Write as _;
use std::net::{IpAddr, Ipv6Addr, TcpStream};

use higuma_e2e::*;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::install::mesh_with_mode;
use crate::support::{ExecExt as _, assert_omits, wait_eq};

const INSTALL: &str = "install transparent-proxy --proxy-user 5678 --no-persist";
const SECOND_IPV4: &str = "10.77.1.201";
const IPV6: &str = "fd00::2";
/// The host gets these addresses only after its proxy has started.
const LATE_IPV4: &str = "10.77.1.202";
const LATE_IPV6: &str = "fd00::4";

/// Common rules of a host, which would keep the proxy's source address from being translated, or replace it.
const HOST_RULES: [&str; 2] = [
    "table inet untracked {
        chain output { type filter hook output priority raw; oif lo notrack; }
        chain prerouting { type filter hook prerouting priority raw; iif lo notrack; }
    }",
    "table inet gateway {
        chain postrouting { type nat hook postrouting priority srcnat; masquerade; }
    }",
];

/// An inbound of the workload `db`, whose application listens on all addresses.
struct Inbound {
    port: u16,
    /// Empty for the Dataplane's address.
    address: &'static str,
    service_address: &'static str,
    /// The address at which the application must see its callers.
    caller: &'static str,
}

const INBOUNDS: [Inbound; 6] = [
    Inbound { port: 7000, address: "", service_address: SECOND_IPV4, caller: "127.0.0.6" },
    Inbound { port: 7001, address: "", service_address: "fd00::3", caller: "100::6" },
    Inbound { port: 7002, address: IPV6, service_address: SECOND_IPV4, caller: "127.0.0.6" },
    Inbound { port: 7003, address: IPV6, service_address: "", caller: "100::6" },
    Inbound { port: 7004, address: "", service_address: LATE_IPV4, caller: "127.0.0.6" },
    Inbound { port: 7005, address: "", service_address: LATE_IPV6, caller: "100::6" },
];

fn database() -> Workload {
    let mut inbounds = Vec::new();
    for inbound in &INBOUNDS {
        inbounds.push(json!({
            "port": inbound.port,
            "address": inbound.address,
            "serviceAddress": inbound.service_address,
            "tags": {"kuma.io/service": format!("db-{}", inbound.port)},
        }));
    }

    let networking = json!({
        "address": "$ADDRESS",
        "inbound": inbounds,
        "transparentProxying": {"redirectPortInbound": 15_006, "redirectPortOutbound": 15_001},
    });
    let document =
        json!({"type": "Dataplane", "mesh": "default", "name": "db", "networking": networking});
    Workload::new("db").transparent().dataplane(document).without_app()
}

/// Applications may trust `::1` and their host's addresses, as with `samehost` in `pg_hba.conf`.
#[tokio::test]
async fn application_does_not_see_its_callers_as_its_own_host() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology = Topology::new()
        .zone("peer", 1)
        .workload("peer", database())
        .manifests(&[&mesh_with_mode("PERMISSIVE")]);
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.network("db")?;
    let addresses = format!(
        "addr add {SECOND_IPV4}/16 dev eth0
         addr add {IPV6}/64 dev eth0 nodad
         addr add fd00::3/64 dev eth0 nodad"
    );
    host.configure("ip -batch -", &addresses)?;
    lab.network("peer")?.configure("ip -batch -", "addr add fd00::1/64 dev eth0 nodad")?;

    let mut applications = Vec::new();
    for inbound in &INBOUNDS {
        applications.push(host.endpoint((Ipv6Addr::UNSPECIFIED, inbound.port)).listen()?);
    }
    lab.up().await?;
    wait_for_healthy_inbounds(&lab, 4).await?;
    let late = format!("addr add {LATE_IPV4}/16 dev eth0\naddr add {LATE_IPV6}/64 dev eth0 nodad");
    host.configure("ip -batch -", &late)?;
    wait_for_healthy_inbounds(&lab, 6).await?;

    check_callers(&lab, &applications).await?;
    for rules in HOST_RULES {
        host.configure("nft -f -", rules)?;
        check_callers(&lab, &applications).await?;
    }
    host.configure("nft -f -", "delete table inet gateway")?;
    check_port_reuse(&lab, &applications[0]).await?;

    // The address of the callers is no way into the host.
    lab.network("peer")?.configure("ip -batch -", &format!("route add 100::6 via {IPV6}"))?;
    let _ssh = host.endpoint((Ipv6Addr::UNSPECIFIED, 22)).listen()?;
    let intruder = curl(&lab, "peer", "[100::6]:22").args(["--connect-timeout", "1", "--verbose"]);
    let output = intruder.run().await?;
    ensure!(output.stderr.contains("Trying") && !output.stderr.contains("> GET"), "{output}");

    host.configure("ip -batch -", "route del local 100::6 dev lo table local")?;
    lab.wait_for_log("db-dp", "IPv6 calls fail, because applications cannot reply").await?;
    wait_for_healthy_inbounds(&lab, 3).await?;
    lab.cli_on("db", INSTALL).ok().await?;
    wait_for_healthy_inbounds(&lab, 6).await?;

    set_sysctl(&lab, "db", "ipv6/conf/lo/disable_ipv6", 1).await?;
    lab.wait_for_log("db-dp", "IPv6 calls fail, because the host uses IPv6").await?;
    wait_for_healthy_inbounds(&lab, 3).await?;
    let remedy = "set net.ipv6.conf.lo.disable_ipv6 to 0";
    lab.cli_on("db", &format!("{INSTALL} --wait")).fails(1, remedy).await?;

    // After a reload of the firewall, the unit must still protect the host.
    host.configure("nft -f -", "flush ruleset")?;
    lab.cli_on("db", INSTALL).ok().await?.assert_stderr(remedy);
    lab.exec("db", "nft").args(["list", "tables"]).prints("higuma").await?;

    set_sysctl(&lab, "db", "ipv6/conf/lo/disable_ipv6", 0).await?;
    lab.cli_on("db", INSTALL).ok().await?;
    wait_for_healthy_inbounds(&lab, 6).await?;
    check_callers(&lab, &applications).await?;

    host.configure("ip -batch -", &format!("addr del {SECOND_IPV4}/16 dev eth0"))?;
    lab.wait_for_log("db-dp", "the host no longer has its serviceAddress").await?;
    lab.finish()
}

#[tokio::test]
async fn proxy_reports_ipv6_that_was_enabled_after_its_start() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology =
        Topology::new().zone("peer", 1).workload("peer", Workload::new("vm").transparent());
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    set_sysctl(&lab, "vm", "ipv6/conf/all/disable_ipv6", 1).await?;
    lab.up().await?;

    set_sysctl(&lab, "vm", "ipv6/conf/all/disable_ipv6", 0).await?;
    lab.network("vm")?.configure("ip -batch -", &format!("addr add {IPV6}/64 dev eth0 nodad"))?;
    lab.wait_for_log("vm-dp", "the host got IPv6 after the proxy had started").await?;
    lab.finish()
}

/// Checks that the proxy's socket has a loopback address, for which the kernel reuses the ports of closed connections.
/// Otherwise all callers together could open only about 470 connections per second.
async fn check_port_reuse(lab: &Lab, application: &TcpListener) -> Result<()> {
    let inbound = lab.endpoint("peer", "db", INBOUNDS[0].port)?;
    let mut client = inbound.connect().await?;
    client.write_all(b"plaintext").await?;
    let _connection = timeout(HANG_TIMEOUT, application.accept()).await??;

    let destination = format!("{SECOND_IPV4}:{}", INBOUNDS[0].port);
    let sockets = lab.exec("db", "ss").args(["-nt", "state", "established", "dst", &destination]);
    sockets.ok().await?.assert_stdout("127.0.0.6:");
    Ok(())
}

async fn check_callers(lab: &Lab, applications: &[TcpListener]) -> Result<()> {
    for (inbound, application) in INBOUNDS.iter().zip(applications) {
        let address: IpAddr = match inbound.address {
            "" => lab.address("db")?.into(),
            address => address.parse()?,
        };
        let mut client =
            lab.network("peer")?.enter(|| TcpStream::connect((address, inbound.port)))?;
        client.write_all(b"plaintext")?;

        let (_, caller) = timeout(HANG_TIMEOUT, application.accept()).await??;
        assert_eq!(caller.ip().to_canonical().to_string(), inbound.caller, "{}", inbound.port);
    }
    Ok(())
}

/// Waits until the proxy of `db` knows `count` endpoints of its own services.
async fn wait_for_healthy_inbounds(lab: &Lab, count: u64) -> Result<()> {
    let healthy = async || {
        let stats = lab.envoy_stats("db", "db-[0-9]*.membership_healthy$").await?;
        Ok(stats.values().sum::<u64>())
    };
    wait_eq("the number of healthy inbounds", count, &healthy).await
}

async fn set_sysctl(lab: &Lab, node: &str, name: &str, value: u32) -> Result<()> {
    let script = format!("echo {value} >/proc/sys/net/{name}");
    lab.exec(node, "sh").args(["-c", &script]).ok().await?;
    Ok(())
}

/// Starts handshakes from the ports 20000 to 20199.
const ABANDON_HANDSHAKES: &str = r#"
import socket, sys
for port in range(20000, 20200):
    connection = socket.socket()
    connection.setblocking(False)
    connection.bind(("", port))
    connection.connect_ex((sys.argv[1], 8080))
    connection.close()
"#;

/// Closes a connection that looks like the one whose end tells the rules that the agent has exited.
const FORGE_EXIT: &str = r#"
import socket
listener = socket.create_server(("127.150.6.8", 0))
connection = socket.create_connection(listener.getsockname())
connection.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 1)
connection.close()
"#;

const IGNORE_REPLIES: &str = "table inet flood {
    chain input { type filter hook input priority 0; tcp dport 20000-20199 drop; }
}";

#[tokio::test]
async fn syn_flood_does_not_block_the_inbounds() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"), Binary("python3"));
    let topology = Topology::new()
        .zone("peer", 1)
        .workload("peer", Workload::new("vm").transparent())
        .manifests(&[&mesh_with_mode("PERMISSIVE")]);
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    set_sysctl(&lab, "vm", "core/somaxconn", 4).await?;
    lab.up().await?;

    let vm = lab.address("vm")?.to_string();
    lab.network("peer")?.configure("nft -f -", IGNORE_REPLIES)?;

    // The kernel soon expires the handshakes of a full backlog, so a slow attempt may need no cookie.
    eventually("a call gets through with a SYN cookie", || async {
        lab.exec("peer", "python3").args(["-c", ABANDON_HANDSHAKES, &vm]).ok().await?;
        curl(&lab, "peer", &format!("{vm}:8080")).args(["--fail"]).ok().await?;

        let counter = lab.exec("vm", "nstat").args(["-asz", "TcpExtSyncookiesRecv"]).ok().await?;
        let received = counter.stdout.split_whitespace().nth(2);
        ensure!(received.is_some_and(|count| count != "0"), "the call used none: {counter}");
        Ok(())
    })
    .await?;

    let list = || lab.exec("vm", "nft").args(["list", "set", "inet", "higuma", "listening"]);
    eventually("outbound connections get cookies too", || list().prints("ipv4 . 15001")).await?;

    // Another user could take the ports after a crash. The flag must not just expire.
    let keep_flag = "add element inet higuma running { host }
                     delete element inet higuma running { host }
                     add element inet higuma running { host timeout 1h }";
    lab.pause("vm-dp")?;
    lab.network("vm")?.configure("nft -f -", keep_flag)?;
    let list = || lab.exec("vm", "nft").args(["list", "set", "inet", "higuma", "running"]);
    lab.exec("vm", "python3").args(["-c", FORGE_EXIT]).ok().await?;
    list().prints("elements").await?;

    lab.kill("vm-dp").await?;
    let flag = list().ok().await?;
    ensure!(!flag.stdout.contains("elements"), "{flag}");
    lab.finish()
}

/// The agent checks its ports long before Envoy binds them.
#[tokio::test]
async fn proxy_exits_if_another_process_takes_its_port_while_it_starts() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology = Topology::new().zone("peer", 1).workload("peer", Workload::new("other"));
    let lab = Lab::namespaces(topology).await?;
    lab.add("peer", Workload::new("vm").transparent())?;

    lab.pause("remote-peer")?;
    lab.spawn("vm").await?;
    lab.wait_for_log("vm-dp", "starting proxy").await?;
    let _impostor = lab.local("vm", 15_001)?.listen()?;
    lab.resume("remote-peer")?;

    assert_eq!(lab.wait_exit("vm-dp").await?, Some(1));
    let log = lab.log("vm-dp")?;
    ensure!(log.contains("Envoy failed to listen on 127.0.0.1:15001"), "{log}");
    assert_omits(&log, "Envoy is ready");
    lab.finish()
}

/// Prints the first byte of the answer to a TLS handshake. Its arguments are an address, a port and an ALPN protocol.
const START_HANDSHAKE: &str = r#"
import socket, ssl, sys
context = ssl.create_default_context()
context.set_alpn_protocols(sys.argv[3:])
hello = ssl.MemoryBIO()
try:
    context.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="admin{mesh=default}").do_handshake()
except ssl.SSLWantReadError:
    connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=30)
    connection.sendall(hello.read())
try:
    print(connection.recv(1).hex() or "closed")
except ConnectionResetError:
    print("closed")
"#;

/// A permissive inbound would pass that handshake to its application, although a firewall keeps the client out.
#[tokio::test]
async fn ingress_forwards_only_the_handshakes_of_proxies() -> Result<()> {
    /// The content type of a TLS handshake record.
    const SERVER_HELLO: &str = "16";

    require!(Namespaces, Binary("nft"), Binary("python3"));
    let admin = Workload::new("admin").tag("kuma.io/protocol", "tcp").transparent();
    let topology = Topology::new()
        .globals(1)
        .zone("west", 1)
        .ingress("west")
        .workload("west", admin)
        .manifests(&[&mesh_with_mode("PERMISSIVE")]);
    let lab = Lab::namespaces(topology).await?;

    let ingress = lab.address("ingress-west")?.to_string();
    let handshake = |protocol: &str| {
        lab.exec("west", "python3").args(["-c", START_HANDSHAKE, &ingress, "10001", protocol])
    };
    eventually("the inbound answers a proxy", || handshake("kuma").prints(SERVER_HELLO)).await?;
    handshake("http/1.1").prints("closed").await?;
    lab.finish()
}
