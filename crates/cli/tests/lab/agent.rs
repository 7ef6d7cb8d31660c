//! The agent and a real Envoy in a standalone zone. The proxy calls its own service over mTLS.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};

use super::adopt::{MESH, PATIENCE, get, permission};
use super::*;

const TOKEN: &str = "--dataplane-token-file token";
const CACHE: &str = "state/config.bin";
const EXPIRY: &str = "higuma_credential_expiry_timestamp_seconds";

/// Killed on drop. Its log is printed if the test fails.
struct Process(Child, PathBuf);

impl Process {
    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).expect("signal");
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.1).expect("log")
    }

    fn exit_code(&mut self) -> Option<i32> {
        let child = std::cell::RefCell::new(&mut self.0);
        poll("the process exits", || child.borrow_mut().try_wait().expect("wait"), Option::is_some)?
            .code()
    }

    fn stop(mut self) {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code(), Some(0));
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
        if std::thread::panicking() {
            eprintln!("{}:\n{}", self.1.display(), self.log());
        }
    }
}

fn poll<T: std::fmt::Debug>(
    what: &str,
    probe: impl Fn() -> T,
    wanted: impl FnMut(&T) -> bool,
) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let polled = higuma_testkit::poll_until(what, PATIENCE, || async { probe() }, wanted);
    runtime.expect("runtime").block_on(polled).unwrap_or_else(|error| panic!("{error}"))
}

/// Replicas are hosts 1 to `size`, and the proxy is host 10. `a/` and `b/` hold two unrelated CAs.
struct Zone {
    lab: Lab,
    size: u8,
}

impl Zone {
    fn start(size: u8) -> (Self, Vec<Process>) {
        let zone = Self { lab: Lab::new(), size };
        fs::create_dir(&zone.lab.folder).expect("directory");
        let hosts = zone.each(|n| format!("east={}", zone.ip(n)));
        for pki in ["a", "b"] {
            zone.run(&format!(
                "generate cluster-tls --cluster-name test --out {pki} --zones {hosts}"
            ));
        }
        zone.write("ca.pem", &zone.read("a/ca.pem"));
        zone.run("generate signing-key --out keys");
        zone.issue_token("web-1", "1d");
        let (ip, tags) = (zone.ip(10), "{kuma.io/service: web, kuma.io/protocol: http}");
        // The agent's diagnostics port stands in for the application.
        let dataplane = format!(
            "type: Dataplane\nname: web-1\nnetworking:\n  address: {ip}\n  \
             inbound: [{{port: 8000, servicePort: 5680, serviceAddress: {ip}, tags: {tags}}}]\n  \
             outbound: [{{port: 9000, address: {ip}, tags: {{kuma.io/service: web}}}}]\n"
        );
        zone.write("web.yaml", &dataplane);
        let replicas = (1..=size).map(|n| zone.replica(n, "a")).collect();
        zone.apply(&format!("{MESH}{}", permission("all")));
        (zone, replicas)
    }

    fn ip(&self, host: u8) -> String {
        format!("127.{}.0.{host}", self.lab.base)
    }

    fn each(&self, item: impl Fn(u8) -> String) -> String {
        (1..=self.size).map(item).collect::<Vec<_>>().join(",")
    }

    fn path(&self, name: &str) -> PathBuf {
        self.lab.folder.join(name)
    }

    fn read(&self, name: &str) -> String {
        text(&fs::read(self.path(name)).expect(name))
    }

    fn write(&self, name: &str, contents: &str) {
        fs::write(self.path(name), contents).expect(name);
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.lab.command(&line.split_whitespace().collect::<Vec<_>>());
        command.current_dir(&self.lab.folder);
        command
    }

    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().expect("run");
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    fn apply(&self, manifest: &str) {
        self.write("manifest.yaml", manifest);
        let apply = || self.command("apply -f manifest.yaml").output().expect("run");
        poll("the zone accepts a write", apply, |output| output.status.success());
    }

    fn spawn(&self, name: &str, line: &str) -> Process {
        let log = self.path(&format!("{name}.log"));
        let child = self.command(line).stderr(File::create(&log).expect("log")).spawn();
        Process(child.expect("spawn"), log)
    }

    fn replica(&self, n: u8, pki: &str) -> Process {
        let (ip, members) = (self.ip(n), self.each(|n| format!("{n}={}:5684", self.ip(n))));
        let line = format!(
            "remote run --zone east --bind {ip} --data-dir data-{n} --node-id {n} --members {members} \
             --tls-ca {pki}/ca.pem --tls-cert {pki}/zone-east.pem --tls-key {pki}/zone-east-key.pem \
             --token-key test=keys/public-key.pem --allow-loopback-addresses"
        );
        self.spawn(&format!("replica-{n}"), &line)
    }

    fn proxy(&self, credentials: &str) -> Process {
        let (ip, replicas) = (self.ip(10), self.each(|n| format!("{}:5678", self.ip(n))));
        let line = format!(
            "dp run --dataplane-file web.yaml --cp {replicas} --tls-ca ca.pem --diagnostics {ip}:5680 \
             --state-dir state --work-dir work --concurrency 1 --drain-time 0s {credentials}"
        );
        self.spawn("proxy", &line)
    }

    fn issue_token(&self, name: &str, lifetime: &str) {
        let key = "--signing-key keys/signing-key.pem --key-name test";
        let line = format!("generate dataplane-token --name {name} --valid-for {lifetime} {key}");
        self.write("token", &self.run(&line));
    }

    fn diagnostics(&self, path: &str) -> (u16, String) {
        get(&format!("{}:5680", self.ip(10)), path)
    }

    fn call(&self) -> u16 {
        get(&format!("{}:9000", self.ip(10)), "/healthy").0
    }

    fn await_ready(&self, status: u16, reason: &str) {
        poll(
            reason,
            || self.diagnostics("/ready"),
            |seen| seen.0 == status && seen.1.contains(reason),
        );
    }

    fn await_traffic(&self) {
        self.await_ready(200, "");
        poll("a successful call", || self.call(), |status| *status == 200);
    }

    fn await_cache(&self, exists: bool) {
        poll("the cache file", || self.path(CACHE).exists(), |seen| *seen == exists);
    }

    fn metric(&self, prefix: &str) -> Option<i64> {
        let metrics = self.diagnostics("/metrics").1;
        metrics.lines().find(|line| line.starts_with(prefix))?.rsplit(' ').next()?.parse().ok()
    }

    fn expiry(&self, kind: &str) -> Option<i64> {
        self.metric(&format!("{EXPIRY}{{kind=\"{kind}\""))
    }

    /// Waits until a replica other than `excluded` serves the proxy, and returns its number.
    fn await_replica(&self, excluded: u8) -> u8 {
        let gauge = |n| format!("higuma_dp_control_plane_connected{{address=\"{}:", self.ip(n));
        let serving = || (1..=self.size).find(|n| self.metric(&gauge(*n)) == Some(1));
        poll("a replica", serving, |n| n.is_some_and(|n| n != excluded)).expect("a replica")
    }

    /// Restarts the proxy and verifies that it waits for the zone.
    fn assert_cache_is_ignored(&self) -> String {
        let proxy = self.proxy(TOKEN);
        let attempts = || self.metric("higuma_dp_bootstrap_requests_total");
        poll("repeated attempts", attempts, |attempts| *attempts >= Some(3));
        assert_eq!(self.metric("higuma_dp_envoy_up"), Some(0));
        proxy.log()
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("metadata").permissions().mode() & 0o777
}

#[test]
fn a_rotated_token_is_used_without_a_failed_call() {
    let (zone, _replicas) = Zone::start(1);
    let proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    zone.write("old-token", &zone.read("token"));
    let before = zone.expiry("token").expect("the token's expiry");
    let assert_traffic = || assert_eq!(zone.call(), 200);
    let await_log = |line: &str, count: usize| {
        poll(line, || (assert_traffic(), proxy.log()).1, |log| log.matches(line).count() >= count);
    };

    zone.issue_token("another-proxy", "2d");
    await_log("still using the previous credentials", 1);
    assert_eq!(zone.expiry("token"), Some(before));
    zone.issue_token("web-1", "2d");
    await_log("connected to the control plane", 2);
    poll("the new expiry", || zone.expiry("token"), |expiry| *expiry > Some(before));

    zone.run("token revoke --file old-token");
    assert_traffic();
    zone.run("delete traffic-permission all");
    poll("a later change arrives", || zone.call(), |status| *status == 403);
    assert!(!proxy.log().contains("rejected by"));
}

#[test]
fn a_rejected_proxy_is_not_ready_and_cannot_restart_from_its_cache() {
    let (zone, replicas) = Zone::start(1);
    let proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    zone.await_cache(true);
    zone.run("token revoke --file token");
    zone.await_ready(503, "revoked");
    zone.await_ready(503, "`higuma generate dataplane-token");
    assert_eq!(zone.metric("higuma_dp_rejected"), Some(1));
    zone.await_cache(false);

    zone.issue_token("web-1", "1d");
    zone.await_traffic();
    zone.await_cache(true);
    proxy.stop();
    zone.run("token revoke --file token");
    assert_eq!(zone.proxy(TOKEN).exit_code(), Some(1));
    drop(replicas);
    zone.assert_cache_is_ignored();
}

#[test]
fn the_admin_socket_is_owner_only_and_envoy_never_sees_the_token() {
    let (zone, _replicas) = Zone::start(1);
    let proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    let lines = proxy.log();
    let mut lines = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let socket = lines.find_map(|line| line["admin"].as_str().map(PathBuf::from)).expect("logged");
    let directory = socket.parent().expect("directory");
    assert_eq!([directory, &socket, &directory.join("ads.sock")].map(mode), [0o700, 0o600, 0o600]);

    let (mut admin, mut dump) = (UnixStream::connect(&socket).expect("connect"), String::new());
    write!(admin, "GET /config_dump HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .expect("write");
    admin.read_to_string(&mut dump).expect("read");
    assert!(dump.contains("BootstrapConfigDump"), "{dump}");
    proxy.stop();
    assert_eq!([mode(&zone.path("state")), mode(&zone.path(CACHE))], [0o700, 0o600]);
    for output in [dump, zone.read(CACHE), zone.read("proxy.log")] {
        assert!(!output.contains(zone.read("token").trim()));
    }
    assert!(!directory.exists());
}

#[test]
fn a_proxy_restarts_from_its_cache_while_the_zone_is_down() {
    let (zone, replicas) = Zone::start(1);
    let proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    drop(replicas);
    proxy.stop();

    let document = zone.read("web.yaml");
    zone.write("web.yaml", &document.replace("8000", "8001"));
    zone.assert_cache_is_ignored();
    zone.write("web.yaml", &document);
    let proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    zone.await_ready(200, "not connected to the control plane");

    let replica = zone.replica(1, "a");
    zone.await_replica(0);
    zone.run("delete traffic-permission all");
    poll("a change arrives", || zone.call(), |status| *status == 403);
    drop(replica);
    proxy.stop();
    let _proxy = zone.proxy(TOKEN);
    zone.await_ready(200, "");
    assert_eq!(zone.call(), 403, "the cache includes the change");
}

#[test]
fn the_ca_and_the_client_certificate_are_reloaded() {
    let (zone, replicas) = Zone::start(1);
    let issue = |pki: &str| {
        zone.run(&format!("generate dataplane-tls --out {pki} --name web-1"));
        zone.write("cert.pem", &zone.read(&format!("{pki}/web-1.default.pem")));
        zone.write("key.pem", &zone.read(&format!("{pki}/web-1.default-key.pem")));
    };
    issue("a");
    let _proxy = zone.proxy("--tls-cert cert.pem --tls-key key.pem");
    zone.await_traffic();
    for kind in ["client_certificate", "control_plane_ca", "workload_certificate"] {
        poll(kind, || zone.expiry(kind), Option::is_some);
    }
    zone.write("ca.pem", &zone.read("b/ca.pem"));
    zone.await_ready(200, "invalid peer certificate");
    let proxies = zone.run("inspect dataplanes");
    assert!(proxies.contains("Online"), "the replaced stream stays open: {proxies}");
    drop(replicas);
    let _replica = zone.replica(1, "b");
    zone.await_ready(503, "the client certificate (--tls-cert) was not accepted");
    assert_eq!(zone.call(), 200);
    issue("b");
    zone.await_replica(0);
    zone.await_traffic();
}

#[test]
fn a_proxy_leaves_a_hung_replica_and_a_degraded_one() {
    let (zone, mut replicas) = Zone::start(3);
    zone.write("ca.pem", &(zone.read("a/ca.pem") + &zone.read("b/ca.pem")));
    let _proxy = zone.proxy(TOKEN);
    zone.await_traffic();
    let hung = zone.await_replica(0);
    replicas[usize::from(hung - 1)].signal(Signal::STOP);
    let paused = Instant::now();
    let last = zone.await_replica(hung);
    assert!(paused.elapsed() < FAILOVER, "moved after {:?}", paused.elapsed());

    let _last = replicas.remove(usize::from(last - 1));
    drop(replicas);
    zone.await_ready(200, "is degraded");
    // With certificates from another CA, the other two form a quorum that the last cannot reach.
    let _majority: Vec<_> = (1..=3).filter(|n| *n != last).map(|n| zone.replica(n, "b")).collect();
    zone.await_replica(last);
    zone.await_traffic();
}
