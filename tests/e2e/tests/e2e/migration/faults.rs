//! Mirroring with a Kuma that fails or changes, and repeated imports.

use std::net::TcpListener;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use higuma_e2e::*;

use super::{TOKEN_IDS, kuma_token};
use crate::support::{ExecExt as _, assert_contains, assert_omits, metric, wait_eq};

const KUMA_FLAGS: &str = "--kuma-token-file kuma/admin.token --kuma-ca-file kuma/https.pem";

fn dataplane(name: &str, address: &str) -> Value {
    let inbound = json!([{"port": 8000, "tags": {"kuma.io/service": "api"}}]);
    json!({"type": "Dataplane", "mesh": "shop", "name": name, "networking": {"address": address, "inbound": inbound}})
}

/// Returns a Dataplane of Higuma that gets calls without a connected proxy.
fn serving_dataplane() -> String {
    let mut manifest = dataplane("new", "192.0.2.2");
    manifest["labels"] = json!({"higuma.io/starting": "false"});
    manifest.to_string()
}

/// Returns a standalone zone that has imported a Kuma with one proxy.
async fn imported(flags: &str) -> Result<(Lab, FakeKuma)> {
    let lab = Lab::loopback(Topology::new().zone("east", 1).manifests(&[])).await?;
    let kuma = FakeKuma::start(&lab, &["east"]).await?;
    kuma.send("east", "PUT", "/meshes/shop/dataplanes/old", &dataplane("old", "192.0.2.1")).await?;
    lab.cli(&format!("import {} {KUMA_FLAGS} --yes {flags}", kuma.url("east")?)).ok().await?;
    Ok((lab, kuma))
}

async fn names(api: &Endpoint) -> Result<String> {
    let list = api.get("/dataplanes").await?.json()?;
    let items = list["items"].as_array().context("not a list")?.iter();
    Ok(items.filter_map(|item| item["name"].as_str()).collect::<Vec<_>>().join(" "))
}

/// Waits until the zone has completed a round that began after this call.
async fn rounds(kuma: &FakeKuma) -> Result<()> {
    let target = kuma.count("dataplanes").await? + 2;
    let done = || async {
        ensure!(kuma.count("dataplanes").await? >= target, "not yet");
        Ok(())
    };
    eventually("the zone lists Kuma's Dataplanes", done).await
}

/// Requests a bootstrap, as a proxy does first.
async fn bootstrap(lab: &Lab, token: &str, body: Value) -> Result<String> {
    let url = format!("https://{}:{}/bootstrap", lab.address("east")?, port::ADS);
    let headers = [
        "-H",
        &format!("authorization: Bearer {}", token.trim()),
        "-H",
        "content-type: application/json",
    ];
    let curl = lab.exec("east", "curl").args([
        "-s",
        "--noproxy",
        "*",
        "--cacert",
        "pki/ca.pem",
        "-w",
        " %{http_code}",
    ]);
    Ok(curl.args(headers).args(["-d", &body.to_string(), &url]).ok().await?.stdout)
}

fn registration(name: &str) -> Value {
    json!({"instance": "a", "dataplane": dataplane(name, "192.0.2.9"), "adminAddress": "127.0.0.1",
        "adminPort": 9901, "controlPlanes": ["127.0.0.1:5678"]})
}

#[tokio::test]
async fn bad_responses_delete_nothing_and_abort_restores_kuma() -> Result<()> {
    require!(Binary("curl"), Binary("openssl"), Binary("python3"));
    let (lab, kuma) = imported("--keep-tokens").await?;
    let (url, higuma, api) = (kuma.url("east")?, lab.rest("east")?, kuma.api("east")?);
    let status = || lab.cli(&format!("migrate status {KUMA_FLAGS} --timeout 2s"));
    lab.cli("apply -f -").stdin(&serving_dataplane()).ok().await?;
    lab.cli(&format!("migrate start {url}")).fails(1, "--kuma-ca-file").await?;
    lab.cli(&format!("migrate start {url} --kuma-ca-file kuma/https.pem"))
        .fails(1, "--kuma-token-file")
        .await?;
    lab.cli(&format!("migrate start {url} {KUMA_FLAGS}")).ok().await?;
    lab.cli("inspect dataplanes -m shop").prints("Managed by Kuma").await?;
    lab.cli("migrate finish").fails(1, "such as old").await?;
    status().args(["--ready", "missing"]).fails(5, "not ready").await?;

    let (writes, version) =
        (kuma.count("writes").await?, lab.cli("cluster status").json().await?["version"].clone());
    for fault in
        ["error", "not-found", "html", "truncated", "oversized", "malformed", "skipped", "none"]
    {
        kuma.send("east", "PUT", &format!("/_fault/{fault}"), &json!({})).await?;
        rounds(&kuma).await?;
        assert_eq!(names(&higuma).await?, "mirror-of-kuma.old new", "{fault}");
        assert_eq!(status().run().await?.code == Some(0), fault == "none", "{fault}");
        lab.cli("migrate finish").exits(1).await?;
        // A list that lacks the mirror makes the zone write it again.
        if !matches!(fault, "skipped" | "none") {
            assert_eq!(kuma.count("writes").await?, writes, "{fault}");
        }
    }
    // A list that changes between its pages skips `old`. That neither stops mirroring nor deletes it.
    kuma.send("east", "PUT", "/_fault/changing", &json!({})).await?;
    rounds(&kuma).await?;
    rounds(&kuma).await?;
    assert_eq!(names(&higuma).await?, "mirror-of-kuma.old new");
    lab.cli("migrate finish").fails(1, "changed while they were read").await?;
    assert_omits(&status().run().await?.stdout, "were not compared");
    kuma.send("east", "PUT", "/_fault/none", &json!({})).await?;
    assert_eq!(names(api).await?, "higuma-new old");
    assert_eq!(lab.cli("cluster status").json().await?["version"], version);

    // Not even a token for any proxy of the mesh can take a mirror's name.
    let token = kuma_token(&lab, TOKEN_IDS[0]).await?;
    for name in ["mirror-of-kuma.old", "mirror-of-kuma.later"] {
        assert_contains(
            &bootstrap(&lab, &token, registration(name)).await?,
            "reserved for the mirrors",
        );
    }
    assert_contains(
        &bootstrap(&lab, &token, json!({"mesh": "shop", "name": "a"})).await?,
        "higuma dp run",
    );

    let mesh = |mode| json!({"mtls": {"enabledBackend": "ca-1", "backends": [{"name": "ca-1", "type": "builtin", "mode": mode}]}});
    kuma.send("east", "PUT", "/meshes/shop", &mesh("PERMISSIVE")).await?;
    wait_eq("Kuma's Dataplanes", "old", async || names(api).await).await?;
    assert_contains(&status().exits(1).await?.stdout, "PERMISSIVE");
    wait_eq("the alert", 1.0, async || metric(&lab, "east", "higuma_migration_problems").await)
        .await?;
    kuma.send("east", "PUT", "/meshes/shop", &mesh("STRICT")).await?;
    wait_eq("Kuma's Dataplanes", "higuma-new old", async || names(api).await).await?;

    lab.restart("east").await?;
    lab.cli("migrate abort").fails(1, "--yes").await?;
    lab.cli("migrate abort --yes").ok().await?;
    assert_eq!((&*names(api).await?, &*names(&higuma).await?), ("old", "new"));
    status().fails(1, "no migration in progress").await?;
    assert_omits(&lab.log("east")?, "kuma-admin-token");
    lab.finish()
}

#[tokio::test]
async fn rejects_wrong_server_and_reports_slow_kuma() -> Result<()> {
    require!(Binary("openssl"), Binary("python3"));
    let lab = Lab::loopback(Topology::new().zone("east", 1).manifests(&[])).await?;
    let kuma = FakeKuma::start(&lab, &["east", "west"]).await?;
    kuma.send("east", "PUT", "/meshes/shop/dataplanes/old", &dataplane("old", "192.0.2.1")).await?;
    let import = format!("import {} {KUMA_FLAGS} --yes --skip-zone-policies", kuma.url("global")?);
    lab.cli(&import).ok().await?;
    let higuma = lab.rest("east")?;
    let start = async |api: &Endpoint| {
        let body = json!({"url": format!("http://{}", api.address)});
        Ok::<_, anyhow::Error>(higuma.request("PUT", "/_migration", Some(&body)).await?.body)
    };
    assert_contains(&start(&higuma).await?, "this is Higuma");
    assert_contains(&start(kuma.api("west")?).await?, "is named west");
    assert_contains(&start(kuma.api("east")?).await?, "version");

    // Neither a name that is not valid in a URL nor a missing egress stops the mirroring of others.
    kuma.send("east", "PUT", "/meshes/shop/dataplanes/...", &dataplane("...", "192.0.2.3")).await?;
    kuma.send("east", "PUT", "/meshes/shop/dataplanes/two", &dataplane("two", "192.0.2.4")).await?;
    let mut mesh = lab.cli("get mesh shop").json().await?;
    mesh["routing"] = json!({"zoneEgress": true});
    lab.cli("apply --yes -f -").stdin(&mesh.to_string()).ok().await?;
    let status = lab.cli("migrate status").exits(1).await?;
    status.assert_stdout("higuma egress run");
    status.assert_stdout("is not mirrored");
    assert_eq!(names(&higuma).await?, "mirror-of-kuma.old mirror-of-kuma.two");

    kuma.send("east", "PUT", "/_fault/endless", &json!({})).await?;
    let status = lab.cli("migrate status").exits(1).await?;
    status.assert_stdout("Kuma did not respond");
    lab.cli("migrate abort --force --timeout 15s").ok().await?;
    assert_eq!(names(&higuma).await?, "");
    lab.finish()
}

#[tokio::test]
async fn empty_list_neither_overwrites_a_dataplane_nor_allows_another_url() -> Result<()> {
    require!(Binary("openssl"), Binary("python3"));
    let (lab, kuma) = imported("").await?;
    let (api, path) = (kuma.api("east")?, "/meshes/shop/dataplanes/higuma-new");
    lab.cli(&format!("migrate start {} {KUMA_FLAGS}", kuma.url("east")?)).ok().await?;
    kuma.send("east", "PUT", "/_fault/skipped", &json!({})).await?;
    rounds(&kuma).await?;

    kuma.send("east", "PUT", path, &dataplane("higuma-new", "192.0.2.3")).await?;
    lab.cli("apply -f -").stdin(&serving_dataplane()).ok().await?;
    rounds(&kuma).await?;
    assert_eq!(api.get(path).await?.json()?["networking"]["address"], "192.0.2.3");
    assert_contains(&lab.log("east")?, "Kuma has another");

    let start = format!("migrate start http://{}", api.address);
    lab.cli(&start).fails(1, "has none of the proxies").await?;
    lab.finish()
}

/// Kuma's proxies may not retry, so they must not learn of a proxy before it accepts connections.
#[tokio::test]
async fn proxy_is_not_mirrored_until_envoy_listens() -> Result<()> {
    require!(Binary("openssl"), Binary("python3"));
    let api = Workload::new("api").mesh("shop").without_app();
    let topology = Topology::new().zone("east", 1).workload("east", api).spare();
    let lab = Lab::loopback(topology.manifests(&[])).await?;
    let kuma = FakeKuma::start(&lab, &["east"]).await?;
    let (url, in_kuma) = (kuma.url("east")?, async || names(kuma.api("east")?).await);
    lab.cli(&format!("import {url} {KUMA_FLAGS} --yes")).ok().await?;
    lab.cli(&format!("migrate start {url} {KUMA_FLAGS}")).ok().await?;

    // Envoy connects to the zone, but does not listen until its first health check of `silent` ends.
    let application = lab.local("api", port::APP)?.address;
    let _application = TcpListener::bind(application)?;
    let silent = TcpListener::bind((application.ip(), 0))?;
    let socket = json!({"address": application.ip(), "portValue": silent.local_addr()?.port()});
    let endpoints =
        json!([{"lbEndpoints": [{"endpoint": {"address": {"socketAddress": socket}}}]}]);
    let check = json!({"timeout": "3600s", "interval": "60s", "healthyThreshold": 1,
        "unhealthyThreshold": 1, "httpHealthCheck": {"path": "/"}});
    let cluster = json!({"name": "silent", "healthChecks": [check],
        "loadAssignment": {"clusterName": "silent", "endpoints": endpoints}});
    let add = json!({"cluster": {"operation": "Add", "value": cluster.to_string()}});
    let patch = json!({"type": "MeshProxyPatch", "mesh": "shop", "name": "silent",
        "spec": {"default": {"appendModifications": [add]}}});
    lab.cli("apply --yes -f -").stdin(&patch.to_string()).ok().await?;
    lab.start("api").await?;
    wait_eq("Higuma's Dataplanes", "api", async || names(&lab.rest("east")?).await).await?;
    rounds(&kuma).await?;
    assert_contains(&lab.log("api-dp")?, "application is healthy");
    assert_eq!(in_kuma().await?, "");

    drop(silent);
    wait_eq("Kuma's Dataplanes", "higuma-api", in_kuma).await?;
    lab.finish()
}

#[tokio::test]
async fn follower_reports_that_leader_cannot_reach_kuma() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("openssl"), Binary("python3"));
    let lab = Lab::namespaces(Topology::new().zone("east", 3).manifests(&[])).await?;
    let kuma = FakeKuma::start(&lab, &["east"]).await?;
    let url = kuma.url("east")?;
    lab.cli(&format!("import {url} {KUMA_FLAGS} --yes")).ok().await?;
    lab.cli(&format!("migrate start {url} {KUMA_FLAGS}")).ok().await?;
    let leader = lab.leader("east").await?;
    let follower =
        lab.nodes("east")?.into_iter().find(|it| it.name != leader).context("no follower")?;
    let port = kuma.api("east")?.address.port() + 1;
    let block = format!(
        "table ip kuma {{ chain out {{ type filter hook output priority 0; tcp dport {port} reject with tcp reset; }}; }}"
    );
    lab.exec(&leader, "nft").args([block]).ok().await?;
    let status =
        |flags: &str| lab.cli_at(&follower.name, &format!("migrate status {KUMA_FLAGS} {flags}"));
    eventually("the follower reports the leader's error", || async {
        let output = status("--timeout 1s").run().await?;
        ensure!(
            output.code == Some(1) && output.stdout.contains("the zone's leader: GET"),
            "{output}"
        );
        Ok(())
    })
    .await?;
    lab.exec(&leader, "nft").args(["delete table ip kuma"]).ok().await?;
    status("").ok().await?;
    lab.finish()
}

#[tokio::test]
async fn importing_again_applies_changes_deletions_and_revocations() -> Result<()> {
    require!(Binary("curl"), Binary("openssl"), Binary("python3"));
    let (lab, kuma) = imported("").await?;
    let url = kuma.url("east")?;
    let import = |flags: &str| lab.cli(&format!("import {url} {KUMA_FLAGS} --yes {flags}"));
    let accepts = async |token: &str| {
        Ok::<_, anyhow::Error>(bootstrap(&lab, token, registration("a")).await?.ends_with(" 200"))
    };
    let (kept, revoked) =
        (kuma_token(&lab, TOKEN_IDS[0]).await?, kuma_token(&lab, TOKEN_IDS[1]).await?);
    // Higuma's first key has the same ID as Kuma's.
    let own = lab.cli("generate dataplane-token --mesh shop --valid-for 1h").ok().await?.stdout;
    assert!(!accepts(&kept).await?);
    import("--zone west --prune").fails(1, "does not have zone west").await?;
    import("--keep-tokens").ok().await?;
    assert!(accepts(&revoked).await? && accepts(&own).await?);
    lab.cli(&format!("migrate start {url} {KUMA_FLAGS}")).ok().await?;

    let data = json!({"data": BASE64_STANDARD.encode(TOKEN_IDS[1])});
    kuma.send("east", "PUT", "/globalsecrets/dataplane-token-revocations-shop", &data).await?;
    kuma.send("east", "DELETE", "/meshes/shop/meshtrafficpermissions/to-db", &json!({})).await?;
    let deny =
        json!({"spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Deny"}}]}});
    kuma.send("east", "PUT", "/meshes/shop/meshtrafficpermissions/to-api", &deny).await?;
    let status = || lab.cli(&format!("migrate status {KUMA_FLAGS}"));
    let drift = status().fails(1, "the policies differ").await?;
    drift.assert_stdout("revoked in Kuma");
    drift.assert_stdout("to-api in mesh shop differs");
    drift.assert_stdout("to-db in mesh shop exists only in Higuma");

    let output = import("--wait").ok().await?;
    output.assert_stderr("pass --prune");
    output.assert_stderr("managed by Kuma");
    assert!(accepts(&kept).await? && !accepts(&revoked).await?);
    let manual = json!({"type": "MeshTrafficPermission", "mesh": "shop", "name": "manual", "spec": deny["spec"]});
    lab.cli("apply --yes -f -").stdin(&manual.to_string()).ok().await?;
    let preview = import("--prune --dry-run").prints("deleted").await?.stdout;
    lab.cli("get mtp to-db -m shop").ok().await?;
    assert_eq!(import("--prune").ok().await?.stdout, preview);
    lab.cli("get mtp to-db -m shop").exits(1).await?;
    lab.cli("delete mtp manual -m shop").ok().await?;
    status().ok().await?;

    let mesh = kuma.api("east")?.get("/meshes/shop").await?.json()?;
    for path in ["/meshes/shop", "/meshes/shop/dataplanes/old"] {
        kuma.send("east", "DELETE", path, &json!({})).await?;
    }
    lab.cli("migrate finish").fails(1, "lost its state").await?;
    kuma.send("east", "PUT", "/meshes/shop", &mesh).await?;
    lab.cli("apply -f -").stdin(&serving_dataplane()).ok().await?;
    status().ok().await?;
    // A standalone zone is its own global control plane.
    lab.cli(&format!("migrate finish --kuma-global {url} {KUMA_FLAGS}")).ok().await?;
    assert_eq!(names(&lab.rest("east")?).await?, "new");
    lab.finish()
}

#[tokio::test]
async fn kuma_zone_is_rejected_with_a_link_to_the_guide() -> Result<()> {
    require!(Binary("curl"));
    let lab = Lab::loopback(Topology::new().globals(1)).await?;
    for method in ["kuma.mesh.v1alpha1.KDSSyncService/GlobalToZoneSync", "unknown.Service/Method"] {
        let url = format!("https://{}:{}/{method}", lab.address("global")?, port::KDS);
        let flags = "--http2 --cacert pki/ca.pem -i -X POST -H content-type:application/grpc -H client-id:east";
        let response =
            curl(&lab, "global", &url).args(flags.split(' ')).prints("grpc-status: 16").await?;
        response.assert_stdout("migrate-from-kuma.md");
    }
    assert_contains(&lab.log("global")?, "KDS requires a client certificate");
    assert_eq!(lab.cli("get zones").json().await?["items"], json!([]));
    lab.finish()
}
