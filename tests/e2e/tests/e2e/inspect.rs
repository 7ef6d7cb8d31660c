//! `higuma inspect dataplane NAME --policies`.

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
