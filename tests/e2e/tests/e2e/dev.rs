//! `higuma dev` and `higuma dp run --service`.

use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::process::Stdio;

use higuma_e2e::*;
use tokio::process::Child;

use crate::support::ExecExt as _;

/// A user with their own home directory, zone address and ports.
struct User {
    home: tempfile::TempDir,
    address: Ipv4Addr,
    ports: [u16; 3],
    _range: Loopback,
}

impl User {
    fn new() -> Result<Self> {
        let range = Loopback::unique()?;
        let address = range.address(&Topology::new().globals(1).nodes[0]);
        let first = 12_000 + u16::try_from((address.to_bits() >> 12) % 1024)? * 3;
        let ports = [first, first + 1, first + 2];
        Ok(Self { home: tempfile::tempdir()?, address, ports, _range: range })
    }

    fn higuma(&self, args: &str) -> Exec {
        let exec = higuma(args).env("HIGUMA_SERVER", self.address.to_string());
        let exec = exec.env("XDG_STATE_HOME", "").env("HIGUMA_DRAIN_TIME", "0s");
        exec.env("HOME", self.home.path()).env("TMPDIR", self.home.path())
    }

    fn dev(&self, flags: &str) -> Exec {
        // The variable would make the zone wait for a global control plane.
        let dev = self.higuma(&format!("dev --bind {} {flags}", self.address));
        dev.env("HIGUMA_GLOBAL", "127.0.0.1:1")
    }

    fn spawn(&self, exec: Exec) -> Result<Child> {
        let log = File::options().append(true).create(true).open(self.home.path().join("log"))?;
        Ok(exec.into_command()?.stdout(log.try_clone()?).stderr(log).spawn()?)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.home.path().join("log")).unwrap_or_default()
    }

    async fn wait_for_log(&self, text: &str) -> Result<()> {
        eventually(&format!("{text:?} is logged"), || async {
            ensure!(self.log().contains(text), "{}", self.log());
            Ok(())
        })
        .await
    }

    async fn reach(&self, endpoint: &Endpoint, instance: &str) -> Result<()> {
        let check = || async {
            ensure!(endpoint.get("/").await?.instance()? == instance, "another instance responded");
            Ok(())
        };
        eventually(&format!("{instance} responds"), check).await.with_context(|| self.log())
    }
}

async fn signal(child: &Child, name: &str) -> Result<()> {
    let pid = child.id().context("already exited")?;
    command("sh").args(["-c", &format!("kill -{name} {pid}")]).ok().await?;
    Ok(())
}

async fn interrupt(mut child: Child) -> Result<()> {
    signal(&child, "INT").await?;
    let status = tokio::time::timeout(HANG_TIMEOUT, child.wait()).await??;
    ensure!(status.success(), "unclean shutdown: {status}");
    Ok(())
}

#[tokio::test]
async fn proxies_share_host_and_survive_zone_restarts() -> Result<()> {
    let user = User::new()?;
    let [a, b, upstream] = user.ports;
    let spawn = |args: String| user.spawn(user.higuma(&args));
    let app = "demo-app --service api --version v1 --zone dev";
    let client = format!("dp run --service web --upstream api:{upstream}");
    let _children = [
        spawn(format!("{app} --instance a --bind 0.0.0.0:{a}"))?,
        spawn(format!("{app} --instance b --bind 127.0.0.1:{b}"))?,
        spawn(format!("dp run --service api --port {a}"))?,
        spawn(client.clone())?,
    ];
    let mut proxy = spawn(format!("dp run --service api --port {b}"))?;
    user.wait_for_log("waiting for `higuma dev`").await?;
    let mut dev = user.spawn(user.dev(""))?;
    let api = Network::HOST.endpoint((Ipv4Addr::LOCALHOST, upstream));
    user.reach(&api, "a").await?;
    user.reach(&api, "b").await?;
    user.dev("--reset").exits(1).await?.assert_stderr("already running");
    user.higuma(&client).exits(1).await?.assert_stderr("belongs to another proxy");

    // `--wait` fails if a proxy rejects the shared metrics port.
    let metrics = "metrics: {enabledBackend: prom, backends: [{name: prom, type: prometheus}]}";
    let apply = user.higuma("apply --wait --timeout 100s -f -");
    apply.stdin(&format!("{MTLS_MESH}{metrics}")).ok().await?;

    for (flags, keeps_resources) in [("", true), ("--reset", false)] {
        interrupt(proxy).await?;
        interrupt(dev).await?;
        user.reach(&api, "a").await?;
        dev = user.spawn(user.dev(flags))?;
        // The client learns the new endpoint only if it has reconnected.
        proxy = spawn(format!("dp run --service api --port {b} --name new{flags}"))?;
        user.reach(&api, "b").await?;
        user.reach(&api, "a").await?;
        let mesh = user.higuma("get mesh default").json().await?;
        assert_eq!(mesh["metrics"].is_object(), keeps_resources, "{mesh}");
    }
    Ok(())
}

#[tokio::test]
async fn control_plane_serves_while_nothing_reads_its_log() -> Result<()> {
    // A full socket, as when journald hangs.
    let (mut log, _reader) = UnixStream::pair()?;
    log.set_nonblocking(true)?;
    while log.write_all(b"\n").is_ok() {}
    log.set_nonblocking(false)?;

    let user = User::new()?;
    let mut dev = user.dev("").env("HIGUMA_LOG", "info").into_command()?;
    let _dev = dev.stdout(Stdio::null()).stderr(OwnedFd::from(log)).spawn()?;

    eventually("the zone serves", || user.higuma("get meshes").prints("default")).await?;
    Ok(())
}

#[tokio::test]
async fn overlapping_restart_keeps_inbound_port() -> Result<()> {
    let user = User::new()?;
    let _dev = user.spawn(user.dev(""))?;
    let port = user.ports[0];
    let run = format!("dp run --service api --port {port} --drain-time 600s");
    let get = format!("get dataplane api-{port}");
    let inbound_port = async |tag: &str| {
        eventually("the proxy is registered", || async {
            let inbound = user.higuma(&get).json().await?["networking"]["inbound"][0].take();
            ensure!(inbound["tags"]["run"] == tag, "{inbound}");
            Ok(inbound["port"].clone())
        })
        .await
    };
    let old = user.spawn(user.higuma(&format!("{run} --tag run=old")))?;
    user.wait_for_log("Envoy is ready").await?;
    let before = inbound_port("old").await?;
    signal(&old, "TERM").await?;
    user.wait_for_log("left the mesh").await?;
    let _new = user.spawn(user.higuma(&format!("{run} --tag run=new")))?;
    assert_eq!(inbound_port("new").await?, before);
    Ok(())
}

#[tokio::test]
async fn explains_mistaken_upstreams() -> Result<()> {
    let user = User::new()?;
    let [a, b, _] = user.ports;
    let _children = [
        user.spawn(user.dev(""))?,
        user.spawn(user.higuma(&format!("dp run --service api --port {a}")))?,
        user.spawn(user.higuma(&format!("dp run --service web --upstream api:{a},apii:{b}")))?,
    ];
    user.wait_for_log("upstream apii has no instances in mesh default").await?;
    user.wait_for_log(&format!("127.0.0.1:{a} belongs to a proxy")).await?;
    assert!(!user.log().contains("application is healthy"), "{}", user.log());
    Ok(())
}

#[tokio::test]
async fn retries_unresolved_zone_until_stopped() -> Result<()> {
    let user = User::new()?;
    let mut proxy = user.spawn(user.higuma("dp run --service a --port 1 --cp zone.invalid:1"))?;
    user.wait_for_log("retrying (check --cp").await?;
    signal(&proxy, "TERM").await?;
    let status = tokio::time::timeout(HANG_TIMEOUT, proxy.wait()).await??;
    assert_eq!(status.code(), None, "{}", user.log());
    Ok(())
}

#[tokio::test]
async fn rejects_busy_ports_and_unsafe_settings() -> Result<()> {
    let user = User::new()?;
    for (port, flag) in [(5678, "--proxy-port"), (5681, "--rest-port"), (5653, "--dns-port")] {
        let other = TcpListener::bind((user.address, port))?;
        user.dev("").exits(1).await?.assert_stderr("in use").assert_stderr(flag);
        other.set_nonblocking(true)?;
        assert!(other.accept().is_err(), "connected to another process on port {port}");
    }
    user.higuma("dev --bind 0.0.0.0").exits(1).await?.assert_stderr("not a loopback address");
    for (dir, mode) in [(".local/state/higuma/dev", 0o750), (".local", 0o777)] {
        let dir = user.home.path().join(dir);
        assert_eq!(fs::metadata(&dir)?.permissions().mode() & 0o777, 0o700);
        fs::set_permissions(&dir, Permissions::from_mode(mode))?;
        for exec in [user.dev(""), user.higuma("dp run --service api --port 80")] {
            exec.exits(1).await?.assert_stderr("unsafe for credentials");
        }
        fs::set_permissions(&dir, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

#[tokio::test]
async fn explicit_zone_never_gets_dev_credentials() -> Result<()> {
    let user = User::new()?;
    let _dev = user.spawn(user.dev(""))?;
    user.wait_for_log("The development zone is ready").await?;
    let proxy = || user.higuma(&format!("dp run --service a --port 80 --cp {}:5678", user.address));
    proxy().exits(1).await?.assert_stderr("missing control plane CA");
    let ca = user.home.path().join(".local/state/higuma/dev/ca.pem");
    let _proxy = user.spawn(proxy().env("HIGUMA_TLS_CA", ca))?;
    user.wait_for_log("--dataplane-token-file").await
}

#[tokio::test]
async fn service_flags_join_production_zone() -> Result<()> {
    require!(Namespaces);
    let flags = |name| {
        let settings = Settings::new().without("--dataplane-file");
        settings.flag("--service", name).flag("--dataplane-token-file", "mesh.token")
    };
    let api = flags("api").flag("--port", port::APP).flag("--protocol", "http");
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api"))
        .configure("web-dp", flags("web").flag("--upstream", "api:10001"))
        .configure("api-dp", api.flag("--tag", "version=v7"));
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let key = "--signing-key pki/signing-key.pem --key-name lab --valid-for 1h";
    let token =
        lab.cli(&format!("generate dataplane-token --address 10.0.0.0/8 {key}")).ok().await?;
    lab.write("mesh.token", token.stdout.trim())?;
    lab.up().await?;

    let networking = async |node, port| {
        let name = format!("{node}-{}-{port}", lab.address(node)?).replace('.', "-");
        let get = || lab.cli(&format!("get dataplane {name}")).json();
        anyhow::Ok(eventually("the proxy is registered", get).await?["networking"].take())
    };
    assert!(networking("web", 10001).await?["inbound"].is_null(), "a client is not an endpoint");
    let before = networking("api", 8080).await?;
    assert_eq!(before["address"], json!(lab.address("api")?));
    assert_eq!(before["inbound"][0]["tags"]["version"], "v7");
    lab.restart("api-dp").await?;
    assert_eq!(networking("api", 8080).await?["inbound"][0]["port"], before["inbound"][0]["port"]);
    lab.finish()
}

#[tokio::test]
async fn rejects_invalid_service_flags() -> Result<()> {
    let user = User::new()?;
    for (flags, code, message) in [
        ("a", 1, "needs --port"),
        ("a/b --port 1", 1, "invalid --service"),
        ("a --port 0", 2, "from 1 to 65535"),
        ("a --upstream api", 2, "expected SERVICE:PORT"),
        ("a --upstream api:8080:9000", 2, "only the local port"),
        ("a --upstream :1", 1, "invalid --upstream"),
        ("a --upstream b:1 --protocol http", 2, "--port"),
        ("a --port 1 --upstream b:1", 1, "port 1 is used twice"),
        ("a --port 1 --tag kuma.io/service=b", 2, "with --service"),
        ("a --port 1 --tag v=1 --tag v=2", 1, "set twice"),
        ("a --port 1 --tag v=", 1, "invalid --tag"),
        ("a --port 1 --mesh ../x", 1, "invalid --mesh"),
        ("a --port 1 --name A", 1, "invalid --name"),
        ("a --port 1 --address 0.0.0.0", 1, "invalid --address"),
        ("a --port 1 --metrics-port 2 --cp zone", 1, "expected HOST:PORT"),
        ("a --port 1 --dataplane-file f", 2, "cannot be used with"),
        ("a --port 1 --dataplane-token-file f", 2, "--cp"),
        ("a --port 1 --tls-ca f", 2, "--cp"),
    ] {
        user.higuma(&format!("dp run --service {flags}")).exits(code).await?.assert_stderr(message);
    }
    Ok(())
}
