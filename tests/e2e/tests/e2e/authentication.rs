//! Certificates and tokens of global nodes, zones and proxies.

use std::sync::Arc;

use higuma_e2e::*;
use higuma_testkit::FakeEnvoy;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tonic::codegen::{Service as _, http};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::support::*;

/// Returns a global node with mesh `shop`, and a zone that accepts only the global node's tokens.
fn topology() -> Topology {
    // This fails only if another test has already installed the provider.
    higuma_testkit::install_crypto_provider();
    let settings = Settings::new().without("--token-key --secrets-key-file");
    Topology::new().globals(1).zone("east", 1).manifests(&[&mesh("shop")]).configure("*", settings)
}

fn dataplane() -> Value {
    json!({"type": "Dataplane", "mesh": "shop", "name": "web-1", "networking": {
        "address": "10.9.8.7",
        "inbound": [{"port": 8000, "servicePort": 8080, "tags": {"kuma.io/service": "web"}}],
    }})
}

/// Returns a certificate and its key as PEM.
fn key_pair(lab: &Lab, name: &str) -> Result<String> {
    Ok(read(lab, format!("pki/{name}.pem"))? + &read(lab, format!("pki/{name}-key.pem"))?)
}

fn serial(pem: &str) -> Result<String> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes())?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der)?;
    // DER adds a zero byte to a number whose highest bit is set.
    Ok(certificate.raw_serial_as_string().trim_start_matches("00:").replace(':', ""))
}

/// Renews the zone's certificate and returns the new key pair.
async fn renew(lab: &Lab, flags: &str) -> Result<String> {
    let args = format!("generate cluster-tls --cluster-name lab --out pki --renew {flags} --zones");
    lab.cli(&args).args([format!("east={}", lab.address("east")?)]).ok().await?;
    key_pair(lab, "zone-east")
}

async fn issue_token(lab: &Lab, flags: &str) -> Result<String> {
    let args = format!("generate dataplane-token --mesh shop --valid-for 1h {flags}");
    Ok(lab.cli(&args).ok().await?.stdout.trim().into())
}

fn grpc_tls(lab: &Lab) -> Result<ClientTlsConfig> {
    Ok(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(lab, "pki/ca.pem")?)))
}

/// Requests the bootstrap of `web-1`, fails unless the status matches, and returns the body.
async fn bootstrap(
    lab: &Lab,
    token: Option<&str>,
    cert: Option<&str>,
    status: u16,
) -> Result<String> {
    let ca = reqwest::Certificate::from_pem(read(lab, "pki/ca.pem")?.as_bytes())?;
    let mut client = reqwest::Client::builder().no_proxy().tls_certs_only([ca]);
    if let Some(name) = cert {
        client = client.identity(reqwest::Identity::from_pem(key_pair(lab, name)?.as_bytes())?);
    }
    let body = json!({"instance": "a", "dataplane": dataplane(), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": ["127.0.0.1:5678"]});
    let url = format!("https://{}:{}/bootstrap", lab.address("east")?, port::ADS);
    let now = std::time::UNIX_EPOCH.elapsed()?.as_millis().to_string();
    let mut request = client.build()?.post(url).json(&body).header("higuma-time", now);
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await?;
    let (actual, body) = (response.status(), response.text().await?);
    ensure!(actual == status, "HTTP {actual}: {body}");
    Ok(body)
}

/// Fails unless a port presents the certificate in `pem` to global node 1.
async fn presents(lab: &Lab, node: &str, port: u16, pem: &str) -> Result<()> {
    let certificate = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes());
    let (mut roots, client) = (rustls::RootCertStore::empty(), key_pair(lab, "node-1")?);
    roots.add(certificate(&read(lab, "pki/ca.pem")?)?)?;
    let key = PrivateKeyDer::from_pem_slice(client.as_bytes())?;
    let config = higuma_testkit::client_config_builder().with_root_certificates(roots);
    let config = config.with_client_auth_cert(vec![certificate(&client)?], key)?;
    let (connector, server) =
        (tokio_rustls::TlsConnector::from(Arc::new(config)), lab.local(node, port)?);
    let stream = connector.connect(server.address.ip().into(), server.connect().await?).await?;
    let chain = stream.get_ref().1.peer_certificates().context("no certificate")?;
    ensure!(chain[0] == certificate(pem)?, "{node}:{port} presents another certificate");
    Ok(())
}

#[tokio::test]
async fn control_planes_reload_only_valid_certificates() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    let rejected = async || metric(&lab, "east", "higuma_tls_files_refused").await;
    let wait_reloaded = async || {
        for (node, port, name) in [
            ("global", port::RAFT, "node-1"),
            ("global", port::KDS, "node-1"),
            ("east", port::ADS, "zone-east"),
        ] {
            let pem = key_pair(&lab, name)?;
            eventually("the certificate is loaded", || presents(&lab, node, port, &pem)).await?;
        }
        wait_eq("the rejection gauge", 0.0, &rejected).await?;
        wait_eq("the zone count", 1.0, || metric(&lab, "global", "higuma_zones_online")).await
    };
    wait_reloaded().await?;
    let nodes = format!("--nodes 1={}", lab.address("global")?);
    let previous = renew(&lab, &format!("{nodes} --days 20")).await?;
    wait_reloaded().await?;
    let days_left =
        metric(&lab, "east", r#"expiry_seconds{file="pki/zone-east.pem""#).await? / 86_400.0;
    assert!((19.0..=20.0).contains(&days_left), "{days_left}");

    let truncated = &read(&lab, "pki/zone-east-key.pem")?[..90];
    lab.write("pki/zone-east-key.pem", truncated)?;
    wait_eq("the rejection gauge", 1.0, &rejected).await?;
    presents(&lab, "east", port::ADS, &previous).await?;
    lab.wait_for_log("east", "using the previous ones").await?;
    for secret in [truncated.lines().nth(1).context("empty key")?, "PRIVATE KEY-----\\n"] {
        assert_omits(&lab.log("east")?, secret);
    }
    renew(&lab, &nodes).await?;
    wait_reloaded().await?;
    lab.finish()
}

#[tokio::test]
async fn node_refuses_to_start_with_wrong_certificate() -> Result<()> {
    let lab = Lab::temporary(Topology::new().globals(2), Loopback::unique()?).await?;
    for (certificate, cluster, code, error) in [
        ("pki/node-2", "lab", 1, "expected URI higuma://cluster/lab/node/1"),
        ("pki/node-2", "lab", 1, "higuma generate cluster-tls"),
        ("pki/node-1", "stage", 1, "found higuma://cluster/lab/node/1"),
        ("pki/node-1", "a/b", 2, "invalid cluster name"),
    ] {
        lab.configure("global-1", identity(certificate).flag("--cluster-name", cluster))?;
        assert_contains(&failed_start(&lab, "global-1", code).await?, error);
    }
    assert!(!lab.data_dir("global-1")?.exists());
    lab.finish()
}

#[tokio::test]
async fn zone_needs_own_certificate_unless_auth_is_optional() -> Result<()> {
    let impostor = Settings::new().flag("--zone", "west");
    let lab = Lab::loopback(topology().spare().configure("east", impostor)).await?;
    lab.spawn("east").await?;
    lab.wait_for_log("east", "must contain higuma://cluster/lab/zone/west").await?;
    assert_contains(&lab.log("east")?, "higuma generate cluster-tls");
    assert_omits(&lab.cli("get zones").ok().await?.stdout, "west");

    lab.stop("*").await?;
    let offset = lab.log("global")?.len();
    lab.configure("global", Settings::new().flag("--zone-auth", "optional"))?;
    lab.start("*").await?;
    wait_output(&lab, "get zones", "west").await?;
    assert_contains(&lab.log("global")?[offset..], "zone authentication failed");
    lab.finish()
}

#[tokio::test]
async fn revoked_zone_is_rejected_until_renewed() -> Result<()> {
    let lab = Lab::loopback(topology().zone("west", 1).spare()).await?;
    wait_zone(&lab, "east", "Online").await?;
    let output = lab.cli("zone revoke east --certificate pki/zone-west.pem").run().await?;
    output.assert_stderr("does not belong to zone east");
    lab.cli("zone revoke east").prints("zone east is disconnected").await?;
    lab.wait_for_log("east", "is revoked").await?;

    // The revocation outlives an update and the deletion of the Zone.
    apply(&lab, "type: Zone\nname: east\nenabled: true", "--yes").ok().await?;
    wait_zone(&lab, "east", "Offline").await?;
    lab.cli("delete zone east --yes").ok().await?;
    lab.kill("east").await?;
    let offset = lab.log("east")?.len();
    lab.spawn("east").await?;
    let is_rejected = async || Ok(lab.log("east")?[offset..].contains("is revoked"));
    wait_eq("the zone's rejection", true, is_rejected).await?;
    assert_omits(&lab.cli("get zones").ok().await?.stdout, "east");
    renew(&lab, "").await?;
    wait_zone(&lab, "east", "Online").await?;
    lab.finish()
}

#[tokio::test]
async fn renewed_zone_rejects_and_publishes_old_certificates() -> Result<()> {
    let lab = Lab::loopback(topology().spare()).await?;
    let raft = format!("{}:{}", lab.address("east")?, port::RAFT);
    let is_accepted = async |pem: &str| {
        let tls = grpc_tls(&lab)?.identity(Identity::from_pem(pem, pem));
        let endpoint = Channel::from_shared(format!("https://{raft}"))?.tls_config(tls)?;
        let mut channel = endpoint.connect_lazy();
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
        anyhow::Ok(channel.call(http::Request::default()).await.is_ok())
    };
    let (unused, used) = (renew(&lab, "").await?, renew(&lab, "").await?);
    let settings = Settings::new().flag("--node-id", 1).flag("--members", format!("1={raft}"));
    lab.configure("east", settings.flag("--dataplane-auth", "none"))?;
    lab.start("east").await?;
    assert!(is_accepted(&unused).await? && is_accepted(&used).await?);

    lab.cli("zone revoke east").ok().await?;
    let new = renew(&lab, "").await?;
    wait_eq("the revocation list", json!([serial(&used)?]), async || {
        Ok(bootstrap(&lab, None, None, 200).await?.parse::<Value>()?["revokedCertificates"].take())
    })
    .await?;
    assert!(!is_accepted(&unused).await? && !is_accepted(&used).await? && is_accepted(&new).await?);

    // The revocation survives a restart without the global control plane.
    lab.kill("*").await?;
    lab.start("east").await?;
    let accepted = async || Ok([is_accepted(&used).await?, is_accepted(&new).await?]);
    wait_eq("acceptance of the old and new certificates", [false, true], accepted).await?;
    lab.finish()
}

#[tokio::test]
async fn zone_receives_only_allowed_meshes() -> Result<()> {
    let zone = |meshes| format!("type: Zone\nname: east\nmeshes: [{meshes}]");
    let [shop, pay] = ["shop", "pay"].map(|name| MTLS_MESH.replace("default", name));
    let lab = Lab::loopback(topology().manifests(&[&shop, &pay, &zone("shop")])).await?;
    let list = || lab.cli_at("east", "get meshes").prints("shop");
    assert_omits(&eventually("the zone has synced", list).await?.stdout, "pay");
    for meshes in ["shop, pay", "shop"] {
        apply(&lab, &zone(meshes), "--yes").ok().await?;
        let has_pay = async || Ok(list().await?.stdout.contains("pay"));
        wait_eq("the presence of mesh pay", meshes.contains("pay"), has_pay).await?;
    }
    lab.finish()
}

#[tokio::test]
async fn zone_verifies_tokens_issued_by_global() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    let web = issue_token(&lab, "--tag kuma.io/service=web").await?;
    let api = issue_token(&lab, "--tag kuma.io/service=api").await?;
    eventually("the token is accepted", || bootstrap(&lab, Some(&web), None, 200)).await?;
    for (token, error) in [(None, "no token"), (Some(&*api), "the credential restricts tag")] {
        assert_contains(&bootstrap(&lab, token, None, 401).await?, error);
    }
    lab.write("leaked", &web)?;
    lab.cli("token revoke --file leaked").ok().await?;
    eventually("the token is rejected", || bootstrap(&lab, Some(&web), None, 401)).await?;

    lab.cli("token keys --dataplanes-of shop").prints("yes").await?;
    for (dir, has_key) in [("data/global-1", true), ("data/remote-east", false)] {
        assert_eq!(read(&lab, dir)?.contains("BEGIN RSA PRIVATE KEY"), has_key, "{dir}");
    }
    assert_omits(&lab.log("*")?, &web);
    lab.finish()
}

#[tokio::test]
async fn proxy_authenticates_with_certificate() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    for subject in
        ["web-1 --mesh shop --tag kuma.io/service=web", "web-2 --mesh shop", "web-1 --mesh pay"]
    {
        lab.cli(&format!("generate dataplane-tls --out pki --name {subject}")).ok().await?;
    }
    let request = |name, status| bootstrap(&lab, None, Some(name), status);
    eventually("the certificate is accepted", || request("web-1.shop", 200)).await?;
    for (name, error) in [
        ("web-2.shop", "for proxy"),
        ("web-1.pay", "for proxies of mesh"),
        ("zone-east", "no token"),
    ] {
        assert_contains(&request(name, 401).await?, error);
    }
    // Operators copy the serial number from OpenSSL, which prints it in upper case.
    let serial = serial(&key_pair(&lab, "web-1.shop")?)?.to_uppercase();
    lab.cli(&format!("token revoke {serial} --dataplanes-of shop")).ok().await?;
    eventually("the certificate is rejected", || request("web-1.shop", 401)).await?;
    lab.finish()
}

#[tokio::test]
async fn credentials_restrict_the_address_of_a_proxy() -> Result<()> {
    const ERROR: &str = "restricts the proxy's addresses";

    let lab = Lab::loopback(topology()).await?;
    let own = issue_token(&lab, "--name web-1 --address fd00::1,10.9.8.7").await?;
    eventually("the token is accepted", || bootstrap(&lab, Some(&own), None, 200)).await?;
    for addresses in ["10.9.8.6", "10.9.8.0/24"] {
        let other = issue_token(&lab, &format!("--address {addresses}")).await?;
        assert_contains(&bootstrap(&lab, Some(&other), None, 401).await?, ERROR);
    }

    let shared = issue_token(&lab, "--address 10.9.8.7").await?;
    assert_contains(&bootstrap(&lab, Some(&shared), None, 401).await?, "must end in -10-9-8-7");

    let generate = "generate dataplane-tls --out pki --mesh shop --name web-1";
    lab.cli(&format!("{generate} --address 10.9.8.7")).ok().await?;
    bootstrap(&lab, None, Some("web-1.shop"), 200).await?;
    lab.cli(&format!("{generate} --address 10.9.8.6 --renew")).ok().await?;
    assert_contains(&bootstrap(&lab, None, Some("web-1.shop"), 401).await?, ERROR);
    lab.finish()
}

#[tokio::test]
async fn proxy_cannot_be_impersonated_after_zone_restart() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    let own = issue_token(&lab, "--name web-1").await?;
    let other = issue_token(&lab, "--name web-2").await?;
    eventually("the token is accepted", || bootstrap(&lab, Some(&own), None, 200)).await?;
    let (url, tls) = (format!("https://{}:{}", lab.address("east")?, port::ADS), grpc_tls(&lab)?);
    let connect = async |token: Option<&str>, instance: &str| {
        let metadata =
            [("dataplane.resource", dataplane().to_string()), ("higuma.instance", instance.into())];
        eventually("ADS connects", || FakeEnvoy::connect(&url, tls.clone(), &metadata, token)).await
    };
    let connect_owner = async || {
        let envoy = connect(Some(&own), "a").await?;
        let has_listener = async || Ok(envoy.resources.borrow().contains_key("listener"));
        wait_eq("the presence of a listener", true, has_listener).await?;
        anyhow::Ok(envoy)
    };
    let _envoy = connect_owner().await?;
    lab.kill("east").await?;
    lab.spawn("east").await?;
    for token in [None, Some(&*other)] {
        let error = tokio::time::timeout(HANG_TIMEOUT, connect(token, "b").await?.closed()).await?;
        assert_contains(&error.to_string(), "--dataplane-token-file");
    }
    connect_owner().await?;
    lab.finish()
}
