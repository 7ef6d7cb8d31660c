//! The steps of "Take a server's own address out of the mesh" in the guide to external services.

use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr};

use higuma_e2e::*;

use super::dns::dnsmasq;
use super::{instance, resolve};
use crate::support::{Authority, wait_eq};

const NAME: &str = "api.example.test";
const PLAINTEXT_PORT: u16 = 7001;
const TLS_PORT: u16 = 7443;

/// Takes the port and a PEM file with the certificate and its key.
const HTTPS_SERVER: &str = r#"
import http.server, ssl, sys

class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = b'{"instance": "secure"}'
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body)

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[2])
server = http.server.ThreadingHTTPServer(("", int(sys.argv[1])), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"#;

#[tokio::test]
async fn taking_an_address_out_of_the_mesh_fails_no_call() -> Result<()> {
    require!(Namespaces, Binary("curl"), Binary("dig"), Binary("dnsmasq"), Binary("python3"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let host = lab.address("remote-east")?;
    lab.set_resolv_conf("web", &format!("nameserver {host}\n"))?;
    let records = ["--local=/test/".to_owned(), format!("--host-record={NAME},{host}")];
    let _resolver = dnsmasq(&lab, "remote-east", records)?;
    lab.up().await?;

    let authority = Authority::new()?;
    let _servers = start_servers(&lab, host, &authority)?;
    let mut services = external_services(&authority);
    let restriction = "networking: {outbound: {passthrough: false}}";
    lab.apply(&format!("{MTLS_MESH}{restriction}\n{}", manifest::yaml_stream(&services))).await?;

    let plaintext_url = format!("http://{NAME}:{PLAINTEXT_PORT}");
    wait_eq("whether the name has a VIP", true, async || {
        Ok(resolve(&lab, "web", NAME).await? != host)
    })
    .await?;
    assert_eq!(instance(&lab, "web", &plaintext_url).await?, "plain");
    assert_eq!(instance(&lab, "web", &format!("http://{NAME}:{TLS_PORT}")).await?, "secure");

    // Step 2: a caller that relies on the proxy's TLS uses the mesh name.
    let mesh_url = "http://secure.mesh";
    assert_eq!(instance(&lab, "web", mesh_url).await?, "secure");

    let vip = resolve(&lab, "web", NAME).await?;
    let cached_vip = format!("{NAME}:{PLAINTEXT_PORT}:{vip}");
    let call_all = async || -> Result<()> {
        curl(&lab, "web", mesh_url).args(["--fail"]).ok().await?;
        curl(&lab, "web", &plaintext_url).args(["--fail"]).ok().await?;
        curl(&lab, "web", &plaintext_url).args(["--fail", "--resolve", &cached_vip]).ok().await?;
        Ok(())
    };
    let is_done = Cell::new(false);
    let keep_calling = async {
        while !is_done.get() {
            call_all().await?;
        }
        call_all().await
    };
    let steps = async {
        // Step 1.
        let matches = json!([
            {"type": "Domain", "value": NAME, "port": PLAINTEXT_PORT, "protocol": "http"},
            {"type": "Domain", "value": NAME, "port": TLS_PORT, "protocol": "tls"},
        ]);
        let spec = json!({"default": {"passthroughMode": "Matched", "appendMatch": matches}});
        let passthrough = json!({"type": "MeshPassthrough", "name": "allowed", "spec": spec});
        lab.apply(&passthrough.to_string()).await?;

        // Step 3.
        for service in &mut services {
            service["networking"]["disableHostDNSEntry"] = true.into();
        }
        lab.apply(&manifest::yaml_stream(&services)).await?;

        // Step 4.
        wait_eq("the name's address", IpAddr::from(host), || resolve(&lab, "web", NAME)).await?;
        is_done.set(true);
        Ok(())
    };
    tokio::try_join!(keep_calling, steps)?;

    // Only now can a caller use TLS itself.
    lab.write("partner-ca.pem", &authority.0.pem())?;
    let ca_file = lab.dir().join("partner-ca.pem").display().to_string();
    let own_tls = curl(&lab, "web", &format!("https://{NAME}:{TLS_PORT}"));
    own_tls.args(["--fail", "--cacert", &ca_file]).ok().await?.assert_stdout("secure");
    lab.finish()
}

/// Starts a plaintext and a TLS server, which stop when they are dropped.
fn start_servers(
    lab: &Lab,
    host: Ipv4Addr,
    authority: &Authority,
) -> Result<Vec<tokio::process::Child>> {
    let args = format!(
        "demo-app --bind {host}:{PLAINTEXT_PORT} --service a --version a --zone a --instance plain"
    );
    let plaintext = lab.exec("remote-east", binary()?).args(args.split(' '));

    let (certificate, key) = authority.issue(&[NAME])?;
    lab.write("partner.pem", &(certificate.pem() + &key.serialize_pem()))?;
    let identity = lab.dir().join("partner.pem").display().to_string();
    let port = TLS_PORT.to_string();
    let tls = lab.exec("remote-east", "python3").args(["-c", HTTPS_SERVER, &port, &identity]);

    Ok(vec![plaintext.into_command()?.spawn()?, tls.into_command()?.spawn()?])
}

/// Returns an ExternalService for each of the servers.
fn external_services(authority: &Authority) -> Vec<Value> {
    let plaintext = json!({
        "type": "ExternalService",
        "name": "plain",
        "tags": {"kuma.io/service": "plain", "kuma.io/protocol": "http"},
        "networking": {"address": format!("{NAME}:{PLAINTEXT_PORT}")},
    });
    let tls = json!({
        "type": "ExternalService",
        "name": "secure",
        "tags": {"kuma.io/service": "secure", "kuma.io/protocol": "http"},
        "networking": {
            "address": format!("{NAME}:{TLS_PORT}"),
            "tls": {"enabled": true, "caCert": {"inlineString": authority.0.pem()}},
        },
    });
    vec![plaintext, tls]
}
