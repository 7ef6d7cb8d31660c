//! The agent and its Envoy in a standalone zone. The proxy calls its own service over mTLS.

use std::path::Path;
use std::time::Duration;

use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::support::*;

const TOKEN: &str = "proxies/web.token";
const CACHE: &str = "state/config.bin";
const REJECTED: &str = "rejected by the control plane";
/// The time within which keepalives must detect a hung replica.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Creates a lab with an unrelated second CA in `other/`. The agent trusts `trusted.pem`.
async fn create(replicas: u8) -> Result<Lab> {
    let settings = Settings::new().flag("--state-dir", "state").flag("--drain-time", "0s");
    let topology = Topology::new()
        .zone("east", replicas)
        .workload("east", Workload::new("web").upstream("web"))
        .configure("proxy", settings.flag("--tls-ca", "trusted.pem"));
    let lab = Lab::temporary(topology, Loopback::unique()?).await?;
    let host = |node: &Node| Ok(format!("east={}", lab.address(&node.name)?));
    let hosts = lab.nodes("remote")?.iter().map(host).collect::<Result<Vec<_>>>()?.join(",");
    lab.cli("generate cluster-tls --cluster-name lab --out other --zones")
        .args([hosts])
        .ok()
        .await?;
    lab.write("trusted.pem", &read(&lab, "pki/ca.pem")?)?;
    Ok(lab)
}

async fn start_with_other_ca(lab: &Lab, replicas: &str) -> Result<()> {
    lab.configure(replicas, identity("other/zone-east").flag("--tls-ca", "other/ca.pem"))?;
    lab.start(replicas).await
}

async fn issue_token(lab: &Lab, name: &str) -> Result<()> {
    let key = "--signing-key pki/signing-key.pem --key-name lab";
    let args = format!("generate dataplane-token --name {name} --valid-for 2d {key}");
    lab.write(TOKEN, &lab.cli(&args).ok().await?.stdout)
}

async fn call(lab: &Lab) -> Result<u16> {
    Ok(lab.upstream("web", "web")?.get("/").await?.status)
}

async fn wait_traffic(lab: &Lab) -> Result<()> {
    wait_readiness(lab, "web", 200, "").await?;
    wait_eq("the response status", 200, || call(lab)).await
}

async fn deny_traffic(lab: &Lab) -> Result<()> {
    lab.cli("delete traffic-permission allow-all").ok().await?;
    wait_eq("the response status", 403, || call(lab)).await
}

async fn expiry(lab: &Lab, kind: &str) -> Result<f64> {
    let name = format!("higuma_credential_expiry_timestamp_seconds{{kind=\"{kind}\"");
    metric(lab, "web", &name).await
}

/// Waits until a replica other than `excluded` serves the proxy, and returns its name.
async fn wait_replica(lab: &Lab, excluded: &str) -> Result<String> {
    eventually("the agent connects", || async {
        for Node { name, .. } in lab.nodes("remote")? {
            let gauge = format!("dp_control_plane_connected{{address=\"{}:", lab.address(&name)?);
            if metric(lab, "web", &gauge).await.is_ok_and(|value| value == 1.0) {
                ensure!(name != excluded, "still connected to {name}");
                return Ok(name);
            }
        }
        bail!("not connected")
    })
    .await
}

async fn stop_agent(lab: &Lab) -> Result<()> {
    lab.signal("proxy", Signal::TERM)?;
    assert_eq!(lab.wait_exit("proxy").await?, Some(0));
    Ok(())
}

/// Starts the agent and checks that it waits for the zone instead of starting Envoy.
async fn assert_cache_ignored(lab: &Lab) -> Result<()> {
    lab.spawn("proxy").await?;
    let attempts = || metric(lab, "web", "higuma_dp_bootstrap_requests_total");
    wait_eq("bootstrap retrying", true, async || Ok(attempts().await? >= 3.0)).await?;
    assert_eq!(metric(lab, "web", "higuma_dp_envoy_up").await?, 0.0);
    lab.kill("proxy").await
}

#[tokio::test]
async fn dataplane_of_a_connected_proxy_cannot_be_changed() -> Result<()> {
    let lab = create(1).await?;
    lab.up().await?;
    wait_traffic(&lab).await?;

    let manifest = read(&lab, "proxies/web.yaml")?;
    lab.cli("apply --yes -f -").stdin(&manifest).prints("unchanged").await?;

    let mut changed: Value = serde_json::from_str(&manifest)?;
    changed["networking"]["inbound"][0]["health"] = json!({"ready": false});
    let apply = lab.cli("apply --yes --wait -f -").stdin(&changed.to_string());
    apply.fails(1, "is managed by its connected proxy").await?;

    // That an applied Dataplane awaits its proxy shows only in its overview.
    changed["name"] = "applied".into();
    lab.cli("apply --yes -f -").stdin(&changed.to_string()).ok().await?;
    let applied = lab.cli("get dataplane applied -o json").ok().await?;
    ensure!(!applied.stdout.contains("higuma.io/starting"), "{applied}");
    lab.cli("inspect dataplanes -o json").prints("higuma.io/starting").await?;

    let deletion = lab.cli("delete dataplane web --yes").ok().await?;
    deletion.assert_stderr("will register again");
    lab.finish()
}

#[tokio::test]
async fn token_rotation_fails_no_request() -> Result<()> {
    let lab = create(1).await?;
    lab.up().await?;
    lab.write("old-token", &read(&lab, TOKEN)?)?;
    let before = expiry(&lab, "token").await?;
    let load = Load::start(&lab, &[("web", "web")])?;

    issue_token(&lab, "another-proxy").await?;
    lab.wait_for_log("proxy", "still using the previous credentials").await?;
    assert_eq!(expiry(&lab, "token").await?, before);
    issue_token(&lab, "web").await?;
    eventually("the agent reconnects with the new token", || async {
        ensure!(lab.log("proxy")?.matches("connected to the control plane").count() >= 2);
        // The new token is valid for 2 days instead of 365.
        ensure!(((before - expiry(&lab, "token").await?) / 86_400.0).round() == 363.0);
        Ok(())
    })
    .await?;

    lab.cli("token revoke --file old-token").ok().await?;
    load.finish().await?;
    deny_traffic(&lab).await?;
    assert_omits(&lab.log("proxy")?, REJECTED);
    lab.finish()
}

#[tokio::test]
async fn rejected_proxy_is_unready_and_deletes_cache() -> Result<()> {
    let lab = create(1).await?;
    lab.up().await?;
    let is_cached = async || Ok(lab.dir().join(CACHE).exists());
    let revoke = || lab.cli("token revoke --file").args([TOKEN]).ok();
    wait_eq("the presence of the cache", true, &is_cached).await?;
    revoke().await?;
    wait_readiness(&lab, "web", 503, "revoked").await?;
    wait_readiness(&lab, "web", 503, "`higuma generate dataplane-token").await?;
    lab.wait_for_log("proxy", REJECTED).await?;
    assert_eq!(metric(&lab, "web", "higuma_dp_rejected").await?, 1.0);
    wait_eq("the presence of the cache", false, &is_cached).await?;

    issue_token(&lab, "web").await?;
    wait_traffic(&lab).await?;
    wait_eq("the presence of the cache", true, &is_cached).await?;
    stop_agent(&lab).await?;
    revoke().await?;
    failed_start(&lab, "proxy", 1).await?;
    lab.kill("remote").await?;
    assert_cache_ignored(&lab).await?;
    lab.finish()
}

#[tokio::test]
async fn sockets_are_private_and_token_is_hidden_from_envoy() -> Result<()> {
    let lab = create(1).await?;
    lab.configure("proxy", Settings::new().without("--admin"))?;
    lab.up().await?;
    let records = lab.log_records("proxy")?;
    let socket = records.iter().find_map(|record| record["admin"].as_str());
    let socket = Path::new(socket.context("the admin socket was not logged")?);
    let dir = socket.parent().context("no parent directory")?;
    for (path, expected) in [(dir, 0o700), (socket, 0o600), (&dir.join("ads.sock"), 0o600)] {
        assert_eq!(mode(&lab, path)?, expected, "{path:?}");
    }

    let (mut admin, mut dump) = (tokio::net::UnixStream::connect(socket).await?, String::new());
    admin.write_all(b"GET /config_dump HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await?;
    admin.read_to_string(&mut dump).await?;
    assert_contains(&dump, "BootstrapConfigDump");
    stop_agent(&lab).await?;
    assert_eq!([mode(&lab, "state")?, mode(&lab, CACHE)?], [0o700, 0o600]);
    for text in [dump, read(&lab, CACHE)?, lab.log("proxy")?] {
        assert_omits(&text, read(&lab, TOKEN)?.trim());
    }
    assert!(!dir.exists());
    lab.finish()
}

#[tokio::test]
async fn restarts_from_cache_while_zone_is_down() -> Result<()> {
    let lab = create(1).await?;
    lab.up().await?;
    lab.kill("remote").await?;
    stop_agent(&lab).await?;

    let dataplane = read(&lab, "proxies/web.yaml")?;
    lab.write("proxies/web.yaml", &dataplane.replace("8000", "8001"))?;
    assert_cache_ignored(&lab).await?;
    lab.write("proxies/web.yaml", &dataplane)?;
    lab.start("proxy").await?;
    wait_traffic(&lab).await?;
    wait_readiness(&lab, "web", 200, "not connected to the control plane").await?;

    lab.start("remote").await?;
    wait_replica(&lab, "").await?;
    deny_traffic(&lab).await?;
    lab.kill("remote").await?;
    stop_agent(&lab).await?;
    lab.start("proxy").await?;
    assert_eq!(call(&lab).await?, 403, "the cache must include the change");
    lab.finish()
}

#[tokio::test]
async fn reloads_ca_and_client_certificate() -> Result<()> {
    let lab = create(1).await?;
    let issue = async |dir: &str| {
        lab.cli(&format!("generate dataplane-tls --out {dir} --name web")).ok().await?;
        lab.write("web.pem", &read(&lab, format!("{dir}/web.default.pem"))?)?;
        lab.write("web-key.pem", &read(&lab, format!("{dir}/web.default-key.pem"))?)
    };
    issue("pki").await?;
    lab.configure("proxy", identity("web").without("--dataplane-token-file"))?;
    lab.up().await?;
    for kind in ["client_certificate", "control_plane_ca", "workload_certificate"] {
        eventually("the expiry is exported", || expiry(&lab, kind)).await?;
    }
    lab.write("trusted.pem", &read(&lab, "other/ca.pem")?)?;
    wait_readiness(&lab, "web", 200, "invalid peer certificate").await?;
    lab.cli("inspect dataplanes").prints("Online").await.context("the old stream was closed")?;

    lab.kill("remote").await?;
    start_with_other_ca(&lab, "remote").await?;
    wait_readiness(&lab, "web", 503, "client certificate (--tls-cert) was not accepted").await?;
    assert_eq!(call(&lab).await?, 200);
    issue("other").await?;
    wait_replica(&lab, "").await?;
    wait_traffic(&lab).await?;
    lab.finish()
}

#[tokio::test]
async fn leaves_hung_or_degraded_replica() -> Result<()> {
    let lab = create(3).await?;
    lab.write("trusted.pem", &(read(&lab, "pki/ca.pem")? + &read(&lab, "other/ca.pem")?))?;
    lab.up().await?;
    let hung = wait_replica(&lab, "").await?;
    lab.pause(&hung)?;
    let failover = tokio::time::timeout(FAILOVER_TIMEOUT, wait_replica(&lab, &hung));
    let current = failover.await.context("the agent did not leave the hung replica")??;

    let replicas = lab.nodes("remote")?.into_iter().map(|node| node.name);
    let others = replicas.filter(|name| *name != current).collect::<Vec<_>>().join(",");
    lab.kill(&others).await?;
    wait_readiness(&lab, "web", 200, "is degraded").await?;
    // With another CA, the other two form a quorum that the current replica cannot reach.
    start_with_other_ca(&lab, &others).await?;
    wait_replica(&lab, &current).await?;
    wait_traffic(&lab).await?;
    lab.finish()
}

#[tokio::test]
async fn signal_reopens_rotated_access_log() -> Result<()> {
    let lab = create(1).await?;
    lab.up().await?;
    let path = lab.dir().join("access.log");
    let backends = json!([{"type": "File", "file": {"path": path}}]);
    let spec = json!({"rules": [{"default": {"backends": backends}}]});
    lab.apply(&json!({"type": "MeshAccessLog", "name": "file", "spec": spec}).to_string()).await?;

    let load = Load::start(&lab, &[("web", "web")])?;
    let has_lines = || async {
        ensure!(!read(&lab, "access.log")?.is_empty());
        Ok(())
    };
    eventually("requests are logged", has_lines).await?;

    for signal in [Signal::USR1, Signal::HUP] {
        std::fs::rename(&path, path.with_extension("old"))?;
        lab.signal("web-dp", signal)?;
        eventually("requests are logged to a new file", has_lines).await?;
    }
    load.finish().await?;
    lab.finish()
}

/// Starts a server on the host of `api` that runs as `uid`, and sends that ID to its clients.
fn listen_as(lab: &Lab, uid: u32, ip: &str) -> Result<tokio::process::Child> {
    let program = "import socket, sys\n\
        server = socket.create_server((sys.argv[1], 7000))\n\
        while True:\n    \
            with server.accept()[0] as client: client.sendall(sys.argv[2].encode())";
    run_as(lab, uid, &["-c", program, ip, &uid.to_string()])
}

/// Starts Python on the host of `api` as `uid`.
fn run_as(lab: &Lab, uid: u32, args: &[&str]) -> Result<tokio::process::Child> {
    let user = format!("--reuid {uid} --inh-caps +dac_override --ambient-caps +dac_override");
    let python = lab.exec("api", "setpriv").args(user.split(' ')).args(["python3"]);
    Ok(python.args(args).into_command()?.spawn()?)
}

#[tokio::test]
async fn another_user_does_not_get_the_calls_of_a_running_application() -> Result<()> {
    const APPLICATION: u32 = 3333;
    const OTHER: u32 = 4444;
    const CONFLICT: &str = "different users listen on";

    require!(Namespaces, Binary("setpriv"), Binary("python3"));
    let inbound = json!({"port": 7001, "servicePort": 7000, "tags": {"kuma.io/service": "api"}});
    let networking = json!({"address": "$ADDRESS", "inbound": [inbound]});
    let document =
        json!({"type": "Dataplane", "mesh": "default", "name": "api", "networking": networking});
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", Workload::new("api").dataplane(document).without_app())
        .workload("east", Workload::new("web").upstream("api"));
    let lab = Lab::namespaces(topology).await?;
    let host = lab.address("api")?.to_string();
    let server = async || {
        let mut stream = lab.upstream("web", "api")?.connect().await?;
        let mut uid = String::new();
        // A proxy without endpoints may reset the connection.
        drop(stream.read_to_string(&mut uid).await);
        Ok(uid.parse::<u32>().ok())
    };
    let wait_for_conflicts = async |count| {
        let conflicts = async || Ok(lab.log("api-dp")?.matches(CONFLICT).count());
        wait_eq("the logged conflicts", count, &conflicts).await?;
        wait_eq("the server", None, &server).await
    };

    let mut application = listen_as(&lab, APPLICATION, "127.0.0.1")?;
    wait_eq("the server", Some(APPLICATION), &server).await?;
    let mut other = listen_as(&lab, OTHER, &host)?;
    wait_for_conflicts(1).await?;
    lab.restart("api-dp").await?;
    wait_for_conflicts(2).await?;
    other.kill().await?;
    wait_eq("the server", Some(APPLICATION), &server).await?;

    // The kernel's socket table does not match a socket that is bound to a device.
    let hide = "import signal, socket, sys\n\
        server = socket.socket()\n\
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)\n\
        server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b'eth0')\n\
        server.bind((sys.argv[1], 7000))\n\
        server.listen()\n\
        signal.pause()";
    let mut hidden = run_as(&lab, OTHER, &["-c", hide, &host])?;
    wait_for_conflicts(3).await?;
    hidden.kill().await?;
    wait_eq("the server", Some(APPLICATION), &server).await?;

    // The application moves to the host's address, and the other user takes loopback.
    application.kill().await?;
    let _application = listen_as(&lab, APPLICATION, &host)?;
    let is_discovered = async || {
        Ok(lab.cli("get dataplane api -o yaml").ok().await?.stdout.contains("serviceAddress"))
    };
    wait_eq("the application is on loopback", false, &is_discovered).await?;
    let _other = listen_as(&lab, OTHER, "127.0.0.1")?;
    wait_eq("the server", Some(APPLICATION), &server).await?;

    // A forged claim does not make the application pass for a proxy.
    let forge = "import signal, socket, sys\n\
        claim = socket.create_server(f'\\0higuma-proxy {sys.argv[1]}:7000', family=socket.AF_UNIX)\n\
        marker = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)\n\
        marker.bind(f'\\0higuma-marker {sys.argv[1]}:7000')\n\
        signal.pause()";
    let _claim = run_as(&lab, OTHER, &["-c", forge, &host])?;
    wait_eq("the server", None, &server).await?;
    lab.restart("api-dp").await?;
    wait_for_conflicts(4).await?;
    lab.finish()
}
