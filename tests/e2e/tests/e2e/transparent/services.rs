//! MeshService, MeshMultiZoneService, HostnameGenerator and VirtualOutbound.

use higuma_e2e::*;

use super::{CURL_RESOLVE_FAILED, instance, resolve};

const RESOURCES: &str = r#"
type: MeshMultiZoneService
name: any-api
spec:
  selector: {meshService: {matchLabels: {kuma.io/display-name: api}}}
  ports: [{port: 8080, appProtocol: http}]
---
type: HostnameGenerator
name: teams
spec:
  selector: {meshService: {matchLabels: {team: blue}}}
  template: '{{ .DisplayName }}.{{ label "team" }}.example.test'
---
type: VirtualOutbound
name: versions
selectors: [{match: {kuma.io/service: api}}]
conf:
  host: '{{.version}}.{{.service}}.mesh'
  port: '81'
  parameters: [{name: service, tagKey: kuma.io/service}, {name: version}]
---
type: MeshHTTPRoute
name: canary
spec:
  to:
  - targetRef: {kind: MeshMultiZoneService, name: any-api}
    rules:
    - matches: [{path: {type: PathPrefix, value: /}, queryParams: [{type: Exact, name: to, value: canary}]}]
      default: {backendRefs: [{kind: MeshService, labels: {team: blue}, port: 80}]}
"#;

const CANARY: &str = "
type: MeshService
name: canary
labels: {team: blue}
spec:
  selector: {dataplaneTags: {version: v2}}
  ports: [{name: http, port: 80, targetPort: 8080, appProtocol: http}]
";

fn mesh(mode: &str) -> String {
    format!("{MTLS_MESH}meshServices: {{mode: {mode}}}\n")
}

async fn load(lab: &Lab, name: &str, port: u16) -> Result<Load> {
    instance(lab, "web", &format!("{name}:{port}")).await?;
    let endpoint = lab.network("web")?.endpoint((resolve(lab, "web", name).await?, port));
    Ok(Load::start_at("web", &endpoint))
}

async fn assert_unknown(lab: &Lab, client: &str, name: &str) -> Result<()> {
    let request = || curl(lab, client, name).exits(CURL_RESOLVE_FAILED);
    eventually(&format!("{name} is unknown to {client}"), request).await.map(drop)
}

#[tokio::test]
async fn services_get_names_in_all_zones() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"), Binary("dig"));
    let listed = json!({"reachableBackends": {"refs": [{"kind": "MeshService", "name": "api"}]}});
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").transparent())
        .workload("east", Workload::new("batch").transparent_with(listed))
        .workload("east", Workload::new("api-1").service("api").transparent())
        .workload("west", Workload::new("api-2").service("api").tag("version", "v2").transparent())
        .manifests(&[MTLS_MESH, ALLOW_ALL]);
    let lab = Lab::namespaces(topology).await?;
    let by_tag = load(&lab, "api.mesh", 80).await?;
    assert_unknown(&lab, "web", "api.svc.mesh.local").await?;

    lab.apply(&mesh("ReachableBackends")).await?;
    assert_eq!(instance(&lab, "batch", "api.svc.mesh.local:8080").await?, "api-1");
    assert_unknown(&lab, "web", "api.svc.mesh.local").await?;

    lab.apply(&format!("{}---{RESOURCES}", mesh("Everywhere"))).await?;
    lab.cli("apply --yes -f -").stdin(CANARY).exits(1).await?.assert_stderr("belongs to a zone");
    lab.cli_at("west", "apply --yes -f -").stdin(CANARY).ok().await?;
    for (url, expected) in [
        ("api.svc.mesh.local:8080", "api-1"),
        ("api.svc.west.mesh.local:8080", "api-2"),
        ("canary.svc.west.mesh.local", "api-2"),
        ("canary.blue.example.test", "api-2"),
        ("any-api.mzsvc.mesh.local:8080", "api-1"),
        ("any-api.mzsvc.mesh.local:8080/?to=canary", "api-2"),
        ("v1.api.mesh:81", "api-1"),
        ("v2.api.mesh:81", "api-2"),
    ] {
        assert_eq!(instance(&lab, "web", url).await?, expected, "{url}");
    }
    assert_unknown(&lab, "batch", "canary.svc.west.mesh.local").await?;
    check_status(&lab).await?;

    let zonal = load(&lab, "api.svc.west.mesh.local", 8080).await?;
    let multi_zone = load(&lab, "any-api.mzsvc.mesh.local", 8080).await?;
    for mode in ["Exclusive", "Disabled", "Exclusive"] {
        lab.apply(&mesh(mode)).await?;
        zonal.wait_for("web", "api-2", 10).await?;
    }
    assert_unknown(&lab, "batch", "api.mesh").await?;
    lab.restart("remote-east").await?;
    assert_eq!(multi_zone.responses("web", "api-2"), 0, "the local zone is preferred");
    lab.stop("api-1").await?;
    multi_zone.wait_for("web", "api-2", 10).await?;
    for load in [by_tag, zonal, multi_zone] {
        load.finish().await?;
    }

    lab.cli("delete hostnamegenerator teams").ok().await?;
    assert_unknown(&lab, "web", "canary.blue.example.test").await?;
    lab.cli_at("west", "delete meshservice canary").ok().await?;
    assert_unknown(&lab, "web", "canary.svc.west.mesh.local").await?;
    lab.finish()
}

async fn check_status(lab: &Lab) -> Result<()> {
    let vip = resolve(lab, "web", "api.svc.mesh.local").await?;
    let api = lab.cli_at("east", "get meshservice api").json().await?;
    assert_eq!(api["status"]["vips"], json!([{"ip": vip}]));
    assert_eq!(
        api["status"]["dataplaneProxies"],
        json!({"connected": 1, "healthy": 1, "total": 1})
    );
    assert_eq!(api["spec"]["identities"], json!([{"type": "ServiceTag", "value": "api"}]));

    let any = lab.cli_at("east", "get meshmultizoneservice any-api").json().await?;
    assert_eq!(any["status"]["meshServices"].as_array().map(Vec::len), Some(2), "{any}");
    lab.cli("get meshservices").ok().await?.assert_stdout("canary.svc.mesh.local");
    let unchanged = lab.cli_at("west", "apply --yes -f -").stdin(CANARY).ok().await?;
    unchanged.assert_stdout("unchanged");
    Ok(())
}
