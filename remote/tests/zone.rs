//! A zone's control plane whose global is gone: it serves what is on its disk.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use higuma_model::spec::Mesh;
use higuma_model::testing::{mesh, secret, traffic_permission, zone_ingress};
use higuma_model::{
    ClusterId, Operation, Owner, Received, RequestId, Role, Terms, Timestamp, Transaction,
    Upstream, ca_certificate_key, ca_private_key_key,
};
use higuma_remote::{DataplaneAuth, ReplicaFlags, RunArgs};
use higuma_serve::flags::{RestFlags, SecretsFlags, TlsFlags};
use higuma_serve::pki::{Authority, Subject, write_certificate, write_key};
use higuma_store::{Options, SecretsKeys, Store, Timers};
use higuma_testkit::{FakeEnvoy, free_addr, free_port, poll_until, wait_for};
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tonic::transport::{Certificate, ClientTlsConfig};

const PATIENCE: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[path = "zone/delivery.rs"]
mod delivery;
#[path = "zone/expiry.rs"]
mod expiry;
#[path = "zone/identity.rs"]
mod identity;
#[path = "zone/limits.rs"]
mod limits;
#[path = "zone/replicas.rs"]
mod replicas;
#[path = "zone/tokens.rs"]
mod tokens;

struct Zone {
    folder: tempfile::TempDir,
    global: Vec<String>,
    address: SocketAddr,
    rest: SocketAddr,
    dns: SocketAddr,
    diagnostics: SocketAddr,
    ca_pem: String,
    tls: TlsFlags,
    running: JoinSet<anyhow::Result<()>>,
    /// How the control plane ended, if it did.
    ended: Arc<OnceLock<String>>,
}

/// Writes what a global had sent before it was lost.
async fn fill(folder: &Path) {
    let ca = Authority::generate("default", DAY).unwrap();
    let (certificate, key) =
        (ca_certificate_key("default", "ca-1"), ca_private_key_key("default", "ca-1"));
    let pem = ca.certificate_pem().as_bytes();
    let upserts = vec![
        mesh("default").mtls("ca-1").resource(Owner::Global, 3),
        secret("default", certificate.name(), pem, Owner::Global, 3),
        secret("default", key.name(), ca.key_pem().as_bytes(), Owner::Global, 3),
        traffic_permission("all")
            .source(&[("kuma.io/service", "*")])
            .destination(&[("kuma.io/service", "*")])
            .resource(Owner::Global, 4),
        zone_ingress("west-1")
            .available("default", &[("kuma.io/service", "billing")], 1)
            .resource(Owner::zone("west"), 4),
    ];
    let position = Upstream { cluster: ClusterId(5), epoch: 1, version: 4 };
    let received = Received { zone: None, position, builds_on: None, upserts, removed: vec![] };
    write(folder, vec![Operation::Receive(received)]).await;
}

/// Writes into a data folder what a zone east has written before.
async fn write(folder: &Path, operations: Vec<Operation>) {
    write_as(Owner::zone("east"), folder, operations).await;
}

async fn write_as(writer: Owner, folder: &Path, operations: Vec<Operation>) {
    let store = Store::open(Options {
        folder: folder.to_owned(),
        node: 1,
        members: BTreeMap::from([(1, "127.0.0.1:1".to_owned())]),
        listener: None,
        tls: None,
        timers: Timers::default(),
        secrets_keys: SecretsKeys::default(),
        mutant: None,
    })
    .await
    .unwrap();
    let transaction = Transaction {
        id: RequestId { at: Timestamp(1), random: 1 },
        at: Timestamp(1),
        writer,
        demands: vec![],
        checks: vec![],
        operations,
        terms: Terms::default(),
    };
    let written = async || store.write(&transaction).await;
    poll_until("the zone's state is written", PATIENCE, written, Result::is_ok)
        .await
        .unwrap()
        .unwrap();
    store.shutdown().await;
}

fn tls(folder: &Path, ips: Vec<IpAddr>) -> (TlsFlags, String) {
    let ca = Authority::generate("lab", DAY).unwrap();
    let uris = vec!["higuma://cluster/lab/zone/east".to_owned()];
    let subject = Subject { common_name: "east".into(), ips, uris, ..Subject::default() };
    let issued = ca.issue(&subject, DAY).unwrap();
    let path = |name: &str| -> PathBuf { folder.join(name) };
    write_certificate(&path("ca.pem"), ca.certificate_pem()).unwrap();
    write_certificate(&path("cert.pem"), &issued.certificate_pem).unwrap();
    write_key(&path("key.pem"), &issued.key_pem).unwrap();
    let flags = TlsFlags {
        tls_ca: Some(path("ca.pem")),
        tls_cert: Some(path("cert.pem")),
        tls_key: Some(path("key.pem")),
    };
    (flags, ca.certificate_pem().to_owned())
}

impl Zone {
    /// A zone whose global is lost.
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fill(&folder.path().join("data")).await;
        // Nobody listens there.
        Self::start_in(folder, vec!["127.0.0.1:9".to_owned()])
    }

    fn start_in(folder: tempfile::TempDir, global: Vec<String>) -> Self {
        Self::start_with(folder, global, |_| ())
    }

    /// With other flags.
    fn start_with(
        folder: tempfile::TempDir,
        global: Vec<String>,
        change: impl FnOnce(&mut RunArgs),
    ) -> Self {
        higuma_serve::install_crypto_provider();
        let address = free_addr();
        let trust = tls(folder.path(), vec![address.ip()]);
        Self::start_at(address, folder, global, trust, change)
    }

    /// With an address and a certificate for it.
    fn start_at(
        address: SocketAddr,
        folder: tempfile::TempDir,
        global: Vec<String>,
        (tls, ca_pem): (TlsFlags, String),
        change: impl FnOnce(&mut RunArgs),
    ) -> Self {
        let running = JoinSet::new();
        let (rest, dns) = (free_port(address.ip()), free_port(address.ip()));
        let ended = Arc::<OnceLock<String>>::default();
        let diagnostics = free_port(address.ip());
        let mut zone =
            Self { folder, global, address, rest, dns, diagnostics, ca_pem, tls, running, ended };
        let (mut args, ended) = (zone.args(), zone.ended.clone());
        change(&mut args);
        zone.running.spawn(async move {
            let how = higuma_remote::run(args).await;
            ended.get_or_init(|| format!("{how:?}"));
            how
        });
        zone
    }

    fn args(&self) -> RunArgs {
        RunArgs {
            dataplane_auth: DataplaneAuth::None,
            trust_the_network: false,
            token_key: Vec::new(),
            state_quota: higuma_model::DEFAULT_QUOTA_BYTES,
            zone: "east".to_owned(),
            replicas: ReplicaFlags::default(),
            data_dir: self.folder.path().join("data"),
            global: self.global.clone(),
            bind: self.address.ip(),
            proxy_port: self.address.port(),
            dns_port: self.dns.port(),
            rest_port: self.rest.port(),
            diagnostics_port: self.diagnostics.port(),
            diagnostics_bind: None,
            allow_loopback_addresses: true,
            tls: self.tls.clone(),
            secrets: SecretsFlags::default(),
            rest: RestFlags {
                https_port: free_port(self.address.ip()).port(),
                https_bind: None,
                https_cert: None,
                https_key: None,
                localhost_is_admin: true,
                roles: None,
            },
        }
    }

    async fn connect(&self, instance: &str, document: &Value) -> anyhow::Result<FakeEnvoy> {
        self.connect_with(None, instance, document).await
    }

    async fn connect_with(
        &self,
        token: Option<&str>,
        instance: &str,
        document: &Value,
    ) -> anyhow::Result<FakeEnvoy> {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(&self.ca_pem));
        let metadata = [
            ("dataplane.resource", document.to_string()),
            ("higuma.instance", instance.to_owned()),
        ];
        let url = format!("https://{}", self.address);
        let connect = async || FakeEnvoy::connect(&url, tls.clone(), &metadata, token).await;
        poll_until("a stream", PATIENCE, connect, Result::is_ok)
            .await
            .map_err(anyhow::Error::msg)?
    }

    /// Sends a REST request, and retries while the replica is starting or has no leader.
    async fn send(&self, request: reqwest::RequestBuilder) -> (u16, String) {
        let attempt = async || {
            let response = request.try_clone().unwrap().send().await?;
            Ok((response.status().as_u16(), response.text().await?))
        };
        let decided = |result: &reqwest::Result<(u16, String)>| {
            !matches!(result, Err(_) | Ok((503 | 504, _)))
        };
        let result = poll_until("REST", PATIENCE, attempt, decided).await;
        result.unwrap_or_else(|why| panic!("{why}; ended: {:?}", self.ended.get())).unwrap()
    }

    async fn rest(&self, path: &str) -> Value {
        let request = reqwest::Client::new().get(format!("http://{}{path}", self.rest));
        serde_json::from_str(&self.send(request).await.1).unwrap()
    }

    /// Issues a `dataplane`, `zone` or `user` token.
    async fn issue(&self, family: &str, claims: &Value) -> String {
        let url = format!("http://{}/tokens/{family}", self.rest);
        let (status, text) = self.send(reqwest::Client::new().post(url).json(claims)).await;
        assert_eq!(status, 200, "{text}");
        text
    }

    async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        self.post_with(None, path, body).await
    }

    async fn post_with(&self, token: Option<&str>, path: &str, body: &Value) -> (u16, Value) {
        let ca = reqwest::Certificate::from_pem(self.ca_pem.as_bytes()).unwrap();
        let client = reqwest::Client::builder().tls_certs_only([ca]).build().unwrap();
        let url = format!("https://{}{path}", self.address);
        let send = async || {
            let request = client.post(&url).json(body);
            match token {
                None => request.send().await,
                Some(token) => request.bearer_auth(token).send().await,
            }
        };
        let answer = poll_until("an answer", PATIENCE, send, Result::is_ok).await;
        let answer = answer.unwrap_or_else(|why| panic!("{why}; ended: {:?}", self.ended.get()));
        let answer = answer.unwrap();
        (answer.status().as_u16(), answer.json().await.unwrap())
    }

    /// Writes a resource over REST as soon as that listens.
    async fn put(&self, path: &str, body: &Value) -> (u16, Value) {
        let url = format!("http://{}{path}", self.rest);
        // A retry must get the status of the first attempt.
        let key = getrandom::u64().unwrap();
        let request = reqwest::Client::new().put(url).header("idempotency-key", key).json(body);
        let (status, text) = self.send(request).await;
        (status, serde_json::from_str(&text).unwrap())
    }

    /// Why it ended by itself.
    async fn refusal(&mut self) -> String {
        let ended = tokio::time::timeout(PATIENCE, self.running.join_next()).await;
        ended.unwrap().unwrap().unwrap().unwrap_err().to_string()
    }

    /// The address that DNS answers for a host name; none where it answers without one.
    async fn resolve(&self, hostname: &str) -> std::io::Result<Option<Ipv4Addr>> {
        let answer = self.ask(hostname).await?;
        let answers = u16::from_be_bytes([answer[6], answer[7]]);
        let last: [u8; 4] = answer[answer.len() - 4..].try_into().unwrap();
        Ok((answers == 1).then(|| Ipv4Addr::from(last)))
    }

    /// The message that DNS answers.
    async fn ask(&self, hostname: &str) -> std::io::Result<Vec<u8>> {
        let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        for label in hostname.split('.') {
            query.push(u8::try_from(label.len()).unwrap());
            query.extend(label.bytes());
        }
        // The root, type A, class IN.
        query.extend([0, 0, 1, 0, 1]);
        let socket = UdpSocket::bind((self.address.ip(), 0)).await?;
        socket.connect(self.dns).await?;
        socket.send(&query).await?;
        let mut answer = [0; 512];
        let received = tokio::time::timeout(PATIENCE, socket.recv(&mut answer)).await;
        let length = received.unwrap()?;
        assert_eq!(answer[..2], query[..2], "the same id");
        Ok(answer[..length].to_vec())
    }

    /// Names of the zone's Dataplanes, and whether their insights say online.
    async fn dataplanes(&self) -> Vec<String> {
        let list = self.rest("/meshes/default/dataplanes").await;
        let items = list["items"].as_array().unwrap();
        items.iter().map(|item| item["name"].as_str().unwrap().to_owned()).collect()
    }
}

fn web() -> Value {
    json!({"type": "Dataplane", "mesh": "default", "name": "web-1", "networking": {
        "address": "127.0.0.1",
        "inbound": [{"port": 18080, "servicePort": 18081,
            "tags": {"kuma.io/service": "web", "kuma.io/protocol": "http"}}]}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_remote_serves_its_last_state_before_it_connects_to_anything() {
    let zone = Zone::start().await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has = |kind: &'static str| {
        move |all: &higuma_testkit::Resources| all.get(kind).is_some_and(|held| !held.is_empty())
    };
    for kind in ["listener", "cluster", "routeconfiguration"] {
        wait_for(&mut envoy.resources, kind, PATIENCE, has(kind)).await.unwrap();
    }
    assert_eq!(zone.dataplanes().await, ["web-1"], "the stream's proxy is registered");
    let item = zone.rest("/meshes/default/dataplanes/web-1").await;
    let tags = &item["networking"]["inbound"][0]["tags"];
    assert_eq!(tags["kuma.io/zone"], "east", "the zone is stamped");

    let mut other = zone.connect("b", &web()).await.unwrap();
    let refused = other.ended().await.to_string();
    assert!(refused.contains("held by another running proxy"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_that_leaves_is_out_of_the_mesh_when_it_is_told_so() {
    let zone = Zone::start().await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let any = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "its listeners", PATIENCE, any).await.unwrap();
    let asked = json!({"instance": "b", "dataplane": web(), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, body) = zone.post("/bootstrap", &asked).await;
    assert_eq!((status, &body["title"]), (409, &json!("Conflict")), "{body}");

    let stranger = json!({"mesh": "default", "name": "web-1", "instance": "b"});
    assert_eq!(zone.post("/leave", &stranger).await.0, 404);
    // What left is remembered: a stranger doesn't say how much that is.
    for field in ["mesh", "name", "instance"] {
        let mut long = stranger.clone();
        long[field] = json!("x".repeat(1000));
        assert_eq!(zone.post("/leave", &long).await.0, 400, "{field}");
    }
    let leave = json!({"mesh": "default", "name": "web-1", "instance": "a"});
    let (status, body) = zone.post("/leave", &leave).await;
    assert_eq!((status, body), (200, json!({"confirmed": true})));
    assert_eq!(zone.dataplanes().await, [] as [&str; 0]);
    let kept = envoy.resources.borrow().get("listener").is_some_and(|held| !held.is_empty());
    assert!(kept, "it keeps what it runs until it drains");
    drop(envoy);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bootstrap_is_for_a_proxy_of_a_known_mesh() {
    let zone = Zone::start().await;
    drop(zone.connect("a", &web()).await);
    let ask = |document: Value| {
        json!({"instance": "z", "dataplane": document, "adminAddress": "127.0.0.1",
            "adminPort": 9901, "controlPlanes": [zone.address.to_string()]})
    };
    let mut document = web();
    document["name"] = json!("web-2");
    document["networking"]["inbound"][0]["port"] = json!(18090);
    let (status, body) = zone.post("/bootstrap", &ask(document.clone())).await;
    assert_eq!(
        (status, &body["admin"]["address"]["socketAddress"]["portValue"]),
        (200, &json!(9901))
    );
    document["mesh"] = json!("other");
    let (status, body) = zone.post("/bootstrap", &ask(document.clone())).await;
    assert_eq!((status, &body["title"]), (404, &json!("Mesh not found")), "{body}");
    document["mesh"] = json!("default");
    document["networking"] = json!({});
    let (status, body) = zone.post("/bootstrap", &ask(document)).await;
    assert_eq!(status, 400, "{body}");
    assert!(!body["invalid_parameters"].as_array().unwrap().is_empty(), "{body}");
    let (status, body) = zone.post("/bootstrap", &json!({"x": 1})).await;
    assert_eq!((status, &body["title"]), (400, &json!("Bad Request")), "{body}");
}

/// What every way in says to a proxy that is not taken.
async fn refusals(zone: &Zone, document: &Value) -> [String; 2] {
    let is_ingress = document["type"] == "ZoneIngress";
    let field = if is_ingress { "zoneIngress" } else { "dataplane" };
    let asked = json!({"instance": "a", field: document, "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, answer) = zone.post("/bootstrap", &asked).await;
    let mut envoy = zone.connect("a", document).await.unwrap();
    [format!("{status} {answer}"), envoy.ended().await.to_string()]
}

#[tokio::test(flavor = "multi_thread")]
async fn an_address_that_is_another_host_to_each_is_refused_wherever_it_comes_in() {
    let folder = tempfile::tempdir().unwrap();
    fill(&folder.path().join("data")).await;
    let global = vec!["127.0.0.1:9".to_owned()];
    let zone = Zone::start_with(folder, global, |args| args.allow_loopback_addresses = false);
    drop(zone.rest("/meshes/default").await);
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": {
        "address": "10.0.0.1", "port": 10001,
        "advertisedAddress": "127.0.0.1", "advertisedPort": 10001}});
    for (document, field) in
        [(web(), "networking.address"), (ingress, "networking.advertisedAddress")]
    {
        for refusal in refusals(&zone, &document).await {
            for part in [field, "127.0.0.1 is a loopback address", "--allow-loopback-addresses"] {
                assert!(refusal.contains(part), "{part}: {refusal}");
            }
        }
    }
    let (status, answer) = zone.put("/meshes/default/dataplanes/web-1", &web()).await;
    assert!(status == 400 && answer.to_string().contains("is a loopback address"), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_zone_takes_no_new_proxy() {
    let folder = tempfile::tempdir().unwrap();
    fill(&folder.path().join("data")).await;
    let global = vec!["127.0.0.1:9".to_owned()];
    let zone = Zone::start_with(folder, global, |args| args.state_quota = 1);
    drop(zone.rest("/meshes/default").await);
    let [bootstrap, stream] = refusals(&zone, &web()).await;
    assert!(bootstrap.starts_with("507 "), "{bootstrap}");
    for refusal in [bootstrap, stream] {
        assert!(refusal.contains("no new proxy") && refusal.contains("--state-quota"), "{refusal}");
    }
}

/// A name that the host knows by itself.
#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_may_be_at_a_dns_name() {
    let zone = Zone::start().await;
    let mut document = web();
    document["networking"]["address"] = json!("localhost");
    let mut envoy = zone.connect("a", &document).await.unwrap();
    let listens = |all: &higuma_testkit::Resources| {
        all.get("listener").is_some_and(|held| held.contains_key("inbound:127.0.0.1:18080"))
    };
    wait_for(&mut envoy.resources, "its listener", PATIENCE, listens).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_application_that_does_not_answer_is_not_offered() {
    let zone = Zone::start().await;
    let said = |instance: &str, inbound: Value| json!({"mesh": "default", "name": "web-1", "instance": instance, "inbounds": [inbound]});
    let listens = async || tokio::net::TcpStream::connect(zone.address).await;
    poll_until("it listens", PATIENCE, listens, Result::is_ok).await.unwrap().unwrap();
    // Before its Envoy's stream: nobody is ever sent to it.
    let dead = json!({"port": 18080, "ready": false});
    let (status, body) = zone.post("/health", &said("a", dead.clone())).await;
    assert_eq!(status, 200, "{body}");
    let _envoy = zone.connect("a", &web()).await.unwrap();
    let shown = async || zone.rest("/meshes/default/dataplanes/web-1/_overview").await;
    let seen = poll_until("it is registered", PATIENCE, shown, |seen| seen["name"] == "web-1");
    let seen = seen.await.unwrap();
    let inbound = &seen["dataplane"]["networking"]["inbound"][0];
    assert_eq!(inbound["health"], json!({}), "not ready, in proto3's JSON: {seen}");
    let online = |status: &'static str| move |seen: &Value| seen["higuma"]["status"] == status;
    let seen =
        poll_until("its reason", PATIENCE, shown, |seen| seen["dataplaneInsight"].is_object());
    let higuma = seen.await.unwrap()["higuma"].clone();
    let why = higuma["reason"].as_str().unwrap();
    assert!(higuma["status"] == "Offline" && why.contains("inbound 18080 (web)"), "{higuma}");

    let found = json!({"port": 18080, "ready": true, "serviceAddress": "127.0.0.1"});
    assert_eq!(zone.post("/health", &said("a", found)).await.0, 200);
    let seen = poll_until("it is back", PATIENCE, shown, online("Online")).await.unwrap();
    let inbound = &seen["dataplane"]["networking"]["inbound"][0];
    assert_eq!(
        (&inbound["health"], &inbound["serviceAddress"]),
        (&Value::Null, &json!("127.0.0.1"))
    );

    assert_eq!(zone.post("/health", &said("b", dead)).await.0, 409, "another process");
    let elsewhere = json!({"port": 18080, "ready": true, "serviceAddress": "10.9.9.9"});
    assert_eq!(zone.post("/health", &said("a", elsewhere)).await.0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_proxies_do_not_have_one_place() {
    let zone = Zone::start().await;
    let _envoy = zone.connect("a", &web()).await.unwrap();
    let mut second = web();
    second["name"] = json!("web-2");
    let asked = json!({"instance": "b", "dataplane": second, "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let ask = async || zone.post("/bootstrap", &asked).await;
    let (_, body) = poll_until("409", PATIENCE, ask, |(status, _)| *status == 409).await.unwrap();
    let why = body["detail"].as_str().unwrap();
    assert!(why.starts_with("port 18080 of 127.0.0.1 belongs to web-1"), "{why}");
    let mut other = zone.connect("b", &second).await.unwrap();
    let refused = other.ended().await.to_string();
    assert!(refused.contains("belongs to web-1"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_answered_while_the_global_is_gone() {
    let zone = Zone::start().await;
    let answered = |answer: &std::io::Result<Option<Ipv4Addr>>| matches!(answer, Ok(Some(_)));
    let billing = async || zone.resolve("billing.mesh").await;
    let billing = poll_until("another zone's service", PATIENCE, billing, answered).await;
    assert_eq!(zone.resolve("web.mesh").await.unwrap(), None, "it has no proxy yet");

    let envoy = zone.connect("a", &web()).await.unwrap();
    let web = async || zone.resolve("web.mesh").await;
    let web = poll_until("the new service", PATIENCE, web, answered).await.unwrap().unwrap();
    assert_ne!(web, billing.unwrap().unwrap());
    let vip = zone.rest("/vips/web.mesh").await;
    assert_eq!(vip["address"], json!(web.unwrap().to_string()), "{vip}");
    drop(envoy);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zone_on_its_own_is_the_authority_of_its_meshes() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), Vec::new());
    let default = json!({"type": "Mesh", "name": "default", "mtls": {
        "enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}});
    let (status, body) = zone.put("/meshes/default", &default).await;
    assert_eq!(status, 201, "{body}");
    let any = json!([{"match": {"kuma.io/service": "*"}}]);
    let all = json!({"type": "TrafficPermission", "mesh": "default", "name": "all",
        "sources": any, "destinations": any});
    let (status, body) = zone.put("/meshes/default/traffic-permissions/all", &all).await;
    assert_eq!(status, 201, "{body}");
    let (status, body) = zone.put("/zones/west", &json!({"type": "Zone", "name": "west"})).await;
    assert!((400..500).contains(&status), "there are no zones: {status} {body}");

    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has = |kind: &'static str| {
        move |all: &higuma_testkit::Resources| all.get(kind).is_some_and(|held| !held.is_empty())
    };
    for kind in ["listener", "cluster", "routeconfiguration"] {
        wait_for(&mut envoy.resources, kind, PATIENCE, has(kind)).await.unwrap();
    }
    // Its own versions are those that its proxies are held against.
    let progress = async || zone.rest("/_progress").await["zones"]["east"].clone();
    let known = |east: &Value| east["proxies"] == 1 && east["received"].as_u64() >= Some(2);
    poll_until("its own progress", PATIENCE, progress, known).await.unwrap();
    let item = zone.rest("/meshes/default/dataplanes/web-1").await;
    assert_eq!(item["networking"]["inbound"][0]["tags"]["kuma.io/zone"], "east", "{item}");
}

/// Its proxies run, and what it could tell them would take their routes away.
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_zone_serves_nobody_before_it_has_followed_its_global() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), vec!["127.0.0.1:9".to_owned()]);
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let asked = json!({"instance": "b", "dataplane": web(), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, body) = zone.post("/bootstrap", &asked).await;
    let why = body["detail"].as_str().unwrap();
    assert!(status == 503 && why.contains("until it has followed its global once"), "{body}");
    let refused = |answer: &std::io::Result<Vec<u8>>| {
        const SERVFAIL: u8 = 2;
        answer.as_ref().is_ok_and(|answer| answer[3] & 0xf == SERVFAIL)
    };
    let denied = async || zone.ask("billing.mesh").await;
    poll_until("a name that is not denied", PATIENCE, denied, refused).await.unwrap().unwrap();

    let ready = reqwest::get(format!("http://{}/ready", zone.diagnostics)).await.unwrap();
    let (status, ready) = (ready.status(), ready.text().await.unwrap());
    assert!(status == 503 && ready.contains("followed its global once"), "{status} {ready}");
    assert!(envoy.resources.borrow_and_update().is_empty(), "Envoy keeps what it has");
    let list = reqwest::get(format!("http://{}/dataplanes", zone.rest)).await.unwrap();
    assert_eq!(
        list.json::<Value>().await.unwrap()["title"],
        "Not ready",
        "an empty list would be a lie"
    );
    assert_eq!(zone.rest("/_kds").await["state"], "Connecting", "how it stands is told");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_folder_stays_what_it_was() {
    let global = || vec!["127.0.0.1:9".to_owned()];
    let followed = tempfile::tempdir().unwrap();
    fill(&followed.path().join("data")).await;
    let refused = Zone::start_in(followed, Vec::new()).refusal().await;
    assert!(refused.contains("follows a global"), "{refused}");

    let alone = tempfile::tempdir().unwrap();
    let role = Role::Standalone("east".into());
    let mesh = role.draft("", "default", &Mesh::default()).unwrap();
    write(&alone.path().join("data"), vec![Operation::Put(mesh)]).await;
    let refused = Zone::start_in(alone, global()).refusal().await;
    assert!(refused.contains("of a zone on its own (it has written Mesh default"), "{refused}");

    let renamed = tempfile::tempdir().unwrap();
    let west = Role::Standalone("west".into());
    let mesh = west.draft("", "default", &Mesh::default()).unwrap();
    write_as(west.owner(), &renamed.path().join("data"), vec![Operation::Put(mesh)]).await;
    let refused = Zone::start_in(renamed, Vec::new()).refusal().await;
    assert!(refused.contains("of zone west") && refused.contains("is zone east"), "{refused}");
}
