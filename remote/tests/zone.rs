//! Integration tests of a zone control plane that serves from local data, without a global.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use higuma_model::spec::Mesh;
use higuma_model::testing::{mesh, secret, traffic_permission, zone_ingress};
use higuma_model::{
    ClusterId, Operation, Owner, RequestId, Role, SyncBatch, Timestamp, Transaction, Upstream,
    WriteOptions, ca_certificate_key, ca_private_key_key,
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

const TIMEOUT: Duration = Duration::from_secs(30);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

#[path = "zone/delivery.rs"]
mod delivery;
#[path = "zone/egress.rs"]
mod egress;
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
    dir: tempfile::TempDir,
    global: Vec<String>,
    address: SocketAddr,
    rest: SocketAddr,
    dns: SocketAddr,
    diagnostics: SocketAddr,
    ca_pem: String,
    tls: TlsFlags,
    running: JoinSet<anyhow::Result<()>>,
    /// The control plane's result, once it has exited.
    exit: Arc<OnceLock<String>>,
}

/// Seeds a data directory with resources previously synced from the global.
async fn seed(dir: &Path) {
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
    let received = SyncBatch {
        zone: None,
        position,
        base_version: None,
        upserts,
        removed: vec![],
        is_partial: false,
        adoption_part: None,
    };
    write(dir, vec![Operation::Receive(received)]).await;
}

/// Writes operations to a data directory as zone east.
async fn write(dir: &Path, operations: Vec<Operation>) {
    write_as(Owner::zone("east"), dir, operations).await;
}

async fn write_as(writer: Owner, dir: &Path, operations: Vec<Operation>) {
    let store = Store::open(Options {
        data_dir: dir.to_owned(),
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
        preconditions: vec![],
        checks: vec![],
        operations,
        options: WriteOptions::default(),
    };
    let try_write = async || store.write(&transaction).await;
    poll_until("the zone's state is written", TIMEOUT, try_write, Result::is_ok)
        .await
        .unwrap()
        .unwrap();
    store.shutdown().await;
}

fn tls(dir: &Path, ips: Vec<IpAddr>) -> (TlsFlags, String) {
    let ca = Authority::generate("lab", DAY).unwrap();
    let uris = vec!["higuma://cluster/lab/zone/east".to_owned()];
    let subject = Subject { common_name: "east".into(), ips, uris, ..Subject::default() };
    let issued = ca.issue(&subject, DAY).unwrap();
    let path = |name: &str| -> PathBuf { dir.join(name) };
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
    /// Starts a zone whose global is unreachable.
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        seed(&dir.path().join("data")).await;
        // Nothing listens on this port.
        Self::start_in(dir, vec!["127.0.0.1:9".to_owned()])
    }

    fn start_in(dir: tempfile::TempDir, global: Vec<String>) -> Self {
        Self::start_with(dir, global, |_| ())
    }

    /// Starts a zone with modified flags.
    fn start_with(
        dir: tempfile::TempDir,
        global: Vec<String>,
        configure: impl FnOnce(&mut RunArgs),
    ) -> Self {
        higuma_serve::install_crypto_provider();
        let address = free_addr();
        let trust = tls(dir.path(), vec![address.ip()]);
        Self::start_at(address, dir, global, trust, configure)
    }

    /// Starts a zone with the given address and certificate.
    fn start_at(
        address: SocketAddr,
        dir: tempfile::TempDir,
        global: Vec<String>,
        (tls, ca_pem): (TlsFlags, String),
        configure: impl FnOnce(&mut RunArgs),
    ) -> Self {
        let running = JoinSet::new();
        let (rest, dns) = (free_port(address.ip()), free_port(address.ip()));
        let exit = Arc::<OnceLock<String>>::default();
        let diagnostics = free_port(address.ip());
        let mut zone =
            Self { dir, global, address, rest, dns, diagnostics, ca_pem, tls, running, exit };
        let (mut args, exit) = (zone.args(), zone.exit.clone());
        configure(&mut args);
        zone.running.spawn(async move {
            let result = higuma_remote::run(args).await;
            exit.get_or_init(|| format!("{result:?}"));
            result
        });
        zone
    }

    fn args(&self) -> RunArgs {
        RunArgs {
            timers: higuma_rest::TimerFlags::default(),
            kubernetes: Default::default(),
            dataplane_auth: DataplaneAuth::None,
            trust_the_network: false,
            token_key: Vec::new(),
            state_quota: higuma_model::DEFAULT_QUOTA_BYTES,
            quota: Vec::new(),
            safe_mode: false,
            zone: "east".to_owned(),
            replicas: ReplicaFlags::default(),
            data_dir: self.dir.path().join("data"),
            global: self.global.clone(),
            bind: self.address.ip(),
            proxy_port: self.address.port(),
            dns_port: self.dns.port(),
            dns_trusted_meshes: Vec::new(),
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
        poll_until("a stream", TIMEOUT, connect, Result::is_ok).await.map_err(anyhow::Error::msg)?
    }

    /// Sends a REST request, and retries while the replica is starting or has no leader.
    async fn send(&self, request: reqwest::RequestBuilder) -> (u16, String) {
        let attempt = async || {
            let response = request.try_clone().unwrap().send().await?;
            Ok((response.status().as_u16(), response.text().await?))
        };
        let is_final = |result: &reqwest::Result<(u16, String)>| {
            !matches!(result, Err(_) | Ok((503 | 504, _)))
        };
        let result = poll_until("REST", TIMEOUT, attempt, is_final).await;
        result.unwrap_or_else(|error| panic!("{error}; exit: {:?}", self.exit.get())).unwrap()
    }

    async fn rest(&self, path: &str) -> Value {
        let request = reqwest::Client::new().get(format!("http://{}{path}", self.rest));
        serde_json::from_str(&self.send(request).await.1).unwrap()
    }

    /// Issues a `dataplane`, `zone` or `user` token.
    async fn issue(&self, kind: &str, claims: &Value) -> String {
        let url = format!("http://{}/tokens/{kind}", self.rest);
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
        let response = poll_until("a response", TIMEOUT, send, Result::is_ok).await;
        let response =
            response.unwrap_or_else(|error| panic!("{error}; exit: {:?}", self.exit.get()));
        let response = response.unwrap();
        (response.status().as_u16(), response.json().await.unwrap())
    }

    /// Writes a resource once the REST API is available.
    async fn put(&self, path: &str, body: &Value) -> (u16, Value) {
        let url = format!("http://{}{path}", self.rest);
        // A retry must get the status of the first attempt.
        let key = getrandom::u64().unwrap();
        let request = reqwest::Client::new().put(url).header("idempotency-key", key).json(body);
        let (status, text) = self.send(request).await;
        (status, serde_json::from_str(&text).unwrap())
    }

    /// Waits for the control plane to fail, and returns its error.
    async fn exit_error(&mut self) -> String {
        let exit = tokio::time::timeout(TIMEOUT, self.running.join_next()).await;
        exit.unwrap().unwrap().unwrap().unwrap_err().to_string()
    }

    /// Resolves a host name. Returns `None` if the response has no address.
    async fn resolve(&self, hostname: &str) -> std::io::Result<Option<Ipv4Addr>> {
        let answer = self.dns_query(hostname).await?;
        let answers = u16::from_be_bytes([answer[6], answer[7]]);
        let last: [u8; 4] = answer[answer.len() - 4..].try_into().unwrap();
        Ok((answers == 1).then(|| Ipv4Addr::from(last)))
    }

    /// Sends a DNS query and returns the raw response.
    async fn dns_query(&self, hostname: &str) -> std::io::Result<Vec<u8>> {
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
        let received = tokio::time::timeout(TIMEOUT, socket.recv(&mut answer)).await;
        let length = received.unwrap()?;
        assert_eq!(answer[..2], query[..2], "the same id");
        Ok(answer[..length].to_vec())
    }

    /// Returns the names of the zone's Dataplanes.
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
async fn restarted_zone_serves_stored_state() {
    let zone = Zone::start().await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has = |kind: &'static str| {
        move |all: &higuma_testkit::Resources| {
            all.get(kind).is_some_and(|resources| !resources.is_empty())
        }
    };
    for kind in ["listener", "cluster", "routeconfiguration"] {
        wait_for(&mut envoy.resources, kind, TIMEOUT, has(kind)).await.unwrap();
    }
    assert_eq!(zone.dataplanes().await, ["web-1"], "the stream's proxy is registered");
    let item = zone.rest("/meshes/default/dataplanes/web-1").await;
    let tags = &item["networking"]["inbound"][0]["tags"];
    assert_eq!(tags["kuma.io/zone"], "east", "the zone tag is added");

    let mut other = zone.connect("b", &web()).await.unwrap();
    let error = other.closed().await.to_string();
    assert!(error.contains("held by another running proxy"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leave_responds_after_proxy_is_removed() {
    let zone = Zone::start().await;
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has_listener = |all: &higuma_testkit::Resources| all.contains_key("listener");
    wait_for(&mut envoy.resources, "its listeners", TIMEOUT, has_listener).await.unwrap();
    let request = json!({"instance": "b", "dataplane": web(), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, body) = zone.post("/bootstrap", &request).await;
    assert_eq!((status, &body["title"]), (409, &json!("Conflict")), "{body}");

    let other_agent = json!({"mesh": "default", "name": "web-1", "instance": "b"});
    assert_eq!(zone.post("/leave", &other_agent).await.0, 404);
    // Leave requests are kept in memory, so their size must be limited.
    for field in ["mesh", "name", "instance"] {
        let mut long = other_agent.clone();
        long[field] = json!("x".repeat(1000));
        assert_eq!(zone.post("/leave", &long).await.0, 400, "{field}");
    }
    let leave = json!({"mesh": "default", "name": "web-1", "instance": "a"});
    let (status, body) = zone.post("/leave", &leave).await;
    assert_eq!(
        (status, body),
        (200, json!({"confirmed": true, "pending": false, "mirrored": false}))
    );
    assert_eq!(zone.dataplanes().await, [] as [&str; 0]);
    let has_listeners =
        envoy.resources.borrow().get("listener").is_some_and(|resources| !resources.is_empty());
    assert!(has_listeners, "a draining proxy keeps its configuration");
    drop(envoy);

    // It gets no further configuration, so nothing may wait for it.
    let _reconnected = zone.connect("a", &web()).await.unwrap();
    let progress = zone.rest("/_progress").await;
    assert_eq!(progress["zones"]["east"]["proxies"], 0, "{progress}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_requires_valid_proxy_and_known_mesh() {
    let zone = Zone::start().await;
    drop(zone.connect("a", &web()).await);
    let request_for = |document: Value| {
        json!({"instance": "z", "dataplane": document, "adminAddress": "127.0.0.1",
            "adminPort": 9901, "controlPlanes": [zone.address.to_string()]})
    };
    let mut document = web();
    document["name"] = json!("web-2");
    document["networking"]["inbound"][0]["port"] = json!(18090);
    let (status, body) = zone.post("/bootstrap", &request_for(document.clone())).await;
    assert_eq!(
        (status, &body["admin"]["address"]["socketAddress"]["portValue"]),
        (200, &json!(9901))
    );
    document["mesh"] = json!("other");
    let (status, body) = zone.post("/bootstrap", &request_for(document.clone())).await;
    assert_eq!((status, &body["title"]), (404, &json!("Mesh not found")), "{body}");
    document["mesh"] = json!("default");
    document["networking"] = json!({});
    let (status, body) = zone.post("/bootstrap", &request_for(document)).await;
    assert_eq!(status, 400, "{body}");
    assert!(!body["invalid_parameters"].as_array().unwrap().is_empty(), "{body}");
    let (status, body) = zone.post("/bootstrap", &json!({"x": 1})).await;
    assert_eq!((status, &body["title"]), (400, &json!("Bad Request")), "{body}");
}

/// Returns the errors with which bootstrap and ADS reject a proxy.
async fn rejections(zone: &Zone, document: &Value) -> [String; 2] {
    let is_ingress = document["type"] == "ZoneIngress";
    let field = if is_ingress { "zoneIngress" } else { "dataplane" };
    let request = json!({"instance": "a", field: document, "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, body) = zone.post("/bootstrap", &request).await;
    let mut envoy = zone.connect("a", document).await.unwrap();
    [format!("{status} {body}"), envoy.closed().await.to_string()]
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_loopback_address_on_every_api() {
    let dir = tempfile::tempdir().unwrap();
    seed(&dir.path().join("data")).await;
    let global = vec!["127.0.0.1:9".to_owned()];
    let zone = Zone::start_with(dir, global, |args| args.allow_loopback_addresses = false);
    drop(zone.rest("/meshes/default").await);
    let ingress = json!({"type": "ZoneIngress", "name": "in", "networking": {
        "address": "10.0.0.1", "port": 10001,
        "advertisedAddress": "127.0.0.1", "advertisedPort": 10001}});
    for (document, field) in
        [(web(), "networking.address"), (ingress, "networking.advertisedAddress")]
    {
        for error in rejections(&zone, &document).await {
            for part in [field, "127.0.0.1 is a loopback address", "--allow-loopback-addresses"] {
                assert!(error.contains(part), "{part}: {error}");
            }
        }
    }
    let (status, body) = zone.put("/meshes/default/dataplanes/web-1", &web()).await;
    assert!(status == 400 && body.to_string().contains("is a loopback address"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn full_zone_rejects_new_proxy() {
    let dir = tempfile::tempdir().unwrap();
    seed(&dir.path().join("data")).await;
    let global = vec!["127.0.0.1:9".to_owned()];
    let zone = Zone::start_with(dir, global, |args| args.state_quota = 1);
    drop(zone.rest("/meshes/default").await);
    let [bootstrap, stream] = rejections(&zone, &web()).await;
    assert!(bootstrap.starts_with("507 "), "{bootstrap}");
    for error in [bootstrap, stream] {
        assert!(
            error.contains("cannot accept new proxies") && error.contains("--state-quota"),
            "{error}"
        );
    }
}

/// Uses `localhost`, which resolves without a name server.
#[tokio::test(flavor = "multi_thread")]
async fn proxy_address_can_be_dns_name() {
    let zone = Zone::start().await;
    let mut document = web();
    document["networking"]["address"] = json!("localhost");
    let mut envoy = zone.connect("a", &document).await.unwrap();
    let listens = |all: &higuma_testkit::Resources| {
        all.get("listener")
            .is_some_and(|resources| resources.contains_key("inbound:127.0.0.1:18080"))
    };
    wait_for(&mut envoy.resources, "its listener", TIMEOUT, listens).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn unhealthy_application_is_marked_not_ready() {
    let zone = Zone::start().await;
    let report = |instance: &str, inbound: Value| json!({"mesh": "default", "name": "web-1", "instance": instance, "inbounds": [inbound]});
    let listens = async || tokio::net::TcpStream::connect(zone.address).await;
    poll_until("the listener", TIMEOUT, listens, Result::is_ok).await.unwrap().unwrap();
    // Report before Envoy connects, so that the application never receives traffic.
    let unready = json!({"port": 18080, "ready": false});
    let (status, body) = zone.post("/health", &report("a", unready.clone())).await;
    assert_eq!(status, 200, "{body}");
    let _envoy = zone.connect("a", &web()).await.unwrap();
    let overview = async || zone.rest("/meshes/default/dataplanes/web-1/_overview").await;
    let view = poll_until("registration", TIMEOUT, overview, |view| view["name"] == "web-1");
    let view = view.await.unwrap();
    let inbound = &view["dataplane"]["networking"]["inbound"][0];
    assert_eq!(inbound["health"], json!({}), "not ready, in proto3's JSON: {view}");
    let online = |status: &'static str| move |view: &Value| view["higuma"]["status"] == status;
    let view =
        poll_until("the insight", TIMEOUT, overview, |view| view["dataplaneInsight"].is_object());
    let higuma = view.await.unwrap()["higuma"].clone();
    let error = higuma["reason"].as_str().unwrap();
    assert!(higuma["status"] == "Offline" && error.contains("inbound 18080 (web)"), "{higuma}");

    let ready = json!({"port": 18080, "ready": true, "serviceAddress": "127.0.0.1"});
    assert_eq!(zone.post("/health", &report("a", ready)).await.0, 200);
    let view = poll_until("recovery", TIMEOUT, overview, online("Online")).await.unwrap();
    let inbound = &view["dataplane"]["networking"]["inbound"][0];
    assert_eq!(
        (&inbound["health"], &inbound["serviceAddress"]),
        (&Value::Null, &json!("127.0.0.1"))
    );

    assert_eq!(zone.post("/health", &report("b", unready)).await.0, 409, "another process");
    let non_local = json!({"port": 18080, "ready": true, "serviceAddress": "10.9.9.9"});
    assert_eq!(zone.post("/health", &report("a", non_local)).await.0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_duplicate_proxy_address() {
    let zone = Zone::start().await;
    let _envoy = zone.connect("a", &web()).await.unwrap();
    let mut second = web();
    second["name"] = json!("web-2");
    let request = json!({"instance": "b", "dataplane": second, "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let send = async || zone.post("/bootstrap", &request).await;
    let (_, body) = poll_until("409", TIMEOUT, send, |(status, _)| *status == 409).await.unwrap();
    let error = body["detail"].as_str().unwrap();
    assert!(error.starts_with("port 18080 of 127.0.0.1 belongs to web-1"), "{error}");
    let mut other = zone.connect("b", &second).await.unwrap();
    let error = other.closed().await.to_string();
    assert!(error.contains("belongs to web-1"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_responses_count_against_their_client() {
    let zone = Zone::start().await;
    let _envoy = zone.connect("a", &web()).await.unwrap();

    // The response repeats the version with more escapes, which is more than sockets buffer.
    let request = json!({
        "instance": "a",
        "dataplane": web(),
        "adminAddress": "127.0.0.1",
        "adminPort": 9901,
        "controlPlanes": [zone.address.to_string()],
        "version": "\"".repeat(1_060_000),
    });
    let ca = reqwest::Certificate::from_pem(zone.ca_pem.as_bytes()).unwrap();
    let client = reqwest::Client::builder().tls_certs_only([ca]).build().unwrap();
    let url = format!("https://{}/bootstrap", zone.address);
    let send = async || client.post(&url).json(&request).send().await.unwrap();

    let mut unread = Vec::new();
    loop {
        let response = send().await;
        if response.status() != 200 {
            assert!(response.text().await.unwrap().contains("has used its share of the memory"));
            break;
        }
        unread.push(response);
        assert!(unread.len() <= 16, "the zone holds more than 64 MB of responses");
    }

    drop(unread);
    poll_until("200", TIMEOUT, send, |response| response.status() == 200).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn serves_dns_while_global_is_down() {
    let zone = Zone::start().await;
    let answered = |answer: &std::io::Result<Option<Ipv4Addr>>| matches!(answer, Ok(Some(_)));
    let billing = async || zone.resolve("billing.mesh").await;
    let billing = poll_until("another zone's service", TIMEOUT, billing, answered).await;
    assert_eq!(zone.resolve("web.mesh").await.unwrap(), None, "it has no proxy yet");

    let envoy = zone.connect("a", &web()).await.unwrap();
    let web = async || zone.resolve("web.mesh").await;
    let web = poll_until("the new service", TIMEOUT, web, answered).await.unwrap().unwrap();
    assert_ne!(web, billing.unwrap().unwrap());
    let vip = zone.rest("/vips/web.mesh").await;
    assert_eq!(vip["address"], json!(web.unwrap().to_string()), "{vip}");
    drop(envoy);
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_zone_owns_its_meshes() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), Vec::new());
    let default = json!({"type": "Mesh", "name": "default", "mtls": {
        "enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin"}]}});
    let (status, body) = zone.put("/meshes/default", &default).await;
    assert_eq!(status, 201, "{body}");
    let any_service = json!([{"match": {"kuma.io/service": "*"}}]);
    let all = json!({"type": "TrafficPermission", "mesh": "default", "name": "all",
        "sources": any_service, "destinations": any_service});
    let (status, body) = zone.put("/meshes/default/traffic-permissions/all", &all).await;
    assert_eq!(status, 201, "{body}");
    let (status, body) = zone.put("/zones/west", &json!({"type": "Zone", "name": "west"})).await;
    assert!((400..500).contains(&status), "there are no zones: {status} {body}");

    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let has = |kind: &'static str| {
        move |all: &higuma_testkit::Resources| {
            all.get(kind).is_some_and(|resources| !resources.is_empty())
        }
    };
    for kind in ["listener", "cluster", "routeconfiguration"] {
        wait_for(&mut envoy.resources, kind, TIMEOUT, has(kind)).await.unwrap();
    }
    // Progress is measured in the zone's own versions.
    let progress = async || zone.rest("/_progress").await["zones"]["east"].clone();
    let is_reported = |east: &Value| east["proxies"] == 1 && east["received"].as_u64() >= Some(2);
    poll_until("local progress", TIMEOUT, progress, is_reported).await.unwrap();
    let item = zone.rest("/meshes/default/dataplanes/web-1").await;
    assert_eq!(item["networking"]["inbound"][0]["tags"]["kuma.io/zone"], "east", "{item}");
}

/// Configuration from an empty state would remove the routes of running proxies.
#[tokio::test(flavor = "multi_thread")]
async fn empty_zone_waits_for_first_sync() {
    let zone = Zone::start_in(tempfile::tempdir().unwrap(), vec!["127.0.0.1:9".to_owned()]);
    let mut envoy = zone.connect("a", &web()).await.unwrap();
    let request = json!({"instance": "b", "dataplane": web(), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": [zone.address.to_string()]});
    let (status, body) = zone.post("/bootstrap", &request).await;
    let error = body["detail"].as_str().unwrap();
    assert!(status == 503 && error.contains("waiting for its first sync"), "{body}");
    let is_servfail = |answer: &std::io::Result<Vec<u8>>| {
        const SERVFAIL: u8 = 2;
        answer.as_ref().is_ok_and(|answer| answer[3] & 0xf == SERVFAIL)
    };
    let query = async || zone.dns_query("billing.mesh").await;
    poll_until("SERVFAIL", TIMEOUT, query, is_servfail).await.unwrap().unwrap();

    let ready = reqwest::get(format!("http://{}/ready", zone.diagnostics)).await.unwrap();
    let (status, ready) = (ready.status(), ready.text().await.unwrap());
    assert!(status == 503 && ready.contains("waiting for its first sync"), "{status} {ready}");
    assert!(envoy.resources.borrow_and_update().is_empty(), "Envoy keeps its configuration");
    let list = reqwest::get(format!("http://{}/dataplanes", zone.rest)).await.unwrap();
    assert_eq!(
        list.json::<Value>().await.unwrap()["title"],
        "Not ready",
        "an empty list would be misleading"
    );
    assert_eq!(zone.rest("/_kds").await["state"], "Connecting", "the sync state is available");
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_mismatched_data_dir() {
    let global = || vec!["127.0.0.1:9".to_owned()];
    let federated = tempfile::tempdir().unwrap();
    seed(&federated.path().join("data")).await;
    let error = Zone::start_in(federated, Vec::new()).exit_error().await;
    assert!(error.contains("syncs from a global"), "{error}");

    let standalone = tempfile::tempdir().unwrap();
    let role = Role::Standalone("east".into());
    let mesh = role.draft("", "default", &Mesh::default()).unwrap();
    write(&standalone.path().join("data"), vec![Operation::Put(mesh)]).await;
    let error = Zone::start_in(standalone, global()).exit_error().await;
    assert!(error.contains("belongs to a standalone zone (it wrote Mesh default"), "{error}");

    let renamed = tempfile::tempdir().unwrap();
    let west = Role::Standalone("west".into());
    let mesh = west.draft("", "default", &Mesh::default()).unwrap();
    write_as(west.owner(), &renamed.path().join("data"), vec![Operation::Put(mesh)]).await;
    let error = Zone::start_in(renamed, Vec::new()).exit_error().await;
    assert!(error.contains("belongs to zone west") && error.contains("is zone east"), "{error}");
}
