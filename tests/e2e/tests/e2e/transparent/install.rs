//! `higuma install transparent-proxy` on a host without a proxy, where redirected connections fail.

use std::net::Ipv4Addr;
use std::process::Stdio;

use higuma_e2e::*;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::timeout;

use super::instance;
use crate::support::{ExecExt as _, assert_omits, wait_eq, wait_output};

const INSTALL: &str = "install transparent-proxy --proxy-user 5678";

/// Returns two hosts, on which nothing runs.
async fn hosts() -> Result<Lab> {
    let topology = Topology::new().zone("peer", 1).workload("peer", Workload::new("vm"));
    Lab::temporary(topology, Namespaces::new()?).await
}

async fn state(lab: &Lab) -> Result<String> {
    let script =
        "nft list ruleset && ip -4 route show table all && ip -6 route show table local 100::6";
    Ok(lab.exec("vm", "sh").args(["-c", script]).ok().await?.stdout)
}

#[tokio::test]
async fn install_is_atomic_and_reversible() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let lab = hosts().await?;
    lab.network("vm")?.configure("nft -f -", "table inet own { chain input { counter; }; }")?;
    let original = state(&lab).await?;

    lab.cli_on("vm", &format!("{INSTALL} --dry-run"))
        .ok()
        .await?
        .assert_stdout("redirect to :15001");
    let unprivileged = lab.exec("vm", "setpriv").args(["--bounding-set=-net_admin"]);
    let unprivileged = unprivileged.args([binary()?]).args(INSTALL.split(' '));
    unprivileged.exits(1).await?.assert_stderr("CAP_NET_ADMIN");
    let as_root = lab.cli_on("vm", "install transparent-proxy --proxy-user root");
    as_root.exits(1).await?.assert_stderr("must not be root");
    assert_eq!(state(&lab).await?, original);

    lab.network("vm")?.configure("ip -batch -", "route add 250.1.0.0/24 dev eth0")?;
    lab.cli_on("vm", INSTALL).fails(1, "routes 250.1.0.0/24 through eth0").await?;
    lab.network("vm")?.configure("ip -batch -", "route del 250.1.0.0/24")?;
    assert_eq!(state(&lab).await?, original);

    lab.cli_on("vm", INSTALL).ok().await?;
    let installed = state(&lab).await?;
    let route = |address| lab.exec("vm", "ip").args(["route", "get", address]).run();
    route("255.255.255.254").await?.assert_stdout("dev lo");
    assert_omits(&route("255.255.255.255").await?.stdout, "dev lo");
    lab.cli_on("vm", &format!("{INSTALL} --standby"))
        .ok()
        .await?
        .assert_stdout("nothing was changed");
    let save_and_restore = "nft list ruleset >saved.nft && nft flush ruleset && nft -f saved.nft";
    lab.exec("vm", "sh").args(["-c", save_and_restore]).ok().await?;
    assert_eq!(state(&lab).await?, installed);
    lab.cli_on("vm", &format!("{INSTALL} --exclude-inbound-ports 10-30,20-40")).ok().await?;
    assert_ne!(state(&lab).await?, installed);
    lab.cli_on("vm", INSTALL).ok().await?;
    assert_eq!(state(&lab).await?, installed);
    let dp = "dp run --service web --transparent --cp 127.0.0.1:5678";
    lab.cli_on("vm", dp).exits(1).await?.assert_stderr("does not redirect traffic to user 0");
    let as_proxy = lab.exec("vm", "setpriv").args(["--reuid=5678"]).args([binary()?]);
    let as_proxy = as_proxy.args(dp.split(' ')).args(["--dns-port=15099"]);
    as_proxy.exits(1).await?.assert_stderr("with --dns-port 15099");

    for outcome in ["removed", "was not installed"] {
        lab.cli_on("vm", "uninstall transparent-proxy").ok().await?.assert_stdout(outcome);
        assert_eq!(state(&lab).await?, original);
    }
    lab.cli_on("vm", dp).exits(1).await?.assert_stderr("does not redirect traffic");
    check_nonlocal_bind(&lab).await?;

    let with_saved_copy = "mount -t tmpfs tmpfs /var/lib && mkdir /var/lib/nftables && \
                           cp saved.nft /var/lib/nftables && exec \"$0\" uninstall transparent-proxy";
    let uninstall = lab.exec("vm", "unshare").args(["--mount", "sh", "-c", with_saved_copy]);
    uninstall.args([binary()?]).fails(1, "/var/lib/nftables/saved.nft has a copy").await?;

    for program in ["iptables-nft", "iptables-legacy"] {
        let chain =
            |action| lab.exec("vm", program).args(["-t", "nat", action, "KUMA_MESH_OUTBOUND"]);
        chain("-N").ok().await?;
        let before = state(&lab).await?;
        lab.cli_on("vm", INSTALL).exits(1).await?.assert_stderr("kumactl uninstall");
        assert_eq!(state(&lab).await?, before);
        chain("-X").ok().await?;
    }
    lab.finish()
}

/// A resolver on another host must not count as local just because its address can be bound.
async fn check_nonlocal_bind(lab: &Lab) -> Result<()> {
    lab.set_resolv_conf("vm", &format!("nameserver {}\n", lab.address("peer")?))?;
    let dry_run = format!("{INSTALL} --dry-run");
    let expected = lab.cli_on("vm", &dry_run).ok().await?.stdout;

    let enable = "echo 1 >/proc/sys/net/ipv4/ip_nonlocal_bind";
    lab.exec("vm", "sh").args(["-c", enable]).ok().await?;
    assert_eq!(lab.cli_on("vm", &dry_run).ok().await?.stdout, expected);
    Ok(())
}

#[tokio::test]
async fn warns_about_what_the_rules_would_break() -> Result<()> {
    const CONTROL_PLANE: &str = "a control plane runs on this host";
    const RESOLVER: &str = "mesh names will not resolve";

    require!(Namespaces);
    let lab = hosts().await?;
    lab.start("remote-peer").await?;
    let warnings = async |node: &str, flags: &str| {
        let output = lab.cli_on(node, &format!("{INSTALL} --dry-run {flags}")).ok().await?;
        anyhow::Ok(output.stderr)
    };

    let shared = warnings("remote-peer", "").await?;
    let warning = shared.lines().find(|line| line.contains(CONTROL_PLANE)).context("no warning")?;
    let (_, flags) = warning.split_once(", add ").context("no flags")?;
    ensure!(flags.contains("--exclude-users 0") && flags.contains("5678"), "{warning}");
    assert_omits(&warnings("remote-peer", flags).await?, CONTROL_PLANE);
    assert_omits(&warnings("vm", "").await?, CONTROL_PLANE);

    let remote = format!("nameserver {}\n", lab.address("peer")?);
    lab.set_resolv_conf("vm", &format!("{remote}nameserver 127.0.0.1\n"))?;
    ensure!(warnings("vm", "").await?.contains(RESOLVER));
    lab.set_resolv_conf("vm", &format!("nameserver 127.0.0.1\n{remote}"))?;
    assert_omits(&warnings("vm", "").await?, RESOLVER);
    lab.finish()
}

#[tokio::test]
async fn warns_about_a_second_proxy_in_either_order() -> Result<()> {
    const NEIGHBOR: &str = "another proxy runs on this host";

    require!(Namespaces, Binary("nft"));
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("plain"))
        .workload("solo", Workload::new("joined").transparent());
    let lab = Lab::namespaces(topology).await?;

    let dry_run = format!("{INSTALL} --dry-run");
    let warned = lab.cli_on("plain", &dry_run).ok().await?;
    warned.assert_stderr(NEIGHBOR);
    warned.assert_stderr("first run it as user 5678, and add --exclude-inbound-ports");
    assert_omits(&lab.cli_on("joined", &dry_run).ok().await?.stderr, NEIGHBOR);

    // It warns before it finds that its address belongs to another host.
    let arguments = std::fs::read_to_string(format!("/proc/{}/cmdline", lab.pid("plain-dp")?))?;
    let mut arguments = arguments.split_terminator('\0');
    let second = lab.exec("joined", arguments.next().context("no program")?).args(arguments);
    let mut second = second.into_command()?.stderr(Stdio::piped()).spawn()?;
    let mut log = BufReader::new(second.stderr.take().context("no log")?).lines();
    loop {
        let line = timeout(HANG_TIMEOUT, log.next_line()).await??.context("no warning")?;
        if line.contains("this host has a transparent proxy") {
            return Ok(());
        }
    }
}

#[tokio::test]
async fn excluded_and_open_connections_bypass_the_proxy() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let lab = hosts().await?;
    let listen = |node, port| anyhow::Ok(lab.endpoint(node, node, port)?.listen()?);
    let (inbound, outbound) = (listen("vm", 80)?, listen("peer", 80)?);
    let _listeners =
        [listen("vm", 22)?, listen("vm", 2222)?, listen("vm", 9100)?, listen("peer", 443)?];
    let mut open = [
        (lab.endpoint("peer", "vm", 80)?.connect().await?, inbound.accept().await?.0),
        (lab.endpoint("vm", "peer", 80)?.connect().await?, outbound.accept().await?.0),
    ];

    let peer = lab.address("peer")?;
    for (flags, inbound, outbound) in [
        (String::new(), &[22, 2222][..], &[][..]),
        (
            "--exclude-inbound-ports 9000-9100 --exclude-outbound-ports 443".into(),
            &[22, 2222, 9100],
            &[443],
        ),
        (format!("--redirect-ssh --exclude-outbound-networks {peer}/24,::/0"), &[], &[80, 443]),
        (format!("--exclude-inbound-networks {peer}"), &[22, 80, 2222, 9100], &[]),
        ("--no-inbound --exclude-users root".into(), &[22, 80, 2222, 9100], &[80, 443]),
    ] {
        let install = lab.cli_on("vm", &format!("{INSTALL} {flags}"));
        install.env("SSH_CONNECTION", "192.0.2.1 50000 192.0.2.2 2222").ok().await?;
        for (from, to, ports, expected) in [
            ("peer", "vm", &[22, 80, 2222, 9100][..], inbound),
            ("vm", "peer", &[80, 443], outbound),
        ] {
            for port in ports {
                let is_open = lab.endpoint(from, to, *port)?.connect().await.is_ok();
                assert_eq!(is_open, expected.contains(port), "{to}:{port} with {flags:?}");
            }
        }
        for (client, server) in &mut open {
            client.write_u8(1).await?;
            assert_eq!(server.read_u8().await?, 1);
        }
    }
    lab.finish()
}

const FTP_HELPER: &str = r#"table inet firewall {
    ct helper ftp { type "ftp" protocol tcp; }
    chain output { type filter hook output priority 0; tcp dport 21 ct helper set "ftp"; }
}"#;

#[tokio::test]
async fn connection_that_a_helper_expects_bypasses_the_proxy() -> Result<()> {
    const DATA_PORT: u16 = 100 * 256;

    require!(Namespaces, Binary("nft"));
    let lab = hosts().await?;
    lab.network("vm")?.configure("nft -f -", FTP_HELPER)?;
    lab.cli_on("vm", &format!("{INSTALL} --exclude-outbound-ports 21")).ok().await?;
    let control = lab.endpoint("peer", "peer", 21)?.listen()?;
    let _data = lab.endpoint("peer", "peer", DATA_PORT)?.listen()?;
    let data = lab.endpoint("vm", "peer", DATA_PORT)?;
    ensure!(data.connect().await.is_err(), "the connection bypassed the proxy");

    let mut client = BufReader::new(lab.endpoint("vm", "peer", 21)?.connect().await?).lines();
    let (mut server, _) = control.accept().await?;
    let address = lab.address("peer")?.to_string().replace('.', ",");
    for reply in ["220 Ready", &format!("227 Entering Passive Mode ({address},100,0)")] {
        server.write_all(format!("{reply}\r\n").as_bytes()).await?;
        client.next_line().await?;
    }
    data.connect().await?;
    lab.finish()
}

/// Sends a bare ACK that the kernel drops without a reset, then connects from the same port.
const STRAY_ACK: &str = r#"
import socket, struct, sys
source, target, port = sys.argv[1], sys.argv[2], int(sys.argv[3])
segment = struct.pack("!HHIIBBHHH", 40000, port, 1, 1, 10 << 4, 0x10, 1000, 0, 0) + b"\1\1\x13\x12" + b"x" * 16
pseudo = socket.inet_aton(source) + socket.inet_aton(target) + struct.pack("!HH", 6, len(segment))
checksum = 0xFFFF - sum(struct.unpack("!26H", pseudo + segment)) % 0xFFFF
raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP)
raw.sendto(segment[:16] + struct.pack("!H", checksum) + segment[18:], (target, 0))
socket.create_connection((target, port), timeout=2, source_address=(source, 40000))
"#;

#[tokio::test]
async fn redirection_cannot_be_bypassed_or_intercepted() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("python3"), Binary("curl"));
    let lab = hosts().await?;
    lab.cli_on("vm", INSTALL).ok().await?;
    let _application = lab.endpoint("vm", "vm", 80)?.listen()?;
    let (peer, vm) = (lab.address("peer")?.to_string(), lab.address("vm")?.to_string());
    let attack = lab.exec("peer", "python3").args(["-c", STRAY_ACK, &peer, &vm, "80"]);
    attack.exits(1).await?.assert_stderr("timed out");

    let _impostor = lab.local("vm", 15_001)?.listen()?;
    let call = curl(&lab, "vm", "240.1.2.3").args(["--connect-timeout", "1", "--verbose"]);
    let output = call.run().await?;
    ensure!(output.stderr.contains("Trying") && !output.stderr.contains("> GET"), "{output}");
    lab.finish()
}

/// A listener with a full queue answers with SYN cookies, which have no owner.
#[tokio::test]
async fn syn_cookies_do_not_let_another_user_intercept_connections() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let lab = hosts().await?;
    lab.cli_on("vm", INSTALL).ok().await?;
    let always_use_cookies = "echo 2 >/proc/sys/net/ipv4/tcp_syncookies";
    lab.exec("vm", "sh").args(["-c", always_use_cookies]).ok().await?;

    let _outbound_impostor = lab.local("vm", 15_001)?.listen()?;
    let _inbound_impostor = lab.endpoint("vm", "vm", 15_006)?.listen()?;
    let vm = lab.address("vm")?.to_string();
    for (client, server) in [("vm", "240.1.2.3"), ("peer", &vm)] {
        let call = curl(&lab, client, server).args(["--connect-timeout", "1", "--verbose"]);
        let output = call.run().await?;
        ensure!(output.stderr.contains("Trying") && !output.stderr.contains("> GET"), "{output}");
    }

    lab.cli_on("vm", INSTALL).fails(1, "set net.ipv4.tcp_syncookies to 1").await?;
    lab.finish()
}

#[tokio::test]
async fn proxy_refuses_addresses_that_do_not_suit_its_application() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let lab = hosts().await?;
    let network = lab.network("vm")?;
    network.configure("ip -batch -", "addr add fd00::2/64 dev eth0 nodad")?;
    lab.cli_on("vm", &format!("{INSTALL} --standby")).ok().await?;

    let dp = "dp run --service web --port 8080 --transparent --cp [fd00::1]:5678";
    for address in [Ipv4Addr::UNSPECIFIED, lab.address("vm")?] {
        let _application = network.endpoint((address, 8080)).listen()?;

        for command in [dp, &format!("{dp} --address fd00::2")] {
            let as_proxy = lab.exec("vm", "setpriv").args(["--reuid=5678"]).args([binary()?]);
            let output = as_proxy.args(command.split(' ')).exits(1).await?;
            output.assert_stderr("set --address to an IPv4 address");
        }
    }

    for (address, error) in
        [("0.0.0.0", "omit it"), ("::", "omit it"), ("::ffff:10.0.0.1", "use 10.0.0.1")]
    {
        let as_proxy = lab.exec("vm", "setpriv").args(["--reuid=5678"]).args([binary()?]);
        let command = as_proxy.args(dp.split(' ')).args(["--service-address", address]);
        command.fails(1, error).await?;
    }

    check_outbound_addresses(&lab).await?;
    lab.finish()
}

/// Checks that a transparent proxy rejects the outbounds that only worked without redirection.
async fn check_outbound_addresses(lab: &Lab) -> Result<()> {
    for (address, error) in [
        ("0.0.0.0", "port 6379 of all other hosts"),
        ("::", "port 6379 of all other hosts"),
        ("fd00::2", "cannot listen on fd00::2"),
    ] {
        let dataplane = json!({"type": "Dataplane", "mesh": "default", "name": "web", "networking": {
            "address": "fd00::2",
            "gateway": {"tags": {"kuma.io/service": "web"}},
            "outbound": [{"address": address, "port": 6379, "tags": {"kuma.io/service": "cache"}}],
            "transparentProxying": {"redirectPortInbound": 15006, "redirectPortOutbound": 15001},
        }});
        lab.write("web.json", &dataplane.to_string())?;
        let run = "dp run --dataplane-file web.json --cp [fd00::1]:5678";
        lab.cli_on("vm", run).fails(1, error).await?;
    }
    Ok(())
}

/// Connects from a fixed port, and forgets the connection as in a power failure.
const FORGETFUL_CLIENT: &str = r#"
import socket, sys
TCP_REPAIR = 19
connection = socket.create_connection((sys.argv[1], 80), timeout=2, source_address=("", 700))
connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
"#;

const LISTEN_AS_PROXY: &str = r#"
import os, signal, socket
os.setuid(5678)
listener = socket.create_server(("", 15006))
signal.pause()
"#;

#[tokio::test]
async fn client_can_reuse_the_port_of_a_forgotten_connection() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("python3"));
    let lab = hosts().await?;
    let vm = lab.address("vm")?.to_string();
    let connect = || lab.exec("peer", "python3").args(["-c", FORGETFUL_CLIENT, &vm]).ok();

    let _application = lab.endpoint("vm", "vm", 80)?.listen()?;
    lab.cli_on("vm", &format!("{INSTALL} --standby")).ok().await?;
    connect().await?;

    lab.cli_on("vm", INSTALL).ok().await?;
    let _proxy = lab.exec("vm", "python3").args(["-c", LISTEN_AS_PROXY]).into_command()?.spawn()?;
    eventually("the client connects again", connect).await?;
    lab.finish()
}

#[tokio::test]
async fn forwarded_port_bypasses_the_proxy_only_if_excluded() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("python3"));
    let lab = hosts().await?;
    for _ in 0..2 {
        let output = lab.cli_on("vm", INSTALL).ok().await?;
        ensure!(!output.stderr.contains("forwards ports"), "{output}");
    }

    // The peer also stands for the container.
    let _container = lab.endpoint("peer", "peer", 80)?.listen()?;
    let publish = format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward
         iptables -t nat -A PREROUTING -p tcp --dport 8080 -j DNAT --to-destination {}:80
         iptables -t nat -A POSTROUTING -j MASQUERADE",
        lab.address("peer")?
    );
    lab.exec("vm", "sh").args(["-ec", &publish]).ok().await?;
    let published = lab.endpoint("peer", "vm", 8080)?;
    ensure!(published.connect().await.is_err(), "the connection bypassed the proxy");
    let (peer, vm) = (lab.address("peer")?.to_string(), lab.address("vm")?.to_string());
    let attack = lab.exec("peer", "python3").args(["-c", STRAY_ACK, &peer, &vm, "8080"]);
    attack.exits(1).await?.assert_stderr("timed out");

    let install = lab.cli_on("vm", &format!("{INSTALL} --exclude-inbound-ports 8080"));
    install.ok().await?.assert_stderr("forwards ports");
    published.connect().await?;
    lab.finish()
}

#[tokio::test]
async fn server_at_another_address_of_an_inbound_port_sees_its_clients() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    const OTHER_ADDRESS: [u8; 4] = [10, 77, 1, 201];

    let topology = Topology::new()
        .zone("peer", 1)
        .workload("peer", Workload::new("vm").transparent())
        .manifests(&[&mesh_with_mode("PERMISSIVE")]);
    let lab = Lab::namespaces(topology).await?;
    lab.kill("vm-app").await?;
    lab.network("vm")?.configure("ip -batch -", "addr add 10.77.1.201/16 dev eth0")?;
    let listener = lab.network("vm")?.endpoint((OTHER_ADDRESS, 8080)).listen()?;

    eventually("the server sees its client's address", || async {
        let mut connection = lab.network("peer")?.endpoint((OTHER_ADDRESS, 8080)).connect().await?;
        connection.write_all(b"plaintext").await?;
        let (_, client) = listener.accept().await?;
        ensure!(client == connection.local_addr()?, "it sees {client}");
        Ok(())
    })
    .await?;
    lab.finish()
}

#[tokio::test]
async fn forwarded_ports_follow_the_mtls_mode() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"));
    let topology = Topology::new()
        .zone("peer", 1)
        .workload("peer", Workload::new("vm").transparent())
        .manifests(&[&mesh_with_mode("PERMISSIVE")]);
    let lab = Lab::namespaces(topology).await?;
    let peer = lab.address("peer")?;
    let vm = lab.address("vm")?;

    // The peer also stands for the container.
    let args = "demo-app --bind [::]:80 --service a --version a --zone a --instance container";
    let _container = lab.exec("peer", binary()?).args(args.split(' ')).into_command()?.spawn()?;
    let publish = format!(
        "echo 1 >/proc/sys/net/ipv4/ip_forward
         iptables -t nat -A PREROUTING -p tcp -m multiport --dports 8080,9090,9091 -j DNAT --to {peer}:80
         iptables -t nat -A PREROUTING -p tcp --dport 81 -j REDIRECT --to-ports 8080
         iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE
         iptables -A FORWARD -p tcp -m conntrack --ctorigdstport 9091 -j REJECT --reject-with tcp-reset"
    );
    lab.exec("vm", "sh").args(["-ec", &publish]).ok().await?;

    // Who responds on the inbound's port, on two published ports, and on one that leads to the inbound.
    let responders = async || {
        let mut names = Vec::new();
        for port in [8080, 9090, 9091, 81] {
            let call = curl(&lab, "peer", &format!("{vm}:{port}")).args(["--connect-timeout", "2"]);
            let body = serde_json::from_str::<Value>(&call.run().await?.stdout).unwrap_or_default();
            names.push(body["instance"].as_str().unwrap_or("none").to_owned());
        }
        anyhow::Ok(names.join(" "))
    };
    wait_eq("the responders", "vm container none vm".to_owned(), responders).await?;

    let unused = lab.endpoint("peer", "vm", 7001)?.connect().await;
    ensure!(unused.is_err(), "the proxy accepted a connection for a port without a listener");

    // A neighbor can address the host's loopback interface.
    let _private = lab.network("vm")?.endpoint(([127, 0, 0, 9], 7000)).listen()?;
    let route = format!(
        "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet
         ip route add 127.0.0.9 via {vm} table local"
    );
    lab.exec("peer", "sh").args(["-ec", &route]).ok().await?;
    let call = curl(&lab, "peer", "127.0.0.9:7000").args(["--connect-timeout", "2", "--verbose"]);
    let output = call.args(["--max-time", "3"]).run().await?;
    ensure!(output.stderr.contains("Trying") && !output.stderr.contains("> GET"), "{output}");

    let other_address = Ipv4Addr::from_bits(vm.to_bits() | 200);
    let forward = format!("ip address add {other_address} dev eth0");
    lab.exec("vm", "sh").args(["-ec", &forward]).ok().await?;
    assert_eq!(instance(&lab, "peer", &format!("{other_address}:8080")).await?, "container");

    let spec = json!({"rules": [{"default": {"mode": "Strict"}}]});
    lab.apply(&json!({"type": "MeshTLS", "name": "a", "spec": spec}).to_string()).await?;
    assert_eq!(responders().await?, "none none none none");
    lab.cli("delete meshtls a --yes").ok().await?;
    wait_eq("the responders", "vm container none vm".to_owned(), responders).await?;

    lab.apply(&mesh_with_mode("STRICT")).await?;
    assert_eq!(responders().await?, "none none none none");

    // Like a control plane on the same host, this server is no inbound.
    let args = "demo-app --bind [::]:7002 --service a --version a --zone a --instance local";
    let _local = lab.exec("vm", binary()?).args(args.split(' ')).into_command()?.spawn()?;
    let url = format!("{vm}:7002");
    let as_proxy = ["--reuid=5678", "curl", "--silent", "--fail", "--noproxy", "*", &url];
    eventually("the proxy's user reaches it", || lab.exec("vm", "setpriv").args(as_proxy).ok())
        .await?;
    lab.finish()
}

pub(super) fn mesh_with_mode(mode: &str) -> String {
    let backend = json!({"name": "ca", "type": "builtin", "mode": mode});
    let mtls = json!({"enabledBackend": "ca", "backends": [backend]});
    json!({"type": "Mesh", "name": "default", "mtls": mtls}).to_string()
}

#[tokio::test]
async fn uninstall_tells_a_crash_from_an_earlier_exit() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("stopped").transparent())
        .workload("solo", Workload::new("crashed").transparent());
    let lab = Lab::namespaces(topology).await?;

    lab.stop("stopped-dp").await?;
    let output = lab.cli_on("stopped", "uninstall transparent-proxy --wait").ok().await?;
    assert_omits(&output.stderr, "warning");

    // The rules are new, as after a reboot.
    lab.kill("crashed-dp").await?;
    lab.exec("crashed", "nft").args(["delete", "table", "inet", "higuma"]).ok().await?;
    lab.cli_on("crashed", INSTALL).ok().await?;
    let uninstall = lab.cli_on("crashed", "uninstall transparent-proxy --wait");
    uninstall.fails(1, "higuma delete dataplane").await?;

    let repeated = lab.cli_on("crashed", "uninstall transparent-proxy --wait").ok().await?;
    repeated.assert_stderr("higuma delete dataplane");
    lab.finish()
}

#[tokio::test]
async fn proxy_leaves_although_it_has_yet_to_reconnect() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology =
        Topology::new().zone("solo", 1).workload("solo", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;

    lab.signal("web-dp", Signal::STOP)?;
    lab.kill("remote-solo").await?;
    lab.start("remote-solo").await?;
    wait_output(&lab, "get dataplanes", "web").await?;
    lab.signal("web-dp", Signal::TERM)?;
    lab.signal("web-dp", Signal::CONT)?;

    lab.cli_on("web", "uninstall transparent-proxy --wait").ok().await?;
    assert_eq!(lab.wait_exit("web-dp").await?, Some(0));
    assert_omits(&lab.cli("get dataplanes").ok().await?.stdout, "web");
    lab.finish()
}

#[tokio::test]
async fn uninstall_fails_if_the_zone_has_not_seen_the_proxy_leave() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let web = Workload::new("web").transparent();
    let settings = Settings::new().flag("--drain-time", "15s");
    let topology =
        Topology::new().zone("solo", 1).workload("solo", web).configure("web-dp", settings);
    let lab = Lab::namespaces(topology).await?;

    lab.stop("remote-solo").await?;
    lab.signal("web-dp", Signal::TERM)?;
    let uninstall = lab.cli_on("web", "uninstall transparent-proxy --wait");
    uninstall.fails(1, "the zone has not confirmed").await?;
    assert_eq!(lab.wait_exit("web-dp").await?, Some(0));

    let tables = lab.exec("web", "nft").args(["list", "tables"]).ok().await?;
    assert_omits(&tables.stdout, "higuma");
    lab.finish()
}

#[tokio::test]
async fn uninstall_fails_if_a_caller_has_not_seen_the_proxy_leave() -> Result<()> {
    require!(Namespaces, Binary("nft"));
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("web").transparent())
        .workload("solo", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    lab.cli("wait --timeout 100s").ok().await?;

    lab.signal("web-dp", Signal::STOP)?;
    lab.signal("api-dp", Signal::TERM)?;
    let uninstall = lab.cli_on("api", "uninstall transparent-proxy --wait");
    uninstall.fails(1, "the zone has not confirmed").await?;
    lab.signal("web-dp", Signal::CONT)?;

    assert_eq!(lab.wait_exit("api-dp").await?, Some(0));
    lab.finish()
}

#[tokio::test]
async fn uninstall_fails_if_a_caller_cannot_learn_that_the_proxy_left() -> Result<()> {
    const UNINSTALL: &str = "uninstall transparent-proxy --wait";

    require!(Namespaces, Binary("nft"));
    let mut topology = Topology::new().globals(1).zone("east", 1).ingress("east");
    for name in ["first", "second", "third", "web"] {
        topology = topology.workload("east", Workload::new(name).transparent());
    }
    let lab = Lab::namespaces(topology).await?;
    lab.cli("wait --timeout 100s").ok().await?;

    lab.signal("first-dp", Signal::TERM)?;
    lab.cli_on("first", UNINSTALL).ok().await?.assert_stderr("For other zones");

    lab.kill("global-1").await?;
    lab.signal("second-dp", Signal::TERM)?;
    lab.cli_on("second", UNINSTALL).fails(1, "the zone has not confirmed").await?;
    lab.start("global-1").await?;
    lab.cli("wait --timeout 100s").ok().await?;

    lab.kill("web-dp").await?;
    lab.signal("third-dp", Signal::TERM)?;
    lab.cli_on("third", UNINSTALL).fails(1, "the zone has not confirmed").await?;

    for proxy in ["first-dp", "second-dp", "third-dp"] {
        assert_eq!(lab.wait_exit(proxy).await?, Some(0));
    }
    lab.finish()
}
