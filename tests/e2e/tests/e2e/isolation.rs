//! What roles, zones and policies cannot do to others.

use std::cell::RefCell;
use std::fs::Permissions;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use higuma_e2e::*;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::*;

const ROLES: &str = "
bindings:
- {users: [ann], meshes: [default], types: ['*'], access: write}
- {users: [ann], meshes: [default], types: [Secret], access: write}
";

const DENY_ALL: &str = "
type: MeshTrafficPermission
name: deny-all
spec: {from: [{targetRef: {kind: Mesh}, default: {action: Deny}}]}
";

const PATCH: &str = "
type: MeshProxyPatch
name: buffers
spec:
  default:
    appendModifications: [{cluster: {operation: Patch, value: 'perConnectionBufferLimitBytes: 65001'}}]
";

/// Fits in the usual limit of 1,024 open files.
const FLOOD_CONNECTIONS: usize = 900;

const WAIT: &str = "--yes --wait --timeout 100s";

/// Returns a standalone zone in which `web` calls `api` and `partner`.
fn one_zone() -> Topology {
    let web = Workload::new("web").upstream("api").upstream("partner");
    let topology = Topology::new().zone("east", 1).manifests(&[MTLS_MESH, ALLOW_ALL]);
    topology.workload("east", web).workload("east", Workload::new("api"))
}

fn partner(address: &str, protocol: &str) -> String {
    let tags = json!({"kuma.io/service": "partner", "kuma.io/protocol": protocol});
    let networking = json!({"address": address});
    json!({"type": "ExternalService", "name": "partner", "tags": tags, "networking": networking})
        .to_string()
}

fn file_log(path: &str) -> String {
    let backend = json!({"type": "File", "file": {"path": path}});
    let to = json!({"targetRef": {"kind": "Mesh"}, "default": {"backends": [backend]}});
    json!({"type": "MeshAccessLog", "name": "calls", "spec": {"to": [to]}}).to_string()
}

/// Returns a policy of about 3 kB.
fn large_policy(name: &str) -> String {
    let to = (0..30).map(|number| {
        let target = json!({"kind": "MeshService", "name": format!("service-{number}")});
        json!({"targetRef": target, "default": {"connectionTimeout": "1s"}})
    });
    json!({"type": "MeshTimeout", "name": name, "spec": {"to": Value::from_iter(to)}}).to_string()
}

async fn wait_status(lab: &Lab, service: &str, status: u16) -> Result<()> {
    let outbound = lab.upstream("web", service)?;
    wait_eq(service, status, async || Ok(outbound.get("/").await?.status)).await
}

/// Waits until the output of `higuma check` has `text`, whatever its exit code.
async fn wait_finding(lab: &Lab, text: &str) -> Result<()> {
    eventually(&format!("`check` reports {text:?}"), || async {
        let output = lab.cli("check").run().await?;
        ensure!(output.stdout.contains(text), "{output}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn role_is_limited_by_capabilities_and_quotas() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    lab.write("roles.yaml", ROLES)?;
    let flags = Settings::new().flag("--roles", "roles.yaml").flag("--quota", "mesh.policies=6KiB");
    lab.configure("remote", flags)?;
    lab.restart("remote").await?;
    let token = lab.cli("generate user-token --valid-for 1h --name ann").ok().await?;
    lab.write("ann", token.stdout.trim())?;
    let apply_as_ann = |manifest: &str| apply(&lab, manifest, "--yes --token-file ann");

    for (manifest, capability) in [
        (partner("127.0.0.1:5681", "tcp"), "local-addresses"),
        (partner("169.254.169.254:80", "http"), "local-addresses"),
        (file_log("/etc/profile"), "files"),
        (PATCH.to_owned(), "code"),
    ] {
        apply_as_ann(&manifest).fails(1, &format!("needs the capability {capability}")).await?;
    }
    apply(&lab, &partner("192.0.2.1:80", "http"), &format!("{WAIT} --token-file ann")).ok().await?;

    let secret = "{type: Secret, name: password, data: YQ==}";
    lab.apply(secret).await?;
    assert_omits(&apply_as_ann(secret).ok().await?.stdout, "unchanged");
    let plan = lab.cli("plan -f - -o json --token-file ann").stdin(secret).run().await?;
    assert!(plan.stdout.contains("only administrators can read"), "{plan}");

    apply_as_ann(&large_policy("first")).ok().await?;
    apply_as_ann(&large_policy("second")).fails(1, "--quota mesh/default.policies=LIMIT").await?;
    lab.cli("inspect quotas default --token-file ann").prints("6.00 KiB").await?;

    // An administrator has no such limit.
    lab.apply(&large_policy("second")).await?;
    wait_finding(&lab, "of its policies quota").await?;
    lab.apply(DENY_ALL).await?;
    wait_status(&lab, "api", 403).await?;

    // The mistake keeps ann's rights in effect, which must not go unnoticed.
    lab.write("roles.yaml", "bindings: [{users: [bob], meshes: [], types: ['*'], access: read}]")?;
    wait_finding(&lab, "until then the previous roles apply").await?;
    lab.finish()
}

#[tokio::test]
async fn config_dump_has_no_key_from_the_secret_of_a_certificate() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let certificate =
        rcgen::CertificateParams::new(["client".to_owned()])?.self_signed(&key)?.pem();
    let data = BASE64_STANDARD.encode(format!("{certificate}{}", key.serialize_pem()));
    lab.apply(&json!({"type": "Secret", "name": "both", "data": data}).to_string()).await?;

    let mut service: Value = partner("192.0.2.1:443", "http").parse()?;
    service["networking"]["tls"] = json!({
        "enabled": true,
        "caCert": {"inlineString": format!("# password: hunter2\n{certificate}")},
        "clientCert": {"secret": "both"},
        "clientKey": {"secret": "both"},
    });
    lab.apply(&service.to_string()).await?;

    let dump = lab.cli("inspect dataplane web --type config-dump").ok().await?.stdout;
    let mut certificates = 0;
    for text in dump.split('"') {
        let Ok(bytes) = BASE64_STANDARD.decode(text) else { continue };
        let decoded = String::from_utf8_lossy(&bytes);
        certificates += usize::from(decoded.contains(certificate.trim()));
        assert_omits(&decoded, "PRIVATE KEY");
        assert_omits(&decoded, "hunter2");
    }
    assert!(certificates >= 2, "{dump}");
    lab.finish()
}

#[tokio::test]
async fn host_refuses_files_code_and_names_of_local_addresses() -> Result<()> {
    let topology = one_zone().configure("web-dp", Settings::new().flag("--capabilities", "none"));
    let lab = Lab::loopback(topology).await?;
    let log = lab.dir().join("calls.log");

    apply(&lab, PATCH, WAIT).fails(5, "skips MeshProxyPatch buffers in mesh default").await?;
    for (node, is_patched) in [("web", false), ("api", true)] {
        let dump = lab.envoy_admin(node)?.get("/config_dump").await?.body;
        assert_eq!(dump.contains("65001"), is_patched, "{node}");
    }

    // Newer ones push it out of the zone's report.
    let others =
        Vec::from_iter((0..70).map(|number| PATCH.replace("buffers", &format!("other-{number}"))));
    lab.write("others.yaml", &others.join("---"))?;
    lab.cli("apply -f others.yaml --yes --wait --timeout 100s").exits(5).await?;
    apply(&lab, PATCH, WAIT).fails(5, "along with too many others").await?;
    lab.cli("delete -f others.yaml --yes").ok().await?;

    let policy = file_log(&log.to_string_lossy());
    apply(&lab, &policy, WAIT).fails(5, "add files to the proxy's --capabilities").await?;
    wait_status(&lab, "api", 200).await?;
    ensure!(!log.exists(), "the proxy has opened the file");
    wait_finding(&lab, "MeshAccessLog calls in mesh default").await?;

    let backends = json!([{"name": "file", "type": "file", "conf": {"path": log}}]);
    lab.cli("delete meshaccesslog calls --yes").ok().await?;
    let mesh = format!("{MTLS_MESH}logging: {{defaultBackend: file, backends: {backends}}}");
    lab.apply(&mesh).await?;
    let traffic_log = ALLOW_ALL.replace("TrafficPermission", "TrafficLog");
    apply(&lab, &traffic_log, WAIT).fails(5, "skips TrafficLog allow-all").await?;
    apply(&lab, &mesh, WAIT).fails(5, "skips Mesh default").await?;

    // Resolvers read this name as the address of the application, which is on loopback.
    let application = lab.local("api", port::APP)?.address;
    let name = u32::from(lab.address("api")?);
    lab.apply(&partner(&format!("{name}:{}", application.port()), "http")).await?;
    lab.wait_for_log("web-dp", &format!("resolves to the local address {}", application.ip()))
        .await?;
    wait_status(&lab, "partner", 503).await?;
    let diagnosis = lab.cli("diagnose web partner").exits(1).await?;
    diagnosis.assert_stdout("add local-addresses to --capabilities");

    // An administrator can name it openly, in a zone that runs on one host.
    lab.apply(&partner(&application.to_string(), "http")).await?;
    wait_status(&lab, "partner", 200).await?;
    lab.finish()
}

#[tokio::test]
async fn zone_over_its_quota_delays_no_denial() -> Result<()> {
    let quota = Settings::new().flag("--quota", "zone/north.policies=5KiB");
    let lab =
        Lab::loopback(one_zone().globals(1).zone("north", 1).configure("global", quota)).await?;
    for name in ["first", "second"] {
        lab.cli_at("north", "apply --yes -f -").stdin(&large_policy(name)).ok().await?;
    }

    wait_finding(&lab, "MeshTimeout second in mesh default (owner: zone north)").await?;
    let output = lab.apply(DENY_ALL).await?;
    output.assert_stderr("--quota zone/north.policies=LIMIT");
    wait_status(&lab, "api", 403).await?;

    // The zone offers the rejected policy again.
    lab.cli_at("north", "delete meshtimeout first --yes").ok().await?;
    wait_output(&lab, "get meshtimeouts", "second").await?;
    wait_finding(&lab, "✓ resources").await?;

    lab.configure("north", Settings::new().switch("--safe-mode"))?;
    lab.restart("north").await?;
    wait_finding(&lab, "zone north is not in sync: the zone runs in safe mode").await?;
    lab.finish()
}

#[tokio::test]
async fn mesh_cannot_exhaust_the_egress() -> Result<()> {
    let lab = Lab::loopback(one_zone().egress("east")).await?;
    let endpoints =
        Value::from_iter((1..=3).map(
            |priority| json!({"address": "192.0.2.1", "port": priority, "priority": priority}),
        ));
    let spec = json!({"match": {"port": 80}, "endpoints": endpoints});
    lab.apply(&json!({"type": "MeshExternalService", "name": "large", "spec": spec}).to_string())
        .await?;

    let ring = "
type: MeshLoadBalancingStrategy
name: ring
spec:
  to: [{targetRef: {kind: MeshExternalService, name: large}, default: {loadBalancer: {type: RingHash, ringHash: {minRingSize: 8000000}}}}]
";
    apply(&lab, ring, WAIT).fails(5, "--quota mesh/default.proxy-memory=LIMIT").await?;
    let clusters = lab.envoy_admin("egress-east")?.get("/config_dump").await?.body;
    assert_omits(&clusters, "8000000");
    lab.finish()
}

#[tokio::test]
async fn deleted_services_count_until_the_egress_has_dropped_them() -> Result<()> {
    // Each service takes more than half of the quota.
    let service = |name: &str| {
        let endpoints = (1..=10).map(|port| json!({"address": "192.0.2.1", "port": port}));
        let spec = json!({
            "match": {"port": 80, "protocol": "http"},
            "endpoints": Value::from_iter(endpoints),
            "tls": {"enabled": true, "verification": {"serverName": "example.com"}},
        });
        json!({"type": "MeshExternalService", "name": name, "spec": spec}).to_string()
    };
    let quota = Settings::new().flag("--quota", "mesh.proxy-memory=4MiB");
    let lab = Lab::loopback(one_zone().egress("east").configure("remote", quota)).await?;
    apply(&lab, &service("earlier"), WAIT).ok().await?;

    lab.cli("delete meshexternalservice earlier --yes --wait").ok().await?;
    apply(&lab, &service("later"), "--yes").ok().await?;

    let admin = lab.envoy_admin("egress-east")?;
    let clusters = eventually("the egress has the later service", || async {
        let clusters = admin.get("/clusters").await?.body;
        ensure!(clusters.contains("later"));
        Ok(clusters)
    })
    .await?;
    assert_omits(&clusters, "earlier");
    lab.finish()
}

#[tokio::test]
async fn service_cannot_exhaust_the_ingress() -> Result<()> {
    let quota = Settings::new().flag("--quota", "mesh.proxy-memory=2MiB");
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").upstream("api"))
        .workload("west", Workload::new("api"))
        .manifests(&[MTLS_MESH, ALLOW_ALL])
        .configure("remote-west", quota);
    let lab = Lab::loopback(topology).await?;
    let load = Load::start(&lab, &[("web", "api")])?;

    let inbounds = (1..=100).map(|port| {
        let tags = json!({"kuma.io/service": "a-large", "id": format!("id-{port}")});
        json!({"port": port, "servicePort": 8080, "tags": tags})
    });
    let networking = json!({"address": "192.0.2.1", "inbound": Value::from_iter(inbounds)});
    let labels = json!({"higuma.io/starting": "false"});
    let large =
        json!({"type": "Dataplane", "name": "large", "labels": labels, "networking": networking});
    lab.cli_at("west", "apply --yes -f -").stdin(&large.to_string()).ok().await?;

    wait_finding(&lab, "the ingress omits subsets of a-large").await?;
    let admin = lab.envoy_admin("ingress-west")?;
    eventually("the ingress has only some subsets", || async {
        let clusters = admin.get("/clusters").await?.body;
        ensure!(clusters.contains("a-large{mesh=default}"), "the service is missing");
        ensure!(clusters.matches("::added_via_api::true").count() < 100, "it has all subsets");
        Ok(())
    })
    .await?;
    load.wait_for("web", "api", 100).await?;
    load.finish().await?;

    lab.cli_at("west", "delete dataplane large --yes").ok().await?;
    wait_finding(&lab, "✓ resources").await?;
    lab.finish()
}

/// Returns an external service of mesh `other` whose client certificate only Envoy finds unusable.
fn unusable_service(name: &str) -> Result<String> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let parameters = rcgen::CertificateParams::new(["client".to_owned()])?;
    let certificate = parameters.self_signed(&key)?;

    let verification = json!({
        "mode": "SkipAll",
        "clientCert": {"inlineString": certificate.pem()},
        "clientKey": {"inlineString": key.serialize_pem().replace('\n', "\r")},
    });
    let spec = json!({
        "match": {"port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "192.0.2.1", "port": 443}],
        "tls": {"enabled": true, "verification": verification},
    });
    let service =
        json!({"type": "MeshExternalService", "mesh": "other", "name": name, "spec": spec});
    Ok(service.to_string())
}

#[tokio::test]
async fn egress_skips_the_rest_of_a_mesh_until_its_invalid_services_are_corrected() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let meshes = [&*with_egress, &with_egress.replace("default", "other"), ALLOW_ALL];
    let lab = Lab::loopback(one_zone().egress("east").manifests(&meshes)).await?;

    let mut unusable = Vec::new();
    for number in 0..100 {
        unusable.push(unusable_service(&format!("unusable-{number}"))?);
    }
    let unusable = unusable.join("\n---\n");
    let spec = json!({
        "match": {"port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "192.0.2.1", "port": 80}],
    });
    let valid =
        json!({"type": "MeshExternalService", "mesh": "other", "name": "valid", "spec": spec});
    let partner = partner(&lab.local("api", port::APP)?.address.to_string(), "tcp");

    apply(&lab, &format!("{unusable}\n---\n{valid}\n---\n{partner}"), "--yes").ok().await?;
    wait_status(&lab, "partner", 200).await?;
    apply(&lab, &valid.to_string(), WAIT).fails(5, "MeshExternalService valid").await?;

    lab.cli("delete -f - --yes").stdin(&unusable).ok().await?;
    eventually("the valid service is tried again", || async {
        apply(&lab, &valid.to_string(), WAIT).ok().await
    })
    .await?;
    lab.finish()
}

#[tokio::test]
async fn wait_fails_for_a_secret_that_the_egress_rejects() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let lab =
        Lab::loopback(one_zone().egress("east").manifests(&[&with_egress, ALLOW_ALL])).await?;

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let parameters = rcgen::CertificateParams::new(["client".to_owned()])?;
    let certificate = parameters.self_signed(&key)?;
    let secret = |pem: &str| {
        let data = BASE64_STANDARD.encode(pem);
        json!({"type": "Secret", "mesh": "default", "name": "client-key", "data": data}).to_string()
    };
    let verification = json!({
        "mode": "SkipAll",
        "clientCert": {"inlineString": certificate.pem()},
        "clientKey": {"secret": "client-key"},
    });
    let service = json!({"type": "MeshExternalService", "mesh": "default", "name": "bank", "spec": {
        "match": {"port": 80, "protocol": "tcp"},
        "endpoints": [{"address": "192.0.2.1", "port": 443}],
        "tls": {"enabled": true, "verification": verification},
    }});
    lab.apply(&format!("{}\n---\n{service}", secret(&key.serialize_pem()))).await?;

    let unusable = secret(&key.serialize_pem().replace('\n', "\r"));
    apply(&lab, &unusable, WAIT).fails(5, "Secret client-key").await?;

    lab.apply(&secret(&key.serialize_pem())).await?;
    eventually("the service is in effect again", || lab.cli("wait").ok()).await?;
    let delete = lab.cli("delete secret client-key --yes --wait --timeout 100s");
    delete.fails(5, "skips MeshExternalService bank").await?;

    // So does a role that cannot read the service.
    let binding = "{users: [ann], meshes: [default], types: [Secret], access: write}";
    lab.write("roles.yaml", &format!("bindings: [{binding}]"))?;
    lab.configure("remote", Settings::new().flag("--roles", "roles.yaml"))?;
    lab.restart("remote").await?;
    let token = lab.cli("generate user-token --valid-for 1h --name ann").ok().await?;
    lab.write("ann", token.stdout.trim())?;

    lab.apply(&secret(&key.serialize_pem())).await?;
    eventually("the service is in effect again", || lab.cli("wait").ok()).await?;
    let delete = lab.cli("delete secret client-key --yes --wait --timeout 100s --token-file ann");
    let output = delete.exits(5).await?;
    output.assert_stderr("skips MeshExternalService hidden-");
    assert_omits(&output.stderr, "bank");
    lab.finish()
}

#[tokio::test]
async fn broken_mesh_holds_up_no_other() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let topology = one_zone()
        .globals(1)
        .egress("east")
        .manifests(&[&with_egress, &with_egress.replace("default", "other"), ALLOW_ALL])
        .workload("east", Workload::new("stuck").mesh("other"));
    let lab = Lab::loopback(topology).await?;
    lab.apply(&partner(&lab.local("api", port::APP)?.address.to_string(), "tcp")).await?;
    wait_status(&lab, "partner", 200).await?;

    apply(&lab, &unusable_service("unusable")?, WAIT).fails(5, "the egress rejects it").await?;

    // A role sees the progress of its own meshes only.
    lab.write("roles.yaml", ROLES)?;
    lab.configure("global", Settings::new().flag("--roles", "roles.yaml"))?;
    lab.restart("global").await?;
    wait_finding(&lab, "the egress rejects it").await?;
    let token = lab.cli("generate user-token --valid-for 1h --name ann").ok().await?;
    let bearer = format!("Bearer {}", token.stdout.trim());
    let request =
        hyper::Request::get("/_progress").header("authorization", bearer).body(String::new())?;
    let progress = lab.rest("global-1")?.http().await?.send(request).await?.json()?;
    assert_eq!(progress["zones"]["east"]["skipped"], json!([]));
    assert_omits(&progress.to_string(), "other");

    // A proxy that confirms nothing delays only the waits for its own mesh.
    lab.pause("stuck-dp")?;
    let permission = json!({"type": "MeshTrafficPermission", "mesh": "other", "name": "all", "spec": {
        "from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}],
    }});
    let output = apply(&lab, &permission.to_string(), "--yes --wait --timeout 1s").run().await?;
    output.assert_stderr("not confirmed everywhere");

    lab.apply(&allow("allow-all", "nobody")).await?.assert_stderr("proxies of other meshes");
    lab.upstream("web", "partner")?.get("/").await.unwrap_err();
    lab.resume("stuck-dp")?;
    lab.finish()
}

/// Writes resources in order, without the analysis that `apply` asks for.
async fn put_all(lab: &Lab, resources: impl Iterator<Item = Value>) -> Result<()> {
    let operations = Vec::from_iter(resources.map(|resource| json!({"put": resource})));
    for transaction in operations.chunks(128) {
        let request = hyper::Request::post("/_transactions")
            .header("content-type", "application/json")
            .body(json!({"operations": transaction}).to_string())?;
        lab.rest("remote-east")?.http().await?.send(request).await?.ok()?;
    }
    Ok(())
}

#[tokio::test]
async fn mesh_that_is_slow_to_index_holds_up_no_other() -> Result<()> {
    let [slow_mesh, slow_permission] =
        [MTLS_MESH, ALLOW_ALL].map(|text| text.replace("default", "slow"));
    let topology = one_zone()
        .manifests(&[MTLS_MESH, ALLOW_ALL, &slow_mesh, &slow_permission])
        .workload("east", Workload::new("db").mesh("slow").upstream("db"));
    let lab = Lab::loopback(topology).await?;
    let db = lab.upstream("db", "db")?;
    wait_status(&lab, "api", 200).await?;
    wait_eq("db", 200, async || Ok(db.get("/").await?.status)).await?;

    for subnet in 0..24 {
        let dataplanes = (1..=250).map(|host| {
            let address = format!("10.1.{subnet}.{host}");
            let inbound =
                json!({"port": 80, "tags": {"kuma.io/service": format!("idle-{subnet}")}});
            let networking = json!({"address": address, "inbound": [inbound]});
            let labels = json!({"higuma.io/starting": "false"});
json!({"type": "Dataplane", "mesh": "slow", "name": address, "labels": labels, "networking": networking})
        });
        put_all(&lab, dataplanes).await?;
    }
    lab.apply(&slow_permission).await?;

    // Each of these is compared with every Dataplane.
    let services = (0..990).map(|number| {
        let spec = json!({"selector": {"dataplaneTags": {"app": "none"}}, "ports": [{"port": 80}]});
        json!({"type": "MeshService", "mesh": "slow", "name": format!("broad-{number}"), "spec": spec})
    });
    let denial = |mesh: &str| {
        let from = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}});
        json!({"type": "MeshTrafficPermission", "mesh": mesh, "name": "deny", "spec": {"from": [from]}})
    };
    put_all(&lab, services.chain([denial("slow")])).await?;

    lab.apply(&denial("default").to_string()).await?;
    assert_eq!(lab.upstream("web", "api")?.get("/").await?.status, 403);
    assert_eq!(db.get("/").await?.status, 200, "the later denial overtakes the earlier one");

    lab.apply(&slow_permission).await?;
    assert_eq!(db.get("/").await?.status, 403, "a wait covers the earlier changes of its mesh");
    lab.finish()
}

#[tokio::test]
async fn safe_mode_deletes_a_resource_without_evaluating_it() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    lab.apply(PATCH).await?;
    wait_status(&lab, "api", 200).await?;
    let load = Load::start(&lab, &[("web", "api")])?;

    lab.configure("remote", Settings::new().switch("--safe-mode"))?;
    lab.restart("remote").await?;
    wait_finding(&lab, "runs in safe mode").await?;
    lab.endpoint("web", "remote-east", port::ADS)?.connect().await.unwrap_err();
    lab.cli("delete meshproxypatch buffers --yes").ok().await?;

    lab.configure("remote", Settings::new().without("--safe-mode"))?;
    lab.restart("remote").await?;
    wait_eq("the presence of the patch", false, async || {
        Ok(lab.envoy_admin("web")?.get("/config_dump").await?.body.contains("65001"))
    })
    .await?;
    load.finish().await?;
    lab.finish()
}

/// Opens a connection to a TCP service whose application speaks HTTP, and fails unless `change` closes it.
async fn assert_closes(
    lab: &Lab,
    service: &str,
    change: impl Future<Output = Result<Output>>,
) -> Result<()> {
    wait_status(lab, service, 200).await?;
    let connection = tokio::sync::Mutex::new(lab.upstream("web", service)?.http().await?);
    connection.lock().await.get("/").await?.ok()?;

    change.await?;
    wait_eq(&format!("the connection to {service}"), "closed", async || {
        Ok(if connection.lock().await.get("/").await.is_ok() { "open" } else { "closed" })
    })
    .await
}

#[tokio::test]
async fn revocation_closes_open_connections() -> Result<()> {
    let web = Workload::new("web").upstream("db").upstream("partner");
    let db = Workload::new("db").tag("kuma.io/protocol", "tcp");
    let topology = Topology::new().zone("east", 1).manifests(&[MTLS_MESH, ALLOW_ALL]);
    let lab = Lab::loopback(topology.workload("east", web).workload("east", db)).await?;
    lab.apply(&partner(&lab.local("web", port::APP)?.address.to_string(), "tcp")).await?;

    // A proxy with a revoked token would never learn of a later denial.
    assert_closes(&lab, "db", lab.cli("token revoke --file proxies/db.token").ok()).await?;

    // Neither would a connection that a route has left behind.
    let backend = json!({"kind": "MeshService", "name": "db"});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "partner"}, "rules": [{"default": {"backendRefs": [backend]}}]});
    let route = json!({"type": "MeshTCPRoute", "name": "away", "spec": {"to": [to]}}).to_string();
    assert_closes(&lab, "partner", apply(&lab, &route, "--yes").ok()).await?;
    lab.cli("delete meshtcproute away --yes").ok().await?;

    // No proxy is at the other end of a connection to an external service.
    let permission = allow("allow-all", "nobody");
    assert_closes(&lab, "partner", apply(&lab, &permission, "--yes").ok()).await?;

    // Nor would a revoked caller learn of a denial, even if its signing key was deleted first.
    let token =
        lab.cli("generate dataplane-token --mesh default --valid-for 1h --name web").ok().await?;
    lab.write("proxies/web.token", token.stdout.trim())?;
    lab.restart("web-dp").await?;
    apply(&lab, ALLOW_ALL, "--yes").ok().await?;
    wait_status(&lab, "partner", 200).await?;
    lab.cli("token rotate-key --dataplanes-of default").ok().await?;
    lab.cli("token delete-key 1 --dataplanes-of default").ok().await?;
    eventually("a wait fails because of the proxy", || async {
        let output = apply(&lab, ALLOW_ALL, "--yes --wait --timeout 1s").exits(6).await?;
        ensure!(
            output.stderr.contains("web in mesh default: its credential is rejected"),
            "{output}"
        );
        Ok(())
    })
    .await?;
    assert_closes(&lab, "partner", lab.cli("token revoke --file proxies/web.token").ok()).await?;
    apply(&lab, ALLOW_ALL, "--yes --wait").ok().await?;
    lab.finish()
}

#[tokio::test]
async fn proxy_that_is_neither_admitted_nor_registered_closes_its_inbounds() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    wait_status(&lab, "api", 200).await?;
    let inbound = lab.endpoint("web", "api", port::INBOUND)?;

    let restriction = "{tags: {kuma.io/service: api}}";
    let mesh =
        format!("{MTLS_MESH}constraints: {{dataplaneProxy: {{restrictions: [{restriction}]}}}}");
    apply(&lab, &mesh, "--yes").ok().await?;
    wait_finding(&lab, "its constraints exclude").await?;
    lab.restart("remote").await?;
    lab.wait_for_log("api-dp", "the mesh does not allow").await?;
    inbound.connect().await?;

    // The zone would do this after some minutes.
    lab.cli_at("east", "delete dataplane api --yes").ok().await?;
    wait_eq("whether the inbound listens", false, async || Ok(inbound.connect().await.is_ok()))
        .await?;

    lab.apply(MTLS_MESH).await?;
    wait_status(&lab, "api", 200).await?;
    lab.finish()
}

#[tokio::test]
async fn eviction_from_its_name_closes_the_connections_to_a_proxy() -> Result<()> {
    let web = Workload::new("web").upstream("db");
    let db = Workload::new("db").tag("kuma.io/protocol", "tcp");
    let topology = Topology::new().zone("east", 1).manifests(&[MTLS_MESH, ALLOW_ALL]);
    let lab = Lab::loopback(topology.workload("east", web).workload("east", db)).await?;

    let generate =
        "generate dataplane-token --mesh default --valid-for 1h --tag kuma.io/service=db";
    let token = lab.cli(generate).ok().await?;
    lab.write("proxies/db.token", token.stdout.trim())?;
    lab.restart("db-dp").await?;

    let inbound = json!({"port": 80, "tags": {"kuma.io/service": "other"}});
    let networking = json!({"address": "192.0.2.1", "inbound": [inbound]});
    let other = json!({"type": "Dataplane", "name": "db", "networking": networking}).to_string();
    assert_closes(&lab, "db", apply(&lab, &other, "--yes").ok()).await?;

    lab.cli("delete dataplane db --yes").ok().await?;
    wait_status(&lab, "db", 200).await?;
    lab.finish()
}

#[tokio::test]
async fn proxy_without_a_signing_key_stays_registered_but_not_ready() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    let renew_token = async || {
        let generate = "generate dataplane-token --mesh default --valid-for 1h --name api";
        let token = lab.cli(generate).ok().await?;
        lab.write("proxies/api.token", token.stdout.trim())
    };

    // The other proxy keeps the token of the lab's offline key.
    renew_token().await?;
    lab.restart("api-dp").await?;
    wait_status(&lab, "api", 200).await?;

    lab.cli("token rotate-key --dataplanes-of default").ok().await?;
    lab.cli("token delete-key 1 --dataplanes-of default").ok().await?;
    wait_status(&lab, "api", 503).await?;

    // A restart forgets the rejection, but not the proxy.
    lab.restart("remote").await?;
    eventually("only api is unconfirmed", || async {
        let output = apply(&lab, DENY_ALL, "--yes --wait --timeout 1s").exits(6).await?;
        ensure!(output.stderr.contains("api in mesh default"), "{output}");
        ensure!(!output.stderr.contains("web in mesh default"), "{output}");
        Ok(())
    })
    .await?;

    renew_token().await?;
    wait_status(&lab, "api", 403).await?;
    lab.finish()
}

#[tokio::test]
async fn slow_health_check_does_not_freeze_the_egress() -> Result<()> {
    let lab = Lab::loopback(one_zone().egress("east")).await?;
    let service = |name: &str| {
        let spec =
            json!({"match": {"port": 80}, "endpoints": [{"address": "192.0.2.1", "port": 80}]});
        json!({"type": "MeshExternalService", "name": name, "spec": spec}).to_string()
    };
    let check = |kind: &str, name: &str| {
        let conf = json!({"initialJitter": "500h", "timeout": "1s", "tcp": {}, "http": {}});
        let to = json!({"targetRef": {"kind": kind, "name": name}, "default": conf});
        json!({"type": "MeshHealthCheck", "name": name, "spec": {"to": [to]}}).to_string()
    };

    // Each of these waits for the egress.
    lab.apply(&service("slow")).await?;
    lab.apply(&check("MeshExternalService", "slow")).await?;
    lab.apply(&service("next")).await?;

    // A mesh can still do this to its own sidecars, which is reported.
    apply(&lab, &check("MeshService", "api"), "--yes").ok().await?;
    wait_finding(&lab, "has not confirmed its latest configuration").await?;
    lab.finish()
}

/// Returns a health check that gets no response.
fn unanswered_check(service: &str, timeout: &str, interval_seconds: u32) -> String {
    let conf = json!({
        "timeout": timeout,
        "interval": format!("{interval_seconds}s"),
        "http": {"disabled": true},
        "tcp": {"receive": ["eHl6"]},
    });
    let to = json!({"targetRef": {"kind": "MeshService", "name": service}, "default": conf});
    json!({"type": "MeshHealthCheck", "name": service, "spec": {"to": [to]}}).to_string()
}

#[tokio::test]
async fn proxies_start_and_confirm_while_a_health_check_keeps_changing() -> Result<()> {
    let lab = Lab::loopback(one_zone().egress("east")).await?;
    let silent = lab.local("api", port::APP + 1)?;
    let _listener = silent.listen()?;
    lab.apply(&partner(&silent.address.to_string(), "tcp")).await?;

    let change_constantly = async {
        let mut ticks = ticker(Duration::from_millis(300));
        for interval in 100..u32::MAX {
            ticks.tick().await;
            apply(&lab, &unanswered_check("partner", "2s", interval), "--yes").ok().await?;
        }
        anyhow::Ok(())
    };
    let operate = async {
        lab.restart("web-dp").await?;
        lab.restart("egress-east").await?;
        apply(&lab, &allow("another", "web"), WAIT).ok().await.map(drop)
    };

    tokio::select! {
        result = change_constantly => result?,
        result = operate => result?,
    }
    lab.finish()
}

#[tokio::test]
async fn denial_and_route_overtake_a_health_check() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    lab.apply(&partner(&lab.local("api", port::APP)?.address.to_string(), "http")).await?;
    wait_status(&lab, "partner", 200).await?;

    let admin = lab.envoy_admin("web")?;
    let shows = async |page: &str, text: &str| {
        ensure!(admin.get(page).await?.body.contains(text), "{page} lacks {text}");
        Ok(())
    };
    lab.pause("api-dp")?;
    apply(&lab, &unanswered_check("api", "1h", 100), "--yes").ok().await?;
    eventually("a cluster warms", || shows("/stats", "warming_clusters: 1")).await?;

    apply(&lab, &allow("allow-all", "nobody"), "--yes").ok().await?;
    wait_status(&lab, "partner", 503).await?;

    // The configuration as a whole now waits, but not the changes of another service.
    let timeout = "{type: MeshTimeout, name: partner,
        spec: {to: [{targetRef: {kind: MeshService, name: partner}, default: {http: {requestTimeout: 77s}}}]}}";
    apply(&lab, timeout, "--yes").ok().await?;
    eventually("the route changes", || shows("/config_dump?resource=dynamic_route_configs", "77s"))
        .await?;

    shows("/stats", "warming_clusters: 1").await?;
    lab.resume("api-dp")?;
    lab.finish()
}

#[tokio::test]
async fn configuration_is_limited_per_owner() -> Result<()> {
    let quota = Settings::new().flag("--quota", "service/default/web.configuration=48KiB");
    let lab = Lab::loopback(one_zone().configure("remote", quota)).await?;
    let remedy = "--quota service/default/web.configuration=LIMIT";

    // An expensive policy is skipped, and the proxy still receives denials.
    let rule = |number| json!({"matches": [{"path": {"type": "Exact", "value": format!("/{number:0200}")}}], "default": {}});
    let to = json!({"targetRef": {"kind": "MeshService", "name": "api"}, "rules": Value::from_iter((0..200).map(rule))});
    let route = json!({"type": "MeshHTTPRoute", "name": "large", "spec": {"to": [to]}});
    apply(&lab, &route.to_string(), WAIT).fails(5, remedy).await?;
    lab.apply(DENY_ALL).await?;
    wait_status(&lab, "api", 403).await?;
    lab.cli("delete meshhttproute large --yes").ok().await?;

    // A permission cannot be skipped, so `web` keeps its configuration. Other owners are not affected.
    let allow = |name: String| json!({"targetRef": {"kind": "MeshService", "name": name}, "default": {"action": "Allow"}});
    let clients = (0..500).map(|number| format!("s{number:0200}")).chain(["web".to_owned()]);
    let spec = json!({"from": Value::from_iter(clients.map(allow))});
    let permission = json!({"type": "MeshTrafficPermission", "name": "deny-all", "spec": spec});
    apply(&lab, &permission.to_string(), "--yes").ok().await?;
    wait_status(&lab, "api", 200).await?;
    wait_finding(&lab, "its new configuration is rejected").await?;
    let output = apply(&lab, &permission.to_string(), "--yes --wait --timeout 1s").run().await?;
    output.assert_stderr("not confirmed everywhere");

    apply(&lab, DENY_ALL, WAIT).ok().await?;
    lab.finish()
}

#[tokio::test]
async fn proxy_whose_plan_is_interrupted_still_receives_denials() -> Result<()> {
    let quota = Settings::new().flag("--quota", "mesh.planning=1MiB");
    let lab = Lab::loopback(one_zone().configure("remote", quota)).await?;

    let abort = json!({"http": [{"abort": {"httpStatus": 500, "percentage": 1}}]});
    let fault = |number| json!({"targetRef": {"kind": "MeshService", "name": format!("c{number}")}, "default": abort});
    let spec = json!({"from": Value::from_iter((0..900).map(fault))});
    let faults = json!({"type": "MeshFaultInjection", "name": "faults", "spec": spec});
    apply(&lab, &faults.to_string(), WAIT).fails(5, "--quota mesh/default.planning=LIMIT").await?;
    wait_status(&lab, "api", 200).await?;

    apply(&lab, DENY_ALL, WAIT).ok().await?;
    wait_status(&lab, "api", 403).await?;
    lab.finish()
}

#[tokio::test]
async fn reconnected_proxy_receives_denials_without_a_plan() -> Result<()> {
    let mut api = Workload::new("api");
    for number in 0..120 {
        api = api.upstream(&format!("service-{number}"));
    }
    let topology = Topology::new().zone("east", 1).manifests(&[MTLS_MESH, ALLOW_ALL]);
    let web = Workload::new("web").upstream("api");
    let lab = Lab::loopback(topology.workload("east", web).workload("east", api)).await?;
    wait_status(&lab, "api", 200).await?;

    lab.configure("remote", Settings::new().flag("--quota", "mesh.planning=128KiB"))?;
    lab.restart("remote").await?;
    wait_finding(&lab, "its new configuration is rejected").await?;

    apply(&lab, DENY_ALL, "--yes").ok().await?;
    wait_status(&lab, "api", 403).await?;
    lab.cli("delete meshtrafficpermission deny-all --yes").ok().await?;
    wait_status(&lab, "api", 200).await?;
    lab.finish()
}

#[tokio::test]
async fn wait_fails_for_policies_without_effect() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    apply(&lab, &file_log("/absent/calls.log"), WAIT).fails(5, "skips MeshAccessLog calls").await?;

    lab.apply(&partner("192.0.2.1:80", "tcp")).await?;
    let deny = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}});
    let permission = json!({
        "type": "MeshTrafficPermission",
        "name": "partner",
        "labels": {"k8s.kuma.io/namespace": "shop"},
        "spec": {"targetRef": {"kind": "MeshService", "name": "partner"}, "from": [deny]},
    });
    apply(&lab, &permission.to_string(), WAIT).fails(5, "belongs to no namespace").await?;
    lab.finish()
}

#[tokio::test]
async fn later_wait_fails_while_a_resource_of_its_meshes_is_skipped() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    lab.apply(&manifest::open_mesh("other")).await?;

    // Only the skipped resource's own write would fail, even if the zone has not reported it yet.
    apply(&lab, &file_log("/absent/calls.log"), "--yes").ok().await?;
    apply(&lab, DENY_ALL, WAIT).ok().await?;

    lab.cli("wait --timeout 100s").fails(5, "skips MeshAccessLog calls").await?;
    let report = lab.cli("wait --mesh default -o json").exits(5).await?;
    assert_eq!(serde_json::from_str::<Value>(&report.stdout)?["state"], "skipped");
    lab.cli("wait --mesh other").ok().await?;
    lab.cli("wait --mesh misspelled").fails(1, "does not exist").await?;
    lab.finish()
}

#[tokio::test]
async fn proxies_close_their_inbounds_when_their_zone_loses_their_mesh() -> Result<()> {
    let lab = Lab::loopback(one_zone().globals(1)).await?;

    // Unlike the lab's offline key, the mesh's signing key leaves the zone together with the mesh.
    let generate = "generate dataplane-token --mesh default --valid-for 1h --name api";
    let token = lab.cli(generate).ok().await?;
    lab.write("proxies/api.token", token.stdout.trim())?;
    lab.restart("api-dp").await?;
    wait_status(&lab, "api", 200).await?;
    let inbound = lab.endpoint("web", "api", port::INBOUND)?;

    lab.apply(&manifest::open_mesh("other")).await?;
    apply(&lab, "{type: Zone, name: east, meshes: [other]}", "--yes").ok().await?;
    wait_eq("whether the inbound listens", false, async || Ok(inbound.connect().await.is_ok()))
        .await?;
    wait_until_unlisted(&lab, "get dataplanes", "api").await?;

    apply(&lab, "{type: Zone, name: east, meshes: [default, other]}", "--yes").ok().await?;
    wait_status(&lab, "api", 200).await?;

    // This time the agent returns only after its Dataplane is gone.
    lab.signal("api-dp", Signal::STOP)?;
    lab.restart("remote").await?;
    apply(&lab, "{type: Zone, name: east, meshes: [other]}", "--yes").ok().await?;
    eventually("the zone loses the mesh", || lab.cli_at("east", "get mesh default").exits(1))
        .await?;
    lab.cli_at("east", "delete dataplane api --yes").ok().await?;
    lab.signal("api-dp", Signal::CONT)?;
    wait_eq("whether the inbound listens", false, async || Ok(inbound.connect().await.is_ok()))
        .await?;
    lab.finish()
}

/// Waits until the output of a `get` command lacks `name`.
async fn wait_until_unlisted(lab: &Lab, command: &str, name: &str) -> Result<()> {
    eventually(&format!("`{command}` no longer lists {name}"), || async {
        let output = lab.cli(&format!("{command} -o name")).ok().await?;
        ensure!(!output.stdout.contains(name), "{output}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn revoked_proxies_are_removed_even_if_their_zone_has_restarted() -> Result<()> {
    let lab = Lab::loopback(one_zone().egress("east")).await?;
    wait_status(&lab, "api", 200).await?;

    lab.signal("api-dp,egress-east", Signal::STOP)?;
    lab.restart("remote").await?;
    lab.cli("token revoke --file proxies/api.token").ok().await?;
    lab.cli("token revoke --file proxies/egress-east.token").ok().await?;

    wait_until_unlisted(&lab, "get dataplanes", "api").await?;
    wait_until_unlisted(&lab, "get zoneegresses", "egress").await?;
    wait_status(&lab, "api", 503).await?;
    lab.signal("api-dp,egress-east", Signal::CONT)?;
    lab.finish()
}

#[tokio::test]
async fn denial_closes_stream_through_the_egress() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let lab =
        Lab::loopback(one_zone().egress("east").manifests(&[&with_egress, ALLOW_ALL])).await?;
    let server = lab.local("api", port::APP + 1)?;
    let listener = server.listen()?;
    lab.apply(&partner(&server.address.to_string(), "http")).await?;

    let mut client = TcpStream::connect(lab.upstream("web", "partner")?.address).await?;
    let upgrade = "Upgrade: websocket\r\nConnection: Upgrade\r\n\r\n";
    client.write_all(format!("GET / HTTP/1.1\r\nHost: partner\r\n{upgrade}").as_bytes()).await?;
    let (mut accepted, _) = listener.accept().await?;
    accepted.read_u8().await?;
    accepted.write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{upgrade}").as_bytes()).await?;

    let mut status = [0; 12];
    client.read_exact(&mut status).await?;
    assert_eq!(&status, b"HTTP/1.1 101");

    lab.apply(DENY_ALL).await?;
    wait_eq("the WebSocket", "closed", async || {
        Ok(if client.try_write(b"ping").is_ok() { "open" } else { "closed" })
    })
    .await?;
    lab.finish()
}

/// Returns the settings of a process that can open 600 files. Writes a script to `dir`.
fn with_few_files(dir: &Path) -> Result<Settings> {
    let script = dir.join("higuma");
    std::fs::write(
        &script,
        format!("#!/bin/sh\nulimit -n 600\nexec '{}' \"$@\"\n", binary()?.display()),
    )?;
    std::fs::set_permissions(&script, Permissions::from_mode(0o700))?;
    Ok(Settings::new().binary(script))
}

#[tokio::test]
async fn ingress_survives_more_connections_than_it_has_files() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let topology = one_zone().ingress("east").configure("ingress", with_few_files(dir.path())?);
    let lab = Lab::loopback(topology).await?;
    let ingress = lab.endpoint("web", "ingress-east", port::INGRESS)?;
    let admin = lab.envoy_admin("ingress-east")?;
    eventually("each service gets a share", || async {
        ensure!(admin.get("/clusters").await?.body.contains("max_connections::50\n"));
        Ok(ingress.connect().await?)
    })
    .await?;

    let envoy = lab.child_pids("ingress-east")?;
    let mut connections = Vec::new();
    for _ in 0..700 {
        connections.push(ingress.connect().await?);
    }
    eventually("the ingress rejects connections", || async {
        let stats = admin.get("/stats?usedonly&filter=global_cx_overflow").await?;
        ensure!(stats.body.contains("global_cx_overflow"));
        Ok(())
    })
    .await?;
    assert_eq!(lab.child_pids("ingress-east")?, envoy);
    lab.finish()
}

#[tokio::test]
async fn ingress_buffers_little_for_a_server_that_does_not_read() -> Result<()> {
    let lab = Lab::loopback(one_zone().ingress("east")).await?;
    let silent = lab.local("api", port::APP + 1)?;
    let listener = silent.listen()?;
    lab.apply(&dataplane_at("default", &silent)).await?;

    let mut client = lab.endpoint("web", "ingress-east", port::INGRESS)?.connect().await?;
    client.write_all(&client_hello("silent{mesh=default}")?).await?;
    let _server = tokio::select! {
        server = listener.accept() => server?,
        read = client.read_u8() => bail!("the ingress did not forward the connection: {read:?}"),
    };

    let buffered = eventually("the kernel's buffers are full", || async {
        while client.try_write(&vec![0; 1 << 16]).is_ok() {}

        let name = "cluster.default_silent.upstream_cx_tx_bytes_buffered";
        let buffered = lab.envoy_stats("ingress-east", name).await?[name];
        // Envoy stops reading at 32 KiB, and resumes only below half of that.
        ensure!(buffered >= 16 << 10);
        Ok(buffered)
    })
    .await?;
    assert!(buffered <= 128 << 10, "{buffered} bytes are buffered");
    lab.finish()
}

#[tokio::test]
async fn burst_of_cancellations_closes_no_connection() -> Result<()> {
    const BATCHES: u32 = 40;
    /// Fits in one upstream connection.
    const BATCH: u32 = 500;

    // The other workers would have no connection yet.
    let one_worker = Settings::new().flag("--concurrency", 1);
    let lab = Lab::loopback(one_zone().configure("web-dp", one_worker)).await?;
    wait_status(&lab, "api", 200).await?;
    let count = async |node: &str, filter: &str| {
        anyhow::Ok(lab.envoy_stats(node, filter).await?.values().sum::<u64>())
    };

    let mut burst = Frame::PREFACE.to_vec();
    burst.extend(Frame::Settings.encode());
    for batch in 0..BATCHES {
        let streams = Vec::from_iter((0..BATCH).map(|index| 2 * (batch * BATCH + index) + 1));
        burst.extend(streams.iter().flat_map(|&stream| Frame::Request { stream }.encode()));
        burst.extend(streams.iter().flat_map(|&stream| Frame::Cancel { stream }.encode()));
    }
    let mut client = lab.upstream("web", "api")?.connect().await?;
    client.write_all(&burst).await?;

    eventually("the sidecar has read all requests", || async {
        ensure!(count("web", "downstream_rq_http2_total").await? >= u64::from(BATCHES * BATCH));
        Ok(())
    })
    .await?;
    wait_status(&lab, "api", 200).await?;
    assert_eq!(count("web", "outbound_control_flood").await?, 0);
    assert_eq!(count("api", "outbound_control_flood").await?, 0);
    lab.finish()
}

#[tokio::test]
async fn sidecar_buffers_little_for_a_server_that_floods_it_with_pings() -> Result<()> {
    let lab = Lab::loopback(one_zone()).await?;
    let address = lab.local("api", port::APP + 1)?;
    let listener = address.listen()?;
    lab.apply(&partner(&address.address.to_string(), "http2")).await?;

    let mut client = lab.upstream("web", "partner")?.connect().await?;
    client.write_all(b"GET / HTTP/1.1\r\nHost: partner\r\n\r\n").await?;
    let (mut server, _) = listener.accept().await?;
    server.write_all(&Frame::Settings.encode()).await?;

    // The server reads no acknowledgement, so the sidecar eventually disconnects.
    let name = "cluster.partner.upstream_cx_tx_bytes_buffered";
    while server.write_all(&Frame::Ping.encode().repeat(1_000)).await.is_ok() {
        let buffered = lab.envoy_stats("web", name).await?[name];
        assert!(buffered <= 128 << 10, "{buffered} bytes are buffered");
    }

    let name = "cluster.partner.http2.outbound_control_flood";
    assert_eq!(lab.envoy_stats("web", name).await?[name], 1);
    lab.finish()
}

/// Returns a zone in which `web` and `api` call each other, and the proxy of `api` has these settings.
async fn lab_for_flood(settings: Settings) -> Result<Lab> {
    let topology = Topology::new()
        .zone("east", 1)
        .manifests(&[MTLS_MESH, ALLOW_ALL])
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api").upstream("web"))
        .configure("api-dp", settings);
    let lab = Lab::loopback(topology).await?;
    wait_for_routes(&lab, &[("web", "api"), ("api", "web")]).await?;
    Ok(lab)
}

/// Stalls handshakes with `api` until its agent warns, and checks that only its inbound suffers meanwhile.
async fn flood_api(lab: &Lab) -> Result<()> {
    /// Makes a server allocate what it needs for TLS.
    const START_OF_HANDSHAKE: &[u8] = &[0x16, 3, 1, 2, 0, 1];

    let envoy = lab.child_pids("api-dp")?;
    let inbound = lab.endpoint("web", "api", port::INBOUND)?;
    let outbound = lab.upstream("api", "web")?;

    let connections = RefCell::new(Vec::<TcpStream>::new());
    eventually("the agent warns of rejected connections", || async {
        let is_open = |connection: &TcpStream| {
            connection.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        };
        connections.borrow_mut().retain(is_open);

        while connections.borrow().len() < FLOOD_CONNECTIONS {
            let mut connection = inbound.connect().await?;
            // A rejected connection may be closed already.
            drop(connection.write_all(START_OF_HANDSHAKE).await);
            connections.borrow_mut().push(connection);
        }

        let response = outbound.get("/").await.expect("an outbound call fails");
        assert_eq!(response.status, 200);
        ensure!(lab.log("api-dp")?.contains("rejected inbound connections"));
        Ok(())
    })
    .await?;

    assert!(lab.metrics("api").await?["higuma_dp_rejected_connections_total"] > 0.0);

    // The client closes none of them.
    for mut connection in connections.take() {
        drop(connection.read_u8().await);
    }
    wait_status(lab, "api", 200).await?;
    assert_eq!(lab.child_pids("api-dp")?, envoy);
    Ok(())
}

#[tokio::test]
async fn sidecar_sheds_the_connections_that_it_has_no_files_for() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let lab = lab_for_flood(with_few_files(dir.path())?).await?;
    flood_api(&lab).await?;
    lab.finish()
}

#[tokio::test]
async fn sidecar_accepts_no_more_connections_than_its_flag_allows() -> Result<()> {
    let lab = lab_for_flood(Settings::new().flag("--max-inbound-connections", 100)).await?;
    flood_api(&lab).await?;
    lab.finish()
}

/// Returns a proxy's ClientHello, with an SNI that a TLS library would reject.
fn client_hello(sni: &str) -> Result<Vec<u8>> {
    let provider = Arc::new(higuma_testkit::crypto_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let mut config =
        builder.with_root_certificates(rustls::RootCertStore::empty()).with_no_client_auth();
    config.alpn_protocols = vec![b"kuma".to_vec()];

    let placeholder = "x".repeat(sni.len());
    let mut client =
        rustls::ClientConnection::new(Arc::new(config), placeholder.clone().try_into()?)?;
    let mut hello = Vec::new();
    client.write_tls(&mut hello)?;

    let start = hello.windows(sni.len()).position(|bytes| bytes == placeholder.as_bytes());
    let start = start.context("the ClientHello has no SNI")?;
    hello[start..start + sni.len()].copy_from_slice(sni.as_bytes());
    Ok(hello)
}

/// Returns a Dataplane of the service `silent`, with the tags `a` to `e`.
fn dataplane_at(mesh: &str, server: &Endpoint) -> String {
    let tags =
        json!({"kuma.io/service": "silent", "a": "x", "b": "x", "c": "x", "d": "x", "e": "x"});
    let inbound = json!({"port": server.address.port(), "servicePort": 1, "tags": tags});
    let networking = json!({"address": server.address.ip(), "inbound": [inbound]});
    let labels = json!({"higuma.io/starting": "false"});
    json!({"type": "Dataplane", "mesh": mesh, "name": "silent", "labels": labels, "networking": networking})
        .to_string()
}

#[tokio::test]
async fn mesh_cannot_take_all_connections_of_the_ingress() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let topology =
        one_zone().ingress("east").configure("ingress", with_few_files(dir.path())?).manifests(&[
            MTLS_MESH,
            ALLOW_ALL,
            &MTLS_MESH.replace("default", "other"),
            "{type: Mesh, name: plain}",
        ]);
    let lab = Lab::loopback(topology).await?;
    let ingress = lab.endpoint("web", "ingress-east", port::INGRESS)?;
    let connect = async |sni: &str| {
        let mut client = ingress.connect().await?;
        client.write_all(&client_hello(sni)?).await?;
        anyhow::Ok(client)
    };

    let silent = lab.local("api", port::APP + 1)?;
    let listener = silent.listen()?;
    lab.apply(&format!(
        "{}\n---\n{}",
        dataplane_at("plain", &silent),
        dataplane_at("other", &silent)
    ))
    .await?;

    // Each subset stays within its own limit. The agent is stopped, so that it finds all connections at once.
    lab.signal("ingress-east", Signal::STOP)?;
    let mut connections = Vec::new();
    for tag in ["a", "b", "c", "d"].repeat(35) {
        let mut client = connect(&format!("silent{{{tag}=x,mesh=other}}")).await?;
        let (server, _) = tokio::select! {
            server = listener.accept() => server?,
            read = client.read_u8() => bail!("the ingress did not forward the connection: {read:?}"),
        };
        connections.extend([client, server]);
    }
    lab.signal("ingress-east", Signal::CONT)?;

    let admin = lab.envoy_admin("ingress-east")?;
    eventually("the mesh is at its limit", || async {
        ensure!(admin.get("/runtime").await?.body.contains("silent{e=x,mesh=other}"));
        Ok(())
    })
    .await?;

    // Without mTLS, a mesh is not exposed at all.
    for sni in ["silent{e=x,mesh=other}", "silent{mesh=plain}"] {
        let mut rejected = connect(sni).await?;
        tokio::select! {
            read = rejected.read_u8() => assert!(read.is_err(), "{sni}"),
            _ = listener.accept() => bail!("{sni} is forwarded"),
        }
    }

    const TLS_HANDSHAKE: u8 = 22;
    assert_eq!(connect("api{mesh=default}").await?.read_u8().await?, TLS_HANDSHAKE);
    lab.finish()
}

#[tokio::test]
async fn mesh_cannot_take_all_files_of_the_egress() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let services = ["a", "b", "c", "d", "idle"];
    let greedy =
        services.into_iter().fold(Workload::new("greedy").mesh("other"), Workload::upstream);
    let mesh = format!("{MTLS_MESH}routing: {{zoneEgress: true}}\n---\n{ALLOW_ALL}");
    let topology = one_zone()
        .egress("east")
        .configure("egress", with_few_files(dir.path())?)
        .manifests(&[&mesh, &mesh.replace("default", "other")])
        .workload("east", greedy);
    let lab = Lab::loopback(topology).await?;

    let working = lab.local("api", port::APP)?.address.to_string();
    let silent = lab.local("api", port::APP + 1)?;
    let listener = silent.listen()?;
    let no_timeout = "{type: MeshTimeout, mesh: other, name: none,
        spec: {to: [{targetRef: {kind: Mesh}, default: {http: {requestTimeout: 0s}}}]}}";
    let mut manifests = vec![partner(&working, "http"), no_timeout.to_owned()];
    for name in services {
        let address = if name == "idle" { working.clone() } else { silent.address.to_string() };
        let mut service: Value = partner(&address, "http").replace("partner", name).parse()?;
        service["mesh"] = "other".into();
        manifests.push(service.to_string());
    }
    lab.apply(&manifests.join("\n---\n")).await?;

    // Each service stays within its own limit. The agent is stopped, so that it finds all connections at once.
    lab.signal("egress-east", Signal::STOP)?;
    let mut connections = Vec::new();
    for service in services[..4].repeat(50) {
        let mut client = lab.upstream("greedy", service)?.connect().await?;
        client.write_all(b"GET / HTTP/1.1\r\nHost: silent\r\n\r\n").await?;
        let (accepted, _) = listener.accept().await?;
        connections.extend([client, accepted]);
    }
    lab.signal("egress-east", Signal::CONT)?;

    let admin = lab.envoy_admin("egress-east")?;
    eventually("the mesh is at its limit", || async {
        ensure!(admin.get("/runtime").await?.body.contains("idle{mesh=other}"));
        Ok(())
    })
    .await?;
    let idle = lab.upstream("greedy", "idle")?;
    assert_eq!(idle.get("/").await?.status, 503);
    assert_eq!(lab.upstream("web", "partner")?.get("/").await?.status, 200);

    drop(listener);
    drop(connections);
    eventually("the mesh can connect again", || async { idle.get("/").await?.ok() }).await?;
    lab.finish()
}

/// Moves an external service while `web` loses and then regains access. `proxy` connects to its servers.
async fn move_with_permissions(protocol: &str, proxy: &str) -> Result<()> {
    let mesh = format!("{MTLS_MESH}routing: {{zoneEgress: {}}}", proxy == "egress-east");
    let topology = one_zone().egress("east").manifests(&[&mesh, ALLOW_ALL]);
    let lab = Lab::loopback(topology.workload("east", Workload::new("vault"))).await?;
    let public_address = lab.local("api", port::APP)?.address.to_string();
    let public = partner(&public_address, protocol);
    let private = partner(&lab.local("vault", port::APP)?.address.to_string(), protocol);

    // Envoy keeps the previous servers until the first check of the new ones, which the jitter delays.
    let check = "{type: MeshHealthCheck, name: partner, spec: {to: [{targetRef: {kind: MeshService, name: partner},
        default: {initialJitter: 2s, http: {disabled: true}, tcp: {}}}]}}";
    lab.apply(&format!("{public}\n---\n{check}")).await?;
    let outbound = lab.upstream("web", "partner")?;

    let call_constantly = async {
        let mut ticks = ticker(Duration::from_millis(5));
        loop {
            ticks.tick().await;
            if let Ok(response) = outbound.get("/").await {
                ensure!(!response.body.contains("vault"), "reached the private server");
            }
        }
    };
    let operate = async {
        let closed = format!("{private}\n---\n{}", allow("allow-all", "nobody"));
        let open = format!("{public}\n---\n{ALLOW_ALL}");
        // Without a wait, the move is undone before Envoy confirms it.
        for flags in [WAIT, "--yes", "--yes"] {
            apply(&lab, &closed, flags).ok().await?;
            lab.apply(&open).await?;
            assert_contains(&outbound.get("/").await?.body, "api");
        }

        // The proxy misses the next move, and gets it on a new stream.
        lab.apply(&closed).await?;
        lab.signal(proxy, Signal::STOP)?;
        lab.restart("remote").await?;
        apply(&lab, &open, "--yes").ok().await?;
        eventually("the zone has the move", || async {
            let zone = lab.rest("east")?;
            let stored = zone.get("/meshes/default/external-services/partner").await?;
            ensure!(stored.body.contains(&public_address), "{stored:?}");
            Ok(())
        })
        .await?;
        lab.signal(proxy, Signal::CONT)?;
        eventually("the proxy has the move", || async {
            ensure!(outbound.get("/").await?.body.contains("api"));
            Ok(())
        })
        .await
    };

    tokio::select! {
        result = call_constantly => result?,
        result = operate => result?,
    }
    lab.finish()
}

#[tokio::test]
async fn http_caller_reaches_only_the_external_servers_that_it_was_allowed() -> Result<()> {
    move_with_permissions("http", "egress-east").await
}

#[tokio::test]
async fn tcp_caller_reaches_only_the_external_servers_that_it_was_allowed() -> Result<()> {
    move_with_permissions("tcp", "egress-east").await
}

#[tokio::test]
async fn direct_caller_reaches_only_the_external_servers_that_it_was_allowed() -> Result<()> {
    move_with_permissions("http", "web-dp").await
}

#[tokio::test]
async fn names_that_differ_only_in_case_do_not_stall_the_egress() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let lab = Lab::loopback(one_zone().egress("east").manifests(&[&with_egress])).await?;
    let lower = partner("192.0.2.1:80", "http");
    let mut upper: Value = serde_json::from_str(&lower)?;
    upper["name"] = "upper".into();
    upper["tags"]["kuma.io/service"] = "PARTNER".into();

    apply(&lab, &format!("{lower}\n---\n{upper}"), "--yes").ok().await?;
    lab.apply(&allow("another", "web")).await?;

    lab.cli("delete externalservice upper --yes --wait").ok().await?;
    apply(&lab, &upper.to_string(), WAIT).fails(5, "differ only in case").await?;
    lab.apply(&allow("third", "web")).await?;
    lab.finish()
}

#[tokio::test]
async fn denial_reaches_the_http_connections_of_a_service_that_becomes_tcp() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let lab =
        Lab::loopback(one_zone().egress("east").manifests(&[&with_egress, ALLOW_ALL])).await?;
    let server = lab.local("api", port::APP)?.address.to_string();
    lab.apply(&partner(&server, "http")).await?;

    let mut connection = lab.upstream("web", "partner")?.http().await?;
    let request = || hyper::Request::get("/").body(String::new());
    assert_eq!(connection.send(request()?).await?.status, 200);

    let denial = allow("allow-all", "nobody");
    lab.apply(&format!("{}\n---\n{denial}", partner(&server, "tcp"))).await?;
    let response = connection.send(request()?).await;
    assert!(!response.is_ok_and(|response| response.status == 200));
    lab.finish()
}

/// Returns a permission with a rule for each set of tags. The last one that matches decides.
fn permission_by_tags(allowed: &[Value], denied: &[Value]) -> String {
    let mut from = Vec::new();
    for (action, sets) in [("Allow", allowed), ("Deny", denied)] {
        for tags in sets {
            from.push(json!({"targetRef": {"kind": "MeshSubset", "tags": tags}, "default": {"action": action}}));
        }
    }
    json!({"type": "MeshTrafficPermission", "name": "by-tags", "spec": {"from": from}}).to_string()
}

#[tokio::test]
async fn denied_tcp_caller_never_connects_to_the_server() -> Result<()> {
    let with_egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}");
    let long_tag = "k".repeat(63);
    let web = Workload::new("web")
        .tag("team", "shop")
        .tag(&long_tag, "v")
        .upstream("db")
        .upstream("partner");
    let db = Workload::new("db").tag("kuma.io/protocol", "tcp").without_app();
    let topology = Topology::new().zone("east", 1).egress("east").manifests(&[&with_egress]);
    let topology = topology.workload("east", web).workload("east", db);
    let lab =
        Lab::loopback(topology.configure("db-dp", Settings::new().switch("--no-health-checks")))
            .await?;

    let server = lab.local("db", port::APP)?;
    let listener = server.listen()?;
    lab.apply(&partner(&server.address.to_string(), "tcp")).await?;

    // The client sends nothing, as in a protocol where the server speaks first.
    let reached = async |permission: &str| {
        lab.apply(permission).await?;
        let mut services = Vec::new();
        for service in ["db", "partner"] {
            let mut client = lab.upstream("web", service)?.connect().await?;
            tokio::select! {
                biased;
                _ = listener.accept() => services.push(service),
                _ = client.read_u8() => {}
            }
        }
        anyhow::Ok(services.join(" "))
    };

    let with_tag = |tag: &str| {
        let sources = json!([{"match": {"kuma.io/service": "*", tag: "*"}}]);
        let destinations = json!([{"match": {"kuma.io/service": "*"}}]);
        json!({"type": "TrafficPermission", "name": "any", "sources": sources, "destinations": destinations}).to_string()
    };
    assert_eq!(reached(&with_tag("other.io/tag")).await?, "");
    assert_eq!(reached(&with_tag(&long_tag)).await?, "db partner");

    let mut teams = Vec::from_iter((0..200).map(|team| json!({"team": format!("shop{team}")})));
    assert_eq!(reached(&permission_by_tags(&teams, &[])).await?, "");
    teams.push(json!({"team": "shop"}));
    assert_eq!(reached(&permission_by_tags(&teams, &[])).await?, "db partner");
    assert_eq!(reached(&permission_by_tags(&teams, &[json!({long_tag: "v"})])).await?, "");

    lab.wait_for_log("db-dp", "was denied").await?;
    lab.finish()
}

#[tokio::test]
async fn host_can_close_denied_connections_before_parsing_requests() -> Result<()> {
    let closing = Settings::new().switch("--close-denied-connections");
    let lab = Lab::loopback(one_zone().configure("api-dp", closing)).await?;
    let api = lab.upstream("web", "api")?;
    eventually("web reaches api", || async { api.get("/").await?.ok() }).await?;

    lab.apply(&allow("allow-all", "nobody")).await?;
    assert_ne!(api.get("/").await?.status, 200);
    eventually("new connections are closed", || async {
        ensure!(api.get("/").await?.status == 503);
        Ok(())
    })
    .await?;

    lab.apply(ALLOW_ALL).await?;
    assert_eq!(api.get("/").await?.status, 200);
    lab.finish()
}

#[tokio::test]
async fn egress_tells_apart_the_mesh_services_of_two_zones() -> Result<()> {
    const ZONES: [&str; 2] = ["west", "north"];
    let mesh =
        format!("{MTLS_MESH}routing: {{zoneEgress: true}}\nmeshServices: {{mode: Everywhere}}");
    let mut topology =
        Topology::new().globals(1).zone("east", 1).egress("east").manifests(&[&mesh, ALLOW_ALL]);
    let mut web = Workload::new("web").without_app();
    let mut outbounds = Vec::new();
    for (zone, outbound_port) in ZONES.into_iter().zip(port::OUTBOUND..) {
        let api = Workload::new(&format!("api-{zone}")).service("api");
        topology = topology.zone(zone, 1).ingress(zone).workload(zone, api);

        let labels = json!({"kuma.io/display-name": "api", "kuma.io/zone": zone});
        let backend = json!({"kind": "MeshService", "labels": labels, "port": port::INBOUND});
        outbounds.push(json!({"address": "$LOCAL", "port": outbound_port, "backendRef": backend}));
        web = web.upstream(zone);
    }
    let networking = json!({"address": "$ADDRESS", "outbound": outbounds, "gateway": {"tags": {"kuma.io/service": "web"}}});
    let web = web.dataplane(
        json!({"type": "Dataplane", "mesh": "default", "name": "web", "networking": networking}),
    );
    let lab = Lab::loopback(topology.workload("east", web)).await?;

    eventually("each call reaches its own zone", || async {
        for zone in ZONES {
            let response = lab.upstream("web", zone)?.get("/").await?;
            ensure!(response.body.contains(&format!("api-{zone}")), "{response:?}");
        }
        Ok(())
    })
    .await?;
    lab.finish()
}
