//! Who is who, between real processes: zones by their certificates, proxies by tokens that the global makes and a zone judges.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use higuma_testkit::{FakeEnvoy, loopback, poll_until, wait_for};
use reqwest::{Certificate, Identity};
use serde_json::{Value, json};
use tonic::codegen::Service as _;
use tonic::transport::{ClientTlsConfig, Endpoint};

/// A start and an election on a machine that is busy.
const PATIENCE: Duration = Duration::from_secs(60);

/// A global and what runs beside it, each with its log.
struct Lab {
    folder: tempfile::TempDir,
    global: IpAddr,
    zone: IpAddr,
    running: Vec<Child>,
}

impl Lab {
    /// A global, and certificates for two zones at one address.
    async fn start(more: &[&str]) -> Self {
        let folder = tempfile::tempdir().expect("tempdir");
        let (global, zone) = (loopback(), loopback());
        let mut lab = Self { folder, global, zone, running: Vec::new() };
        let (node, zones) = (format!("1={global}"), format!("east={zone},west={zone}"));
        lab.ok(&[
            "generate",
            "cluster-tls",
            "--cluster-name=prod",
            "--out=pki",
            "--nodes",
            &node,
            "--zones",
            &zones,
        ]);
        higuma_serve::install_crypto_provider();
        let (ip, members) = (global.to_string(), format!("--members=1={global}:5684"));
        let words = ["global", "run", "--node-id=1", &members, "--bind", &ip, "--data-dir=data"];
        lab.run("global", "node-1", &[&words[..], &["--cluster-name=prod"], more].concat());
        lab.until_ready(global).await;
        lab
    }

    /// A zone's control plane with a certificate of this name.
    fn run_zone(&mut self, zone: &str, certificate: &str, more: &[&str]) {
        let (ip, global) = (self.zone.to_string(), self.global.to_string());
        let (flag, data) = (format!("--zone={zone}"), format!("--data-dir={zone}"));
        let words = ["remote", "run", &flag, &data, "--bind", &ip, "--global", &global];
        self.run(zone, certificate, &[&words[..], more].concat());
    }

    fn run(&mut self, log: &str, certificate: &str, words: &[&str]) {
        let log = File::create(self.folder.path().join(log).with_extension("log")).expect("a log");
        let mut command = self.higuma();
        command.args(words).arg("--tls-ca=pki/ca.pem");
        command.arg(format!("--tls-cert=pki/{certificate}.pem"));
        command.arg(format!("--tls-key=pki/{certificate}-key.pem"));
        command.stdout(log.try_clone().expect("a log")).stderr(log);
        self.running.push(command.spawn().expect("the binary runs"));
    }

    async fn until_ready(&self, address: IpAddr) {
        let url = format!("http://{address}:5680/ready");
        let ask = async || reqwest::get(&url).await.is_ok_and(|answer| answer.status() == 200);
        let ready = poll_until("it is ready", PATIENCE, ask, |ready| *ready).await;
        ready.unwrap_or_else(|late| panic!("{late:?}\n{}{}", self.log("global"), self.log("east")));
    }

    fn log(&self, name: &str) -> String {
        let file = self.folder.path().join(name).with_extension("log");
        std::fs::read_to_string(file).unwrap_or_default()
    }

    /// The private keys in the files of a process, but for those that sign tokens.
    fn keys(&self, data: &str) -> BTreeSet<String> {
        let search = ["-rzaoPh", "BEGIN PRIVATE KEY-----[^-]*", data];
        let found = Command::new("grep").args(search).current_dir(self.folder.path()).output();
        let found = found.expect("grep runs").stdout;
        let found = String::from_utf8_lossy(&found).into_owned();
        found.split('\0').filter(|key| !key.is_empty()).map(str::to_owned).collect()
    }

    /// What a command answers at the zone's control plane.
    fn at_zone(&self, words: &[&str]) -> String {
        let output = self.higuma().env("HIGUMA_SERVER", self.zone.to_string()).args(words).output();
        String::from_utf8_lossy(&output.expect("the binary runs").stdout).into_owned()
    }

    /// Applies a manifest at the global.
    fn apply(&self, manifest: &str) {
        std::fs::write(self.folder.path().join("manifest.yaml"), manifest).expect("write");
        self.ok(&["apply", "-f", "manifest.yaml", "--yes"]);
    }

    async fn until_said(&self, log: &str, words: &str) {
        let said = poll_until(words, PATIENCE, async || self.log(log), |log| log.contains(words));
        said.await.unwrap_or_else(|_| panic!("{log} never said {words:?}:\n{}", self.log(log)));
    }

    fn higuma(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_higuma"));
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        command.env("HIGUMA_CONFIG", self.folder.path().join("config.yaml"));
        command.env("HIGUMA_SERVER", self.global.to_string());
        command
    }

    /// What a command that succeeds prints.
    fn ok(&self, words: &[&str]) -> String {
        let output = self.higuma().args(words).output().expect("the binary runs");
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
        let (out, err) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "{words:?}: {out}{err}\n{}", self.log("global"));
        out
    }

    /// Asks the zone for the bootstrap of a proxy.
    async fn bootstrap(&self, token: Option<&str>) -> (u16, Value) {
        self.bootstrap_as(token, None).await
    }

    /// The same with a client certificate of this name.
    async fn bootstrap_as(&self, token: Option<&str>, certificate: Option<&str>) -> (u16, Value) {
        let read =
            |name: &str| std::fs::read(self.folder.path().join("pki").join(name)).expect("a file");
        let ca = Certificate::from_pem(&read("ca.pem")).expect("a certificate");
        let mut client = reqwest::Client::builder().tls_certs_only([ca]);
        if let Some(name) = certificate {
            let (certificate, key) = (format!("{name}.pem"), format!("{name}-key.pem"));
            let identity = Identity::from_pem(&[read(&certificate), read(&key)].concat());
            client = client.identity(identity.expect("a certificate with its key"));
        }
        let client = client.build().expect("a client");
        let body = json!({"instance": "a", "dataplane": web(), "adminAddress": "127.0.0.1",
            "adminPort": 9901, "controlPlanes": ["127.0.0.1:5678"]});
        let mut request = client.post(format!("https://{}:5678/bootstrap", self.zone)).json(&body);
        let now = std::time::UNIX_EPOCH.elapsed().expect("a clock");
        request = request.header("higuma-time", now.as_millis().to_string());
        if let Some(token) = token {
            request = request.bearer_auth(token.trim());
        }
        let answer = request.send().await.expect("an answer");
        (answer.status().as_u16(), answer.json().await.expect("JSON"))
    }
}

fn web() -> Value {
    json!({"type": "Dataplane", "mesh": "shop", "name": "web-1",
        "networking": {"address": "10.9.8.7", "inbound": [
            {"port": 8000, "servicePort": 8080, "tags": {"kuma.io/service": "web"}}]}})
}

impl Drop for Lab {
    fn drop(&mut self) {
        for process in &mut self.running {
            // It may have ended by itself.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_comes_with_a_certificate_that_names_it() {
    let mut lab = Lab::start(&[]).await;
    lab.run_zone("west", "zone-east", &[]);
    lab.until_said("west", "must contain higuma://cluster/prod/zone/west").await;
    assert!(lab.log("west").contains("higuma generate cluster-tls"), "{}", lab.log("west"));
    assert!(!lab.ok(&["get", "zones"]).contains("west"), "no zone was made for it");
}

#[tokio::test(flavor = "multi_thread")]
async fn zones_with_older_certificates_are_let_in_where_that_is_said() {
    let mut lab = Lab::start(&["--zone-auth=optional"]).await;
    lab.run_zone("west", "zone-east", &[]);
    lab.until_said("global", "zone authentication failed").await;
    let zones = async || lab.ok(&["get", "zones"]);
    let is_there = poll_until("zone west", PATIENCE, zones, |zones| zones.contains("west")).await;
    is_there.unwrap_or_else(|late| panic!("{late:?}\n{}", lab.log("west")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_judges_the_tokens_that_the_global_makes() {
    let mut lab = Lab::start(&[]).await;
    std::fs::write(lab.folder.path().join("mesh.yaml"), "type: Mesh\nname: shop\n").expect("write");
    lab.ok(&["apply", "-f", "mesh.yaml"]);
    lab.run_zone("east", "zone-east", &[]);
    lab.until_ready(lab.zone).await;
    let make = ["generate", "dataplane-token", "--mesh=shop", "--valid-for=30d"];
    let web = lab.ok(&[&make[..], &["--tag=kuma.io/service=web"]].concat());
    let api = lab.ok(&[&make[..], &["--tag=kuma.io/service=api"]].concat());

    let ask = async || lab.bootstrap(Some(&web)).await;
    let given = poll_until("a bootstrap", PATIENCE, ask, |(status, _)| *status == 200).await;
    given.unwrap_or_else(|late| panic!("{late:?}\n{}", lab.log("east")));
    for (token, says) in [(None, "it shows no token"), (Some(&*api), "this proxy has")] {
        let (status, why) = lab.bootstrap(token).await;
        assert!(status == 401 && why.to_string().contains(says), "{status}: {why}");
    }

    std::fs::write(lab.folder.path().join("leaked"), &web).expect("write");
    lab.ok(&["token", "revoke", "--file", "leaked"]);
    let ask = async || lab.bootstrap(Some(&web)).await;
    let refused = poll_until("a refusal", PATIENCE, ask, |(status, _)| *status == 401).await;
    refused.unwrap_or_else(|late| panic!("{late:?}\n{}", lab.log("east")));
    let keys = lab.ok(&["token", "keys", "--dataplanes-of=shop"]);
    assert!(keys.contains("yes"), "{keys}");
    for (folder, signs) in [("data", true), ("east", false)] {
        let mut search = Command::new("grep");
        let search = search.args(["-rqa", "BEGIN RSA PRIVATE KEY", folder]);
        let found = search.current_dir(lab.folder.path()).status().expect("grep runs");
        assert_eq!(found.code(), Some(i32::from(!signs)), "who has the key that signs: {folder}");
    }
    for log in ["global", "east"] {
        assert!(!lab.log(log).contains(web.trim()), "a token is in no log");
    }
}

const MTLS: &str = "type: Mesh\nname: shop\nmtls: {enabledBackend: ca-1, backends: [{name: ca-1, type: builtin}]}\n";

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_signs_with_a_ca_of_its_own_and_never_has_the_meshs() {
    let mut lab = Lab::start(&[]).await;
    lab.apply(MTLS);
    lab.run_zone("east", "zone-east", &[]);
    let keys = async || lab.keys("east");
    let own = poll_until("its CA", PATIENCE, keys, |keys| !keys.is_empty()).await;
    let own = own.unwrap_or_else(|why| panic!("{why:?}\n{}", lab.log("global")));
    let all = lab.keys("data");
    assert_eq!(
        (own.len(), all.len()),
        (1, 6),
        "the mesh's CA and four spare ones are at the global alone"
    );
    assert!(own.is_subset(&all));
    lab.ok(&["zone", "rotate-cas", "east"]);
    poll_until("another one", PATIENCE, keys, |keys| keys.len() == 2).await.expect("a new CA");
    assert_eq!(lab.keys("data").len(), 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_to_a_zone_waits_for_the_revocation_list_that_follows_it() {
    let mut lab = Lab::start(&[]).await;
    lab.apply(MTLS);
    lab.run_zone("east", "zone-east", &[]);
    poll_until("its CA", PATIENCE, async || lab.keys("east"), |keys| !keys.is_empty())
        .await
        .expect("a CA");
    let narrowed = "type: Zone\nname: east\nmeshes: [other]\n";
    std::fs::write(lab.folder.path().join("zone.yaml"), narrowed).expect("write");
    let output = lab.higuma().args(["apply", "-f=zone.yaml", "-o=json", "--wait=zones"]).output();
    let output = output.expect("the binary runs");
    assert!(output.status.success(), "{output:?}");
    let written: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let stderr = String::from_utf8_lossy(&output.stderr);
    let awaited = stderr
        .lines()
        .find_map(|line| line.strip_prefix("version ")?.split(' ').next()?.parse::<u64>().ok());
    assert!(awaited > written["version"].as_u64(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_mode_of_apply_prints_the_same_warnings() {
    let lab = Lab::start(&[]).await;
    lab.apply("type: Zone\nname: offline\n");
    let both = "type: Mesh\nname: shop\nmtls: {enabledBackend: ca-1, backends: \
                [{name: ca-1, type: builtin}, {name: ca-2, type: builtin}]}\n";
    for (flag, padding) in [("--yes", 0), ("--each", 0), ("--batch", 128)] {
        let mesh = &flag.replace("--", "mesh-");
        lab.apply(&MTLS.replace("shop", mesh));
        lab.apply(&both.replace("shop", mesh));
        for (change, warning) in [
            (both.replacen("ca-1", "ca-2", 1), "zone offline has not followed all changes"),
            ("type: Mesh\nname: shop\n".to_owned(), "this turns off the mTLS"),
        ] {
            let mut documents: Vec<_> =
                (0..padding).map(|n| format!("type: Mesh\nname: m{n}\n")).collect();
            documents.push(change.replace("shop", mesh));
            std::fs::write(lab.folder.path().join("m.yaml"), documents.join("---\n"))
                .expect("write");
            let output = lab.higuma().args(["apply", "-f=m.yaml", "--disable-mtls", flag]).output();
            let output = output.expect("the binary runs");
            let stderr = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.success() && stderr.matches(warning).count() == 1,
                "{flag}: {stderr}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_has_a_revoked_certificate_is_cut_off_and_a_new_one_lets_the_zone_in() {
    let mut lab = Lab::start(&[]).await;
    lab.run_zone("east", "zone-east", &[]);
    let online = async || lab.ok(&["inspect", "zones"]);
    poll_until("online", PATIENCE, online, |text| text.contains("Online")).await.expect("online");
    let revoke = ["zone", "revoke", "east"];
    let wrong = lab.higuma().args(revoke).arg("--certificate=pki/zone-west.pem").output();
    let wrong = wrong.expect("it runs");
    assert!(String::from_utf8_lossy(&wrong.stderr).contains("no certificate of zone east"));
    assert!(lab.ok(&revoke).contains("cut off"));
    lab.until_said("east", "is revoked").await;
    // Neither who changes the Zone nor who deletes it lets the old certificate in again.
    lab.apply("type: Zone\nname: east\nenabled: true\n");
    poll_until("offline", PATIENCE, online, |text| text.contains("Offline"))
        .await
        .expect("offline");
    lab.ok(&["delete", "zone", "east", "--yes"]);
    lab.until_said("east", "is revoked").await;
    assert!(!lab.ok(&["get", "zones"]).contains("east"), "it does not create itself");
    let zones = format!("east={}", lab.zone);
    let renew = ["generate", "cluster-tls", "--cluster-name=prod", "--out=pki", "--renew"];
    lab.ok(&[&renew[..], &["--zones", &zones]].concat());
    poll_until("it is back", PATIENCE, online, |text| text.contains("Online")).await.expect("back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_gets_only_the_meshes_that_it_may_serve() {
    let mut lab = Lab::start(&[]).await;
    lab.apply(&format!("{MTLS}---\n{}", MTLS.replace("shop", "pay")));
    lab.apply("type: Zone\nname: east\nmeshes: [shop]\n");
    lab.run_zone("east", "zone-east", &[]);
    let meshes = async || lab.at_zone(&["get", "meshes"]);
    poll_until("shop", PATIENCE, meshes, |text| text.contains("shop")).await.expect("a mesh");
    assert!(!meshes().await.contains("pay"));
    for (meshes_of_zone, has) in [("[shop, pay]", true), ("[shop]", false)] {
        lab.apply(&format!("type: Zone\nname: east\nmeshes: {meshes_of_zone}\n"));
        let as_said = |text: &String| text.contains("shop") && text.contains("pay") == has;
        poll_until(meshes_of_zone, PATIENCE, meshes, as_said).await.expect("what it may serve");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_may_show_a_certificate_in_place_of_a_token() {
    let mut lab = Lab::start(&[]).await;
    lab.apply("type: Mesh\nname: shop\n");
    lab.run_zone("east", "zone-east", &[]);
    lab.until_ready(lab.zone).await;
    let make = ["generate", "dataplane-tls", "--out=pki", "--mesh=shop", "--name"];
    lab.ok(&[&make[..], &["web-1", "--tag=kuma.io/service=web"]].concat());
    lab.ok(&[&make[..], &["web-2"]].concat());
    lab.ok(&["generate", "dataplane-tls", "--out=pki", "--mesh=pay", "--name=web-1"]);
    let ask = async || lab.bootstrap_as(None, Some("web-1.shop")).await;
    let given = poll_until("a bootstrap", PATIENCE, ask, |(status, _)| *status == 200).await;
    given.unwrap_or_else(|late| panic!("{late:?}\n{}", lab.log("east")));
    for (other, says) in
        [("web-2.shop", "for proxy"), ("web-1.pay", "of mesh"), ("zone-east", "shows no token")]
    {
        let (status, why) = lab.bootstrap_as(None, Some(other)).await;
        assert!(status == 401 && why.to_string().contains(says), "{other}: {status} {why}");
    }
    let shown = Command::new("openssl")
        .args(["x509", "-noout", "-serial", "-in", "pki/web-1.shop.pem"])
        .current_dir(lab.folder.path())
        .output();
    let serial = String::from_utf8(shown.expect("openssl runs").stdout).expect("text");
    let serial = serial.trim().trim_start_matches("serial=").to_owned();
    lab.ok(&["token", "revoke", &serial, "--dataplanes-of=shop"]);
    poll_until("it is refused", PATIENCE, ask, |(status, _)| *status == 401).await.expect("401");
}

impl Lab {
    /// A stream of an Envoy that says it is web-1.
    async fn stream(&self, token: Option<&str>, instance: &str) -> Result<FakeEnvoy, String> {
        let ca = std::fs::read(self.folder.path().join("pki/ca.pem")).expect("a CA");
        let tls =
            ClientTlsConfig::new().ca_certificate(tonic::transport::Certificate::from_pem(ca));
        let metadata =
            [("dataplane.resource", web().to_string()), ("higuma.instance", instance.to_owned())];
        let url = format!("https://{}:5678", self.zone);
        let connect = async || FakeEnvoy::connect(&url, tls.clone(), &metadata, token).await;
        let connected = poll_until("a stream", PATIENCE, connect, Result::is_ok).await;
        connected.map_err(|why| format!("{why:?}"))?.map_err(|why| format!("{why:?}"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_takes_a_proxys_name_while_its_control_plane_is_away() {
    let mut lab = Lab::start(&[]).await;
    lab.apply("type: Mesh\nname: shop\n");
    lab.run_zone("east", "zone-east", &[]);
    lab.until_ready(lab.zone).await;
    let make = ["generate", "dataplane-token", "--mesh=shop", "--valid-for=1h"];
    let [own, another] = ["web-1", "web-2"]
        .map(|name| lab.ok(&[&make[..], &["--name", name]].concat()).trim().to_owned());
    let ask = async || lab.bootstrap(Some(&own)).await;
    poll_until("the zone has the key", PATIENCE, ask, |(status, _)| *status == 200).await.unwrap();
    let listens = |all: &higuma_testkit::Resources| all.contains_key("listener");
    let mut envoy = lab.stream(Some(&own), "a").await.expect("a stream");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, listens).await.expect("a listener");

    let mut zone = lab.running.pop().expect("the zone runs");
    zone.kill().and_then(|()| zone.wait()).expect("it ends");
    drop(envoy);
    lab.run_zone("east", "zone-east", &[]);
    // Before the real one is back.
    for token in [None, Some(&*another)] {
        let mut stranger = lab.stream(token, "b").await.expect("a stream");
        let why = stranger.closed().await.to_string();
        assert!(why.contains("--dataplane-token-file"), "{why}");
    }
    let mut envoy = lab.stream(Some(&own), "a").await.expect("a stream");
    wait_for(&mut envoy.resources, "a listener", PATIENCE, listens).await.expect("a listener");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewed_zone_rejects_its_old_certificates_and_tells_its_proxies() {
    let mut lab = Lab::start(&[]).await;
    lab.apply("type: Mesh\nname: shop\n");
    let (pki, zone) = (lab.folder.path().join("pki"), lab.zone);
    let read = |name: &str| std::fs::read_to_string(pki.join(name)).expect("a file");
    let zones = format!("--zones=east={zone}");
    let renew = |lab: &Lab| {
        lab.ok(&["generate", "cluster-tls", "--cluster-name=prod", "--out=pki", "--renew", &zones]);
        read("zone-east.pem") + &read("zone-east-key.pem")
    };
    let reaches_raft = async |identity: &str| {
        let tls = ClientTlsConfig::new()
            .ca_certificate(tonic::transport::Certificate::from_pem(read("ca.pem")))
            .identity(tonic::transport::Identity::from_pem(identity, identity));
        let endpoint = Endpoint::from_shared(format!("https://{zone}:5684")).expect("a URL");
        let mut channel = endpoint.tls_config(tls).expect("TLS settings").connect_lazy();
        let request = tonic::codegen::http::Request::new(tonic::body::Body::empty());
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await.is_ok()
            && channel.call(request).await.is_ok()
    };
    let (unused, used) = (renew(&lab), renew(&lab));
    let members = format!("--members=1={zone}:5684");
    let flags = ["--node-id=1", &members, "--dataplane-auth=none"];
    lab.run_zone("east", "zone-east", &flags);
    lab.until_ready(zone).await;
    assert!(reaches_raft(&unused).await && reaches_raft(&used).await);

    lab.ok(&["zone", "revoke", "east"]);
    let new = renew(&lab);
    let serial = higuma_serve::pki::CertInfo::from_pem(&used).expect("a certificate").serial_hex();
    let listed = async || lab.bootstrap(None).await.1["revokedCertificates"].take();
    poll_until("the list", PATIENCE, listed, |list| *list == json!([serial]))
        .await
        .expect("a list");
    assert!(!reaches_raft(&unused).await && !reaches_raft(&used).await && reaches_raft(&new).await);

    // The zone remembers without the global.
    for mut process in lab.running.drain(..) {
        process.kill().and_then(|()| process.wait()).expect("it exits");
    }
    lab.run_zone("east", "zone-east", &flags);
    lab.until_ready(zone).await;
    let accepted = async || (reaches_raft(&used).await, reaches_raft(&new).await);
    poll_until("only the new one", PATIENCE, accepted, |now| *now == (false, true))
        .await
        .expect("rejected");
}
