//! External services, with and without zone egresses.

use std::sync::Arc;
use std::time::Duration;

use higuma_e2e::*;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::server::WebPkiClientVerifier;
use tokio::net::{TcpStream, UnixDatagram};
use tokio::task::JoinSet;

use crate::support::{Authority, ExecExt as _, assert_omits};

/// An HTTPS server for `localhost` that requires a client certificate. It returns the request's headers.
struct Server {
    port: u16,
    _task: JoinSet<()>,
}

/// Like Kestrel, rejects an HTTP/2 request whose scheme does not match its transport.
async fn respond(request: hyper::Request<Incoming>) -> Result<hyper::Response<Full<Bytes>>> {
    ensure!(request.uri().scheme_str() != Some("http"), "the scheme must be https");

    let body = json!({"instance": "partner", "headers": format!("{:?}", request.headers())});
    Ok(hyper::Response::new(Full::from(body.to_string())))
}

impl Server {
    async fn start(
        ca: &Authority,
        version: &'static rustls::SupportedProtocolVersion,
    ) -> Result<Self> {
        let provider = Arc::new(higuma_testkit::crypto_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(ca.0.der().clone())?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let (certificate, key) = ca.issue(&["localhost"])?;
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[version])?
            .with_client_cert_verifier(clients.build()?)
            .with_single_cert(vec![certificate.into()], key.into())?;
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let (port, mut task) = (listener.local_addr()?.port(), JoinSet::new());
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let handshake = acceptor.accept(stream);
                connections.spawn(async move {
                    let stream = TokioIo::new(handshake.await?);
                    let server = auto::Builder::new(TokioExecutor::new());
                    let served = server.serve_connection(stream, service_fn(respond)).await;
                    served.map_err(anyhow::Error::from_boxed)
                });
            }
        });
        Ok(Self { port, _task: task })
    }

    fn legacy(&self, name: &str, tags: Value, key: &str) -> Value {
        let tls = json!({"enabled": true, "caCert": {"secret": "ca"}, "clientCert": {"secret": "cert"}, "clientKey": {"secret": key}});
        let networking = json!({"address": format!("localhost:{}", self.port), "tls": tls});
        let mut service = json!({"type": "ExternalService", "name": name, "networking": networking, "tags": tags});
        service["tags"]["kuma.io/service"] = name.into();
        service
    }

    /// The server's address is not in its certificate.
    fn resource(&self, ca: &Authority, server_name: &str) -> Value {
        let verification = json!({"serverName": server_name, "caCert": {"inlineString": ca.0.pem()},
            "clientCert": {"secret": "cert"}, "clientKey": {"type": "Secret", "secretRef": {"kind": "Secret", "name": "key"}}});
        json!({"type": "MeshExternalService", "name": "shop", "spec": {
            "match": {"port": 80, "protocol": "http"},
            "endpoints": [{"address": "127.0.0.1", "port": self.port}],
            "tls": {"enabled": true, "verification": verification},
        }})
    }
}

const SERVICES: [&str; 6] = ["partner", "partner-tcp", "broken", "regional", "api", "shop"];

fn caller(name: &str) -> Workload {
    let outbounds = SERVICES.into_iter().zip(port::OUTBOUND..).map(|(service, port)| match service {
        "shop" => json!({"address": "$LOCAL", "port": port, "backendRef": {"kind": "MeshExternalService", "name": service}}),
        _ => json!({"address": "$LOCAL", "port": port, "tags": {"kuma.io/service": service}}),
    });
    let document = json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": {
        "address": "$ADDRESS", "outbound": outbounds.collect::<Value>(), "gateway": {"tags": {"kuma.io/service": name}},
    }});
    SERVICES
        .into_iter()
        .fold(Workload::new(name).dataplane(document).without_app(), Workload::upstream)
}

fn secret(name: &str, data: &str) -> Value {
    use base64::Engine as _;
    json!({"type": "Secret", "name": name, "data": base64::engine::general_purpose::STANDARD.encode(data)})
}

/// Returns an external service whose CA is in the Secret of the same name.
fn service_with_ca(name: &str) -> Value {
    let tls = json!({"enabled": true, "caCert": {"secret": name}});
    let networking = json!({"address": "192.0.2.1:443", "tls": tls});
    let tags = json!({"kuma.io/service": name});
    json!({"type": "ExternalService", "name": name, "tags": tags, "networking": networking})
}

fn allow_web(name: &str, target: &Value) -> Value {
    let from = json!([{"targetRef": {"kind": "MeshService", "name": "web"}, "default": {"action": "Allow"}}]);
    json!({"type": "MeshTrafficPermission", "name": name, "spec": {"targetRef": target, "from": from}})
}

async fn apply(lab: &Lab, documents: &[Value]) -> Result<Output> {
    lab.apply(&manifest::yaml_stream(documents)).await
}

async fn wait_status(lab: &Lab, client: &str, service: &str, status: u16) -> Result<()> {
    eventually(&format!("{client} gets {status} from {service}"), || async {
        // 0 stands for a closed connection.
        let response = lab.upstream(client, service)?.get("/").await;
        ensure!(response.as_ref().map_or(0, |it| it.status) == status, "{response:?}");
        Ok(())
    })
    .await
}

async fn has_key(lab: &Lab, node: &str) -> Result<bool> {
    let clusters =
        lab.envoy_admin(node)?.get("/config_dump?resource=dynamic_active_clusters").await?;
    Ok(clusters.json()?.to_string().contains("private_key"))
}

async fn wait_secret(lab: &Lab, zone: &str, name: &str, status: u16) -> Result<()> {
    let path = format!("/meshes/default/secrets/{name}");
    crate::support::wait_eq(&format!("{path} in {zone}"), status, async || {
        Ok(lab.rest(zone)?.get(&path).await?.status)
    })
    .await
}

#[tokio::test]
async fn external_services_work_with_and_without_egress() -> Result<()> {
    let topology = Topology::new().globals(1).zone("east", 1).zone("west", 1).ingress("west");
    let topology = topology.egress("east").egress("east").egress("west");
    let topology = topology.workload("east", caller("web")).workload("east", caller("batch"));
    let topology = topology.workload("west", Workload::new("api")).manifests(&[MTLS_MESH]);
    let (lab, ca) = (Lab::loopback(topology).await?, Authority::new()?);
    let server = Server::start(&ca, &rustls::version::TLS13).await?;
    let old_server = Server::start(&ca, &rustls::version::TLS12).await?;
    let (certificate, key) = ca.issue(&["client"])?;
    let (http, key) = (json!({"kuma.io/protocol": "http"}), key.serialize_pem());
    let secrets = [
        ("ca", &ca.0.pem()),
        ("cert", &certificate.pem()),
        ("key", &key),
        ("west", &key),
        ("unused", &key),
    ];
    let mut documents = Vec::from_iter(secrets.map(|(name, data)| secret(name, data)));
    documents.extend([
        secret("other", &ca.issue(&["other"])?.1.serialize_pem()),
        allow_web("all", &json!({"kind": "Mesh"})),
        server.legacy("partner", http.clone(), "key"),
        old_server.legacy("partner-tcp", json!({}), "key"),
        server.legacy(
            "regional",
            json!({"kuma.io/protocol": "http2", "kuma.io/zone": "west"}),
            "west",
        ),
        server.resource(&ca, "localhost"),
    ]);
    apply(&lab, &documents).await?;
    let broken = server.legacy("broken", http, "other").to_string();
    crate::support::apply(&lab, &broken, "--yes --wait")
        .fails(5, "skips ExternalService broken")
        .await?;
    lab.cli("inspect dataplanes").prints("clientKey does not belong to clientCert").await?;

    check_calls(&lab, 503).await?;
    wait_secret(&lab, "east", "west", 200).await?;
    wait_secret(&lab, "east", "unused", 404).await?;
    apply(&lab, &[allow_web("shop", &json!({"kind": "MeshExternalService", "name": "shop"}))])
        .await?;
    wait_status(&lab, "batch", "shop", 503).await?;
    ensure!(has_key(&lab, "web").await? && !has_key(&lab, "batch").await?);
    lab.cli("delete meshtrafficpermission shop --yes").ok().await?;

    check_egress(&lab).await?;
    apply(&lab, &[server.resource(&ca, "other.test")]).await?;
    wait_status(&lab, "web", "shop", 503).await?;
    lab.finish()
}

async fn check_calls(lab: &Lab, denied: u16) -> Result<()> {
    for service in ["partner", "partner-tcp", "regional", "shop", "api"] {
        wait_status(lab, "web", service, 200).await?;
    }
    for (client, service, status) in [
        ("batch", "shop", 200),
        ("batch", "partner", denied),
        ("batch", "partner-tcp", 0),
        ("web", "broken", 503),
    ] {
        wait_status(lab, client, service, status).await?;
    }
    let headers = lab.upstream("web", "partner")?.get("/").await?.json()?["headers"].to_string();
    ensure!(headers.contains(r#"\"host\": \"localhost:"#), "{headers}");
    ["x-forwarded-client-cert", "x-kuma", "x-higuma"]
        .iter()
        .for_each(|name| assert_omits(&headers, name));
    Ok(())
}

async fn check_egress(lab: &Lab) -> Result<()> {
    let load = Load::start(lab, &[("web", "partner"), ("web", "shop"), ("web", "api")])?;
    lab.apply(&format!("{MTLS_MESH}routing: {{zoneEgress: true}}")).await?;
    check_calls(lab, 403).await?;
    ensure!(!has_key(lab, "web").await? && has_key(lab, "egress-east").await?);
    wait_secret(lab, "east", "west", 404).await?;
    lab.cli("inspect zoneegresses").prints("egress-east-2").await?;
    for (node, cluster) in [
        ("egress-east", "default_partner"),
        ("egress-east-2", "default_api"),
        ("egress-west", "default_regional"),
    ] {
        eventually(&format!("{node} connects to {cluster}"), || async {
            let counters =
                lab.envoy_stats(node, &format!("^cluster.{cluster}.upstream_cx_total")).await?;
            ensure!(counters.values().sum::<u64>() > 0, "{counters:?}");
            Ok(())
        })
        .await?;
    }

    // Retries usually hide a refused connection from the application, so count them at its proxy.
    let failures_before = failed_connections(lab, "web").await?;
    for node in ["egress-east", "egress-east-2"] {
        lab.stop(node).await?;
        load.wait_for("web", "api", 20).await?;
        lab.start(node).await?;
    }
    eventually("the restarted egress receives traffic", || async {
        let pattern = "^cluster.default_partner.upstream_cx_total";
        let counters = lab.envoy_stats("egress-east-2", pattern).await?;
        ensure!(counters.values().sum::<u64>() > 0, "{counters:?}");
        Ok(())
    })
    .await?;
    load.wait_for("web", "partner", 50).await?;
    load.finish().await?;

    let failures = failed_connections(lab, "web").await? - failures_before;
    ensure!(failures == 0, "{failures} connections failed during the restart of the egresses");
    Ok(())
}

/// A mesh in which `web` calls the ExternalService `outside` at a host name with an IPv4 address.
struct NamedServer {
    lab: Lab,
    name_server: tokio::process::Child,
}

async fn start_named_server() -> Result<NamedServer> {
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("web").upstream("outside"))
        .workload("solo", Workload::new("api").transparent());
    let lab = Lab::namespaces(topology).await?;
    lab.apply(&format!("{MTLS_MESH}    mode: PERMISSIVE")).await?;

    let flags = format!(
        "--keep-in-foreground --no-resolv --no-hosts --conf-file= --pid-file= --user=root \
         --local=/#/ --address=/outside.test/{}",
        lab.address("api")?
    );
    let mut dnsmasq = lab.exec("solo", "dnsmasq").args(flags.split(' ')).into_command()?;
    let name_server = dnsmasq.kill_on_drop(true).spawn()?;
    lab.set_resolv_conf("web", &format!("nameserver {}\n", lab.address("solo")?))?;
    lab.restart("web-dp").await?;

    let service = json!({
        "type": "ExternalService", "name": "outside",
        "tags": {"kuma.io/service": "outside", "kuma.io/protocol": "http"},
        "networking": {"address": "outside.test:8080"},
    });
    apply(&lab, &[service]).await?;
    wait_status(&lab, "web", "outside", 200).await?;
    Ok(NamedServer { lab, name_server })
}

#[tokio::test]
async fn patch_changes_how_a_host_name_is_resolved() -> Result<()> {
    const SYSTEM_RESOLVER: &str = "type.googleapis.com/\
        envoy.extensions.network.dns_resolver.getaddrinfo.v3.GetAddrInfoDnsResolverConfig";

    require!(Namespaces, Binary("nft"), Binary("dnsmasq"));
    let NamedServer { lab, name_server: _name_server } = start_named_server().await?;

    for (family, status) in [("V6_ONLY", 503), ("V4_ONLY", 200)] {
        let value = format!("dnsLookupFamily: {family}");
        let cluster = json!({"operation": "Patch", "match": {"name": "outside"}, "value": value});
        let spec = json!({"default": {"appendModifications": [{"cluster": cluster}]}});
        apply(&lab, &[json!({"type": "MeshProxyPatch", "name": "family", "spec": spec})]).await?;
        wait_status(&lab, "web", "outside", status).await?;
    }

    // Only the agent knows the name that Envoy asks for.
    let resolver = json!({"name": "system", "typedConfig": {"@type": SYSTEM_RESOLVER}});
    let value = json!({"typedDnsResolverConfig": resolver}).to_string();
    let cluster = json!({"operation": "Patch", "match": {"name": "outside"}, "value": value});
    let spec = json!({"default": {"appendModifications": [{"cluster": cluster}]}});
    let patch = json!({"type": "MeshProxyPatch", "name": "family", "spec": spec}).to_string();
    crate::support::apply(&lab, &patch, "--wait").exits(5).await?;
    crate::support::wait_output(&lab, "inspect dataplanes", "a DNS resolver of its own").await?;
    assert_eq!(lab.upstream("web", "outside")?.get("/").await?.status, 200);
    lab.finish()
}

#[tokio::test]
async fn policy_change_fails_no_call_to_a_host_name() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("dnsmasq"));
    let NamedServer { lab, mut name_server } = start_named_server().await?;

    let load = Load::start(&lab, &[("web", "outside")])?;
    for seconds in 10..20 {
        if seconds == 15 {
            name_server.kill().await?;
        }

        let timeouts = json!({"connectionTimeout": format!("{seconds}s")});
        let spec = json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": timeouts}]});
        apply(&lab, &[json!({"type": "MeshTimeout", "name": "all", "spec": spec})]).await?;
        load.wait_for("web", "api", 5).await?;
    }
    load.finish().await?;
    lab.finish()
}

#[tokio::test]
async fn wait_includes_the_secrets_of_new_services() -> Result<()> {
    let topology = Topology::new().globals(1).zone("east", 1).egress("east");
    let lab = Lab::loopback(topology.manifests(&[MTLS_MESH])).await?;
    let ca = Authority::new()?.0.pem();

    // The global sends the Secrets after the services.
    let mut documents = Vec::new();
    for number in 0..60 {
        let name = format!("partner-{number}");
        documents.push(secret(&name, &ca));
        documents.push(service_with_ca(&name));
    }
    apply(&lab, &documents).await?;

    let garbage = secret("partner-0", "garbage").to_string();
    let output = lab.cli("apply --yes --wait -f -").stdin(&garbage).exits(5).await?;
    output.assert_stderr("an external service cannot use it: caCert is not a list of certificates");
    lab.finish()
}

#[tokio::test]
async fn secrets_of_one_mesh_hold_up_no_other() -> Result<()> {
    const SECRETS: u64 = 500;

    let topology = Topology::new().globals(1).zone("east", 1).egress("east");
    let lab = Lab::loopback(topology.manifests(&[MTLS_MESH])).await?;
    let ca = Authority::new()?.0.pem();

    let mut secrets = String::new();
    let mut services = String::new();
    for number in 0..SECRETS {
        let name = format!("partner-{number}");
        let mut documents = [secret(&name, &ca), service_with_ca(&name)];
        for document in &mut documents {
            document["mesh"] = json!("last");
        }
        secrets += &format!("---\n{}\n", documents[0]);
        services += &format!("---\n{}\n", documents[1]);
    }
    lab.apply("{type: Mesh, name: last}").await?;
    lab.cli("apply --yes --batch -f -").stdin(&secrets).ok().await?;

    let before = lab.rest("global")?.get("/_progress").await?.json()?;
    lab.cli("apply --yes --batch -f -").stdin(&services).ok().await?;
    apply(&lab, &[secret("own", &ca), service_with_ca("own")]).await?;
    let after = lab.rest("global")?.get("/_progress").await?.json()?;

    let version = |progress: &Value| progress["version"].as_u64().context("no version");
    let writes = version(&after)? - version(&before)?;
    ensure!(writes < SECRETS / 4, "the Secret arrived after {writes} writes");
    lab.finish()
}

#[tokio::test]
async fn egress_notifies_systemd_once_it_listens() -> Result<()> {
    let topology = Topology::new().globals(1).zone("east", 1).egress("east");
    let lab = Lab::loopback(topology.manifests(&[MTLS_MESH])).await?;
    lab.stop("egress-east").await?;

    let path = lab.dir().join("notify.sock");
    let systemd = UnixDatagram::bind(&path)?;
    lab.configure("egress-east", Settings::new().env("NOTIFY_SOCKET", path.display()))?;
    lab.spawn("egress-east").await?;

    let mut message = [0; 64];
    let length =
        tokio::time::timeout(Duration::from_secs(120), systemd.recv(&mut message)).await??;
    assert_eq!(message[..length].trim_ascii(), b"READY=1");
    let listener = lab.local("egress-east", port::EGRESS)?.address;
    TcpStream::connect(listener).await.context("the egress is not listening")?;
    lab.finish()
}

/// Returns the number of a proxy's failed attempts to connect to any endpoint.
async fn failed_connections(lab: &Lab, node: &str) -> Result<u64> {
    let counters = lab.envoy_stats(node, "upstream_cx_connect_fail$").await?;
    ensure!(!counters.is_empty(), "{node} has no counters of failed connections");
    Ok(counters.values().sum())
}
