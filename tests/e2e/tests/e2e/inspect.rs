//! `higuma inspect`, and the other commands that read resources.

use higuma_e2e::*;

use crate::support::*;

const POLICIES: &str = "
type: Mesh
name: default
---
type: MeshTimeout
name: all
spec:
  to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 9s, connectionTimeout: 1s}}]
---
type: MeshTimeout
name: by-name
spec:
  targetRef: {kind: Dataplane, name: web-1}
  to: [{targetRef: {kind: MeshService, name: svc-7}, default: {connectionTimeout: 2s}}]
---
type: Timeout
name: legacy
sources: [{match: {kuma.io/service: '*'}}]
destinations: [{match: {kuma.io/service: '*'}}]
conf: {connectTimeout: 3s}
";

fn dataplane(address: &str) -> String {
    let outbound = |n| json!({"port": 7000 + n, "tags": {"kuma.io/service": format!("svc-{n}")}});
    let inbound = json!({"port": 80, "servicePort": 81, "tags": {"kuma.io/service": "web"}});
    let outbounds: Value = (0..100).map(outbound).collect();
    let networking = json!({"address": address, "inbound": [inbound], "outbound": outbounds});
    json!({"type": "Dataplane", "name": "web-1", "networking": networking}).to_string()
}

#[tokio::test]
async fn zone_and_global_show_the_same_settings_and_origins() -> Result<()> {
    let topology = Topology::new().globals(1).zone("east", 1).zone("west", 1);
    let lab = Lab::loopback(topology.manifests(&[])).await?;
    lab.cli("apply -f - --wait").stdin(POLICIES).ok().await?;
    lab.cli_at("east", "apply -f -").stdin(&dataplane("192.0.2.1")).ok().await?;

    let inspect = "inspect dataplane web-1 --policies";
    let at_zone = lab.cli_at("east", inspect).ok().await?.stdout;
    let words = at_zone.split_whitespace().collect::<Vec<_>>().join(" ");
    for text in [
        "Inbound web:80: No policy applies.",
        "Outbounds (99) svc-0, svc-1,",
        "Outbound svc-7: POLICY TRAFFIC SETTING VALUE",
        "MeshTimeout by-name all connectionTimeout 2s",
        "MeshTimeout all all idleTimeout 9s",
        "overridden: Timeout legacy: ignored for this traffic",
    ] {
        assert_contains(&words, text);
    }
    assert!(at_zone.lines().count() < 50, "{at_zone}");
    assert_eq!(wait_output(&lab, inspect, "web-1").await?.stdout, at_zone);
    lab.cli("inspect dataplane gone --policies").fails(1, "gone in mesh default not found").await?;
    lab.cli("inspect zone east --policies").fails(2, "requires a Dataplane").await?;

    lab.cli_at("west", "apply -f -").stdin(&dataplane("192.0.2.2")).ok().await?;
    let ambiguous = || lab.cli(inspect).fails(1, "several Dataplanes are named");
    let error = eventually("the name is ambiguous", ambiguous).await?.stderr;
    let before_zone = error.split(" (zone west)").next().context("no zone")?;
    let stored = before_zone.rsplit(' ').next().context("no name")?;
    let output = lab.cli(&format!("inspect dataplane {stored} --policies -o json")).ok().await?;
    let report: Value = serde_json::from_str(&output.stdout)?;
    assert_eq!(report["zone"], "west");
    assert_eq!(report["outbounds"][7]["settings"][0]["fields"][0]["policy"]["name"], "by-name");
    lab.finish()
}

#[tokio::test]
async fn any_global_node_reads_the_envoys_of_any_zone() -> Result<()> {
    let lab = Lab::loopback(Topology::demo(3)).await?;
    for node in ["global-1", "global-2", "global-3"] {
        let args = "inspect dataplane billing --type config-dump --include-eds";
        let dump = eventually("the dump", || lab.cli_at(node, args).prints("EndpointsConfigDump"))
            .await?
            .stdout;
        assert_contains(&dump, "private_key");
        // The second is the start of a PEM file in Base64.
        ["PRIVATE KEY", "LS0tLS1CRUdJTiBQUklW", read(&lab, "proxies/billing.token")?.trim()]
            .iter()
            .for_each(|secret| assert_omits(&dump, secret));
    }
    lab.cli("inspect dataplane web --type clusters").prints("billing::").await?;
    lab.cli("inspect zoneingress ingress-west --type stats").prints("server.live: 1").await?;
    let services = lab.cli("inspect services").json().await?;
    assert_eq!(services["items"][0]["zones"], json!(["east", "west"]), "{services}");
    lab.cli("inspect meshes").prints("4/4").await?;
    assert_eq!(lab.cli("inspect tp allow-all").json().await?["total"], 4);
    lab.cli("describe dp web").prints("Online").await?;

    lab.kill("billing-dp").await?;
    let unreachable =
        || lab.cli("inspect dataplane billing --type stats").fails(1, "not connected");
    eventually("the proxy is reported as disconnected", unreachable).await?;
    lab.finish()
}

#[tokio::test]
async fn supports_the_habits_of_kubectl() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1).manifests(&[])).await?;
    let policies = POLICIES.replace("name: all", "name: all\nlabels: {team: shop}");
    lab.cli("diff -f -").stdin(&policies).prints("+ type: MeshTimeout").await?;
    apply(&lab, &policies, "").ok().await?;
    assert_eq!(lab.cli("diff -f -").stdin(&policies).ok().await?.stdout, "");
    let names = lab.cli("--mesh default get mt,timeouts -o name").ok().await?.stdout;
    assert_eq!(names, "meshtimeout/all\nmeshtimeout/by-name\ntimeout/legacy\n");
    assert_eq!(lab.cli("get all -o name").ok().await?.stdout.lines().count(), 3);
    let wide = lab.cli("get mt -l team=shop -o wide").prints("team=shop").await?;
    assert_omits(&wide.stdout, "by-name");
    lab.cli("get mt -l team!=shop").fails(2, "only KEY=VALUE").await?;
    assert_contains(
        &lab.cli("-v get meshtimeout/all").ok().await?.stderr,
        "/meshtimeouts/all: 200 OK",
    );
    lab.cli("get mt all --at yesterday").fails(1, "").await?;
    assert_eq!(lab.cli("version").json().await?["servers"][0]["product"], "Higuma");

    let edit =
        |editor: &str| lab.cli("edit mt all").env("HIGUMA_EDITOR", editor).env("TMPDIR", lab.dir());
    edit("sed -i s/9s/8s/").prints("updated MeshTimeout all").await?;
    assert_contains(&edit("true").ok().await?.stderr, "nothing was changed");
    edit("sed -i s/8s/soon/").fails(1, "Your version is in").await?;
    let race =
        format!("sed s/8s/7s/ \"$1\" | {} apply -f - && sed -i s/8s/6s/", binary()?.display());
    edit(&race).fails(1, "changed while you edited it").await?;
    let described = lab.cli("describe mt all").prints("idleTimeout: 7s").await?;
    assert_contains(&described.stdout, "Recent changes:");

    lab.cli("delete -f -").stdin(&policies).fails(1, "confirmation required").await?;
    lab.cli("delete -f - --yes").stdin(&policies).prints("deleted Mesh default").await?;

    let config = |args: &str| {
        higuma(&format!("config {args}")).env("HIGUMA_CONFIG", lab.dir().join("contexts"))
    };
    config("current-context").fails(1, "no context is current").await?;
    config("set-context first --server 127.0.0.2").ok().await?;
    config("set-context second --server 127.0.0.3").ok().await?;
    assert_eq!(config("current-context").ok().await?.stdout, "first\n");
    config("get-contexts").prints("second").await?;
    higuma("man --dir").args([lab.dir().join("man")]).ok().await?;
    assert_contains(&read(&lab, "man/higuma-diagnose.1")?, "Follow a call");
    lab.finish()
}
