//! A client that can reach every port but has no credentials gains no access and no information.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use futures::future::try_join_all;
use higuma_e2e::*;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Names, addresses, the version, and the markers of keys and tokens.
const CONFIDENTIAL: [&str; 8] =
    ["shop", "api-1", "web-1", "east", "10.77.", VERSION, "PRIVATE", "eyJ"];
const GET_PATHS: &str = "/ /who-am-i /meshes /dataplanes /zones /_cluster /_backup /config_dump \
    /certs /stats /metrics /ready /_watch /tokens/user";

#[tokio::test]
async fn client_is_rejected_everywhere() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("openssl"));
    let workload = |name, service| Workload::new(name).service(service).mesh("shop");
    // The default listen addresses are under test, so the lab must not override them.
    let defaults = Settings::new().without("--admin --diagnostics");
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .ingress("east")
        .workload("east", workload("api-1", "api"))
        .workload("east", workload("web-1", "web").upstream("api"))
        .workload("east", workload("outsider", "api"))
        .spare()
        .configure("proxy,ingress", defaults)
        .manifests(&[&manifest::open_mesh("shop")]);
    let lab = Lab::namespaces(topology).await?;
    wait_for_routes(&lab, &[("web-1", "api")]).await?;

    check_all_ports(&lab).await?;
    check_ingress_passthrough(&lab).await?;
    check_proxy_registration(&lab).await?;
    lab.finish()
}

/// Probes every port in plaintext, with TLS, and with a certificate from another CA.
async fn check_all_ports(lab: &Lab) -> Result<()> {
    let self_sign = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 \
        -keyout foreign.key -out foreign.pem -subj /CN=outsider";
    lab.exec("outsider", "openssl").args(self_sign.split(' ')).ok().await?;
    let (requests, mut statuses) = (requests(), BTreeSet::new());
    let foreign = "--cert foreign.pem --key foreign.key";
    for node in ["global-1", "remote-east", "ingress-east", "api-1", "web-1"] {
        for port in exposed_ports(lab, node).await? {
            for (scheme, flags) in [("http", ""), ("https", ""), ("https", foreign)] {
                let origin = format!("{scheme}://{}:{port}", lab.address(node)?);
                let probes = requests.iter().map(|(method, path, body)| {
                    let request = curl(lab, "outsider", &format!("{origin}{path}"));
                    probe(request.args(["-X", method, "-d", body]).args(flags.split_whitespace()))
                });
                statuses.extend(try_join_all(probes).await?);
            }
        }
    }
    ensure!(statuses.contains(&401), "no probe reached an API: {statuses:?}");
    Ok(())
}

/// Discovers a node's non-loopback TCP ports, except for DNS, which is public.
async fn exposed_ports(lab: &Lab, node: &str) -> Result<BTreeSet<u16>> {
    let mut ports = BTreeSet::new();
    for line in lab.exec(node, "ss").args(["-Hltn"]).ok().await?.stdout.lines() {
        let local = line.split_whitespace().nth(3).context("no local address")?;
        let address: SocketAddr = local.replace('*', "[::]").parse()?;
        if !address.ip().is_loopback() && address.port() != port::DNS {
            ports.insert(address.port());
        }
    }
    ensure!(!ports.is_empty(), "found no ports on {node}");
    Ok(ports)
}

/// Returns the method, path and body of each probe.
fn requests() -> Vec<(&'static str, &'static str, String)> {
    let bootstrap = json!({
        "instance": "x", "adminAddress": "127.0.0.1", "adminPort": 9901,
        "controlPlanes": ["192.0.2.1:5678"],
        "dataplane": {"type": "Dataplane", "mesh": "x", "name": "x", "networking": {
            "address": "192.0.2.1", "inbound": [{"port": 1, "tags": {"kuma.io/service": "x"}}],
        }},
    });
    let admin = json!({"name": "root", "groups": ["mesh-system:admin"], "validFor": "1h"});
    let writes = [
        ("POST", "/bootstrap", bootstrap),
        ("POST", "/health", json!({"mesh": "x", "name": "x", "instance": "x", "inbounds": []})),
        ("POST", "/leave", json!({"mesh": "x", "name": "x", "instance": "x"})),
        ("POST", "/tokens/user", admin),
        ("PUT", "/meshes/x", json!({"type": "Mesh", "name": "x"})),
    ];
    let reads = GET_PATHS.split(' ').map(|path| ("GET", path, String::new()));
    reads.chain(writes.map(|(method, path, body)| (method, path, body.to_string()))).collect()
}

/// Checks that a response reveals nothing, and returns its status (0 if there is no response).
async fn probe(request: Exec) -> Result<u16> {
    let flags = "--insecure --no-alpn -H Host:localhost -H Content-Type:application/json";
    let output = request.args(flags.split(' ')).args(["-w", "\n%{http_code}"]).run().await?;
    let (body, status) = output.stdout.rsplit_once('\n').with_context(|| output.to_string())?;
    ensure!(!CONFIDENTIAL.iter().any(|text| body.contains(text)), "information leak: {output}");
    let public = [
        json!({"product": "Higuma", "version": "preview"}),
        json!({"name": "mesh-system:anonymous", "groups": ["mesh-system:unauthenticated"]}),
    ];
    let is_public = body.parse().is_ok_and(|body| public.contains(&body));
    ensure!(is_public || !status.starts_with('2'), "request accepted: {output}");
    Ok(status.parse()?)
}

/// Checks that a valid SNI leads only as far as the sidecar, which requires a client certificate.
async fn check_ingress_passthrough(lab: &Lab) -> Result<()> {
    let ingress = format!("{}:{}", lab.address("ingress")?, port::INGRESS);
    let command = format!("s_client -quiet -connect {ingress} -servername api{{mesh=shop}}");
    let args = || command.split(' ').chain(["-alpn", "kuma"]);
    let output = eventually("the sidecar presents its certificate", || async {
        let request = "GET / HTTP/1.1\r\nHost: api\r\nConnection: close\r\n\r\n";
        let output = lab.exec("outsider", "openssl").args(args()).stdin(request).run().await?;
        ensure!(output.stderr.contains("depth=0"), "{output}");
        Ok(output)
    })
    .await?;
    // The TLS alert is lost if the connection closes before the client reads it.
    let errors = ["alert", "unexpected eof", "errno=104"];
    let is_rejected = errors.iter().any(|error| output.stderr.contains(error));
    ensure!(is_rejected && !output.stdout.contains("HTTP/1.1"), "{output}");
    Ok(())
}

/// Tries to register as `api-1` without a token, and with a token signed by another key.
async fn check_proxy_registration(lab: &Lab) -> Result<()> {
    lab.cli_on("outsider", "generate signing-key --out .").ok().await?;
    let forge = "generate dataplane-token --mesh shop --signing-key signing-key.pem \
        --key-name lab --valid-for 1d";
    lab.write("forged.token", &lab.cli_on("outsider", forge).ok().await?.stdout)?;
    let dataplane = std::fs::read_to_string(lab.dir().join("proxies/outsider.yaml"))?;
    lab.write("proxies/outsider.yaml", &dataplane.replace("outsider", "api-1"))?;
    let flag = "--dataplane-token-file";
    for settings in [Settings::new().without(flag), Settings::new().flag(flag, "forged.token")] {
        lab.configure("outsider-dp", settings)?;
        let agent = lab.exec("outsider", binary()?).args(lab.process("outsider-dp")?.args());
        agent.exits(1).await?.assert_stderr("Unauthenticated");
    }
    Ok(())
}
