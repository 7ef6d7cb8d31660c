//! Manifests in the formats that Kuma users already have, verified with real traffic.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use higuma_e2e::*;

const METRICS_PORT: u16 = 5670;

/// Starts a mesh that is defined by Kubernetes manifests.
async fn kubernetes_lab(topology: Topology) -> Result<Lab> {
    let lab = Lab::loopback(topology.manifests(&[])).await?;
    let sidecar = lab.address("backend")?.to_string();
    let manifests = include_str!("../../testdata/kubernetes.yaml").replace("$SIDECAR", &sidecar);
    let output = lab.cli("apply --yes -f -").stdin(&manifests).ok().await?;
    output.assert_stdout("created Mesh default");
    output.assert_stderr("Namespace (v1) is not a Kuma resource; skipped");
    wait_for_routes(&lab, &[("web", "backend")]).await?;
    Ok(lab)
}

fn client_zone() -> Topology {
    let web = Workload::new("web").upstream("backend");
    Topology::new().globals(1).zone("east", 1).workload("east", web)
}

fn single_zone() -> Topology {
    client_zone().workload("east", Workload::new("backend"))
}

#[tokio::test]
async fn kubernetes_output_round_trips_and_dry_run_warns() -> Result<()> {
    let lab = kubernetes_lab(single_zone()).await?;
    let exported = lab.cli("get mesh-traffic-permissions -o kubernetes").ok().await?.stdout;
    lab.apply(&exported).await?.assert_stdout("unchanged MeshTrafficPermission all");

    let service = |name| json!({"kind": "MeshService", "name": name});
    for (source, warning) in [
        ("wep", "no proxy offers wep; did you mean web?"),
        ("web", "now denied in mesh default: web → backend"),
    ] {
        let from = json!({"targetRef": service(source), "default": {"action": "Deny"}});
        let policy = json!({
            "type": "MeshTrafficPermission", "mesh": "default", "name": "no-web",
            "spec": {"targetRef": service("backend"), "from": [from]},
        });
        // The warnings depend on Dataplanes, which reach the global control plane asynchronously.
        eventually(&format!("apply warns {warning:?}"), || async {
            let output = lab.cli("apply -f - --dry-run").stdin(&policy.to_string()).ok().await?;
            ensure!(output.stderr.contains(warning), "{output}");
            Ok(())
        })
        .await?;
    }
    lab.finish()
}

#[tokio::test]
async fn metrics_port_aggregates_and_reports_conflicts() -> Result<()> {
    let topology = single_zone().workload("east", manifest::gateway("second", &["backend"]));
    let lab = kubernetes_lab(topology.spare()).await?;
    let endpoint = lab.local("web", METRICS_PORT)?;
    let metrics = wait_for_ok(&endpoint, "/metrics").await?.body;
    let envoy_metric = "# TYPE envoy_cluster_upstream_cx_total counter";
    for expected in [envoy_metric, "higuma_dp_envoy_up", "higuma_application_up{"] {
        assert!(metrics.contains(expected), "{expected} not found in {metrics}");
    }
    assert_eq!(endpoint.get("/stats").await?.status, 404);
    assert_eq!(endpoint.get(&"/long".repeat(4000)).await?.status, 431);

    let burst = futures::future::try_join_all((0..64).map(|_| endpoint.get("/metrics"))).await?;
    let statuses = BTreeSet::from_iter(burst.iter().map(|response| response.status));
    assert_eq!(statuses, [200, 429].into());

    // A second proxy on the same address cannot have the port, but still carries traffic.
    let (path, address) = ("proxies/second.yaml", lab.address("web")?);
    let mut dataplane: Value = fs::read_to_string(lab.dir().join(path))?.parse()?;
    dataplane["networking"]["address"] = json!(address);
    lab.write(path, &dataplane.to_string())?;
    lab.start("second").await?;
    let conflict =
        format!("port {METRICS_PORT} of {address} (metrics.conf.port) belongs to another proxy");
    eventually("inspect reports the conflict", || async {
        let dataplanes = json!(lab.inspect("dataplanes").await?).to_string();
        ensure!(dataplanes.contains(&conflict), "{dataplanes}");
        Ok(())
    })
    .await?;
    wait_for_routes(&lab, &[("second", "backend")]).await?;
    let listeners = lab.envoy_admin("second")?.get("/listeners").await?.body;
    let has_port = |port| listeners.contains(&format!(":{port}"));
    assert!(has_port(port::OUTBOUND) && !has_port(METRICS_PORT), "{listeners}");
    lab.finish()
}

#[tokio::test]
async fn dataplane_template_supports_probes_and_constraints() -> Result<()> {
    let lab = kubernetes_lab(single_zone()).await?;
    let token = lab.cli("generate dataplane-token --mesh default --valid-for 1h").ok().await?;
    lab.cli("wait --timeout 100s").ok().await?;
    let app = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    for (name, tag) in [("shop", "team"), ("old", "legacy")] {
        let template = include_str!("../../testdata/dataplane-template.yaml");
        lab.add("east", Workload::new(name).dataplane(template))?;
        lab.write(&format!("proxies/{name}.token"), &token.stdout)?;
        let variables = Settings::new()
            .flag("--dataplane-var", format!("name={name}"))
            .flag("--dataplane-var", format!("tag={tag}"))
            .flag("--dataplane-var", format!("port={}", app.port()))
            .flag("--dataplane-var", format!("host.address={}", lab.address(name)?));
        lab.configure(&format!("{name}-dp"), variables)?;
    }
    lab.configure("shop-app", Settings::new().flag("--bind", app))?;
    lab.spawn("shop,old-dp").await?;

    let (probes, outbound) = (lab.local("shop", 9000)?, lab.local("shop", 9001)?);
    assert_eq!(wait_for_ok(&outbound, "/").await?.instance()?, "backend");
    assert_eq!(wait_for_ok(&probes, "/app/ready").await?.instance()?, "shop");
    assert_eq!(probes.get("/").await?.status, 404);
    assert_eq!(probes.get(&"/long".repeat(4000)).await?.status, 431);
    let mut inbound = lab.local("shop", app.port())?.http().await?;
    assert!(inbound.get("/").await.is_err(), "the inbound must require mTLS");

    lab.wait_for_log("old-dp", "the mesh does not allow proxies with legacy=*").await?;
    lab.kill("old-dp").await?;
    lab.finish()
}

#[tokio::test]
async fn provided_ca_replaces_builtin_ca() -> Result<()> {
    require!(Binary("openssl"));
    let topology = client_zone().zone("west", 1).ingress("west");
    let lab = kubernetes_lab(topology.workload("west", Workload::new("backend"))).await?;
    lab.apply(&ca_secrets(&lab, "default").await?).await?;
    let conf = json!({"caCert": {"RSAbits": 2048, "expiration": "10y"}});
    let builtin = json!({"name": "ca-1", "type": "builtin", "conf": conf});
    let conf = json!({"cert": {"secret": "own.pem"}, "key": {"secret": "own.key"}});
    let both = [builtin, json!({"name": "own", "type": "provided", "conf": conf})];

    for (signer, backends) in [("ca-1", &both[..]), ("own", &both[..]), ("own", &both[1..])] {
        let mtls = json!({"enabledBackend": signer, "backends": backends});
        lab.apply(&json!({"type": "Mesh", "name": "default", "mtls": mtls}).to_string()).await?;
        let names: Value = backends.iter().map(|backend| backend["name"].clone()).collect();
        for zone in ["east", "west"] {
            let response = lab.rest(zone)?.get("/meshes/default/mtls-progress/default").await?;
            let state = response.json()?;
            assert!(state["signedBy"] == signer && state["trusts"] == names, "{zone}: {state}");
        }
        let request = || async { lab.upstream("web", "backend")?.get("/").await?.ok() };
        consistently(Duration::from_secs(1), "web reaches backend", request).await?;
    }
    lab.finish()
}

#[tokio::test]
async fn imports_kuma_export() -> Result<()> {
    require!(Binary("openssl"));
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    let export = ca_secrets(&lab, "shop").await? + include_str!("../../testdata/kuma-export.yaml");
    lab.write("kuma.yaml", &export)?;

    let report: Value = lab.cli("import kuma.yaml --yes -o json").exits(1).await?.stdout.parse()?;
    let resources = report["resources"].as_array().into_iter().flatten();
    let results: Vec<_> = resources.filter_map(|resource| resource["result"].as_str()).collect();
    let expected = "imported imported imported imported imported rejected skipped";
    assert_eq!(results.join(" "), expected, "{report}");
    assert_eq!(lab.cli("get mesh shop").json().await?["mtls"]["enabledBackend"], "own");
    lab.cli("get traffic-permissions -m shop").ok().await?.assert_stdout("all");
    lab.finish()
}

/// Returns Secrets with an intermediate CA's chain (`own.pem`) and its PKCS #1 key (`own.key`).
async fn ca_secrets(lab: &Lab, mesh: &str) -> Result<String> {
    let script = r#"
        issue() { openssl req -x509 -days 30 -addext keyUsage=critical,keyCertSign,cRLSign "$@"; }
        issue -subj /CN=root -newkey rsa:2048 -nodes -keyout root.key -out root.pem
        openssl genrsa -traditional -out own.key 2048
        issue -subj /C=JP/O=Example/CN=own -key own.key -CA root.pem -CAkey root.key -out own.pem
        cat root.pem >> own.pem"#;
    lab.exec("global", "sh").args(["-ec", script]).ok().await?;
    let mut secrets = String::new();
    for name in ["own.pem", "own.key"] {
        // The output of `base64` is wrapped, and must be accepted as it is.
        let data = lab.exec("global", "base64").args([name]).ok().await?.stdout;
        let secret = json!({"type": "Secret", "mesh": mesh, "name": name, "data": data});
        secrets += &format!("{secret}\n---\n");
    }
    Ok(secrets)
}
