//! Policies that zones and namespaces own, and the limits of their reach.

use higuma_e2e::*;

use crate::support::*;

/// Returns namespaces `shop` and `bank` in east, and a client in west that is also in `shop`.
fn topology() -> Topology {
    let workload = |name, namespace| Workload::new(name).tag("k8s.kuma.io/namespace", namespace);
    Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("east")
        .workload("east", workload("api", "shop").upstream("ledger"))
        .workload("east", workload("web", "shop").upstream("api"))
        .workload("east", workload("ledger", "bank").upstream("api"))
        .workload("west", workload("mobile", "shop").upstream("api").upstream("ledger"))
}

fn kubernetes(kind: &str, name: &str, namespace: &str, spec: &Value) -> String {
    let metadata = json!({"name": name, "namespace": namespace});
    let document =
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec});
    format!("---\n{document}\n")
}

/// Returns a route that redirects requests for `/NAME`.
fn redirect(name: &str, namespace: &str, target: &Value) -> String {
    let filter = json!({"type": "RequestRedirect", "requestRedirect": {"scheme": "https"}});
    let rule = json!({
        "matches": [{"path": {"type": "Exact", "value": format!("/{name}")}}],
        "default": {"filters": [filter]},
    });
    let spec = json!({"to": [{"targetRef": target, "rules": [rule]}]});
    kubernetes("MeshHTTPRoute", name, namespace, &spec)
}

fn service(name: &str) -> Value {
    json!({"kind": "MeshService", "name": name})
}

async fn apply_in_east(lab: &Lab, manifests: &str) -> Result<Output> {
    lab.cli_at("east", "apply --yes -f - --wait --timeout 100s").stdin(manifests).ok().await
}

async fn status(lab: &Lab, from: &str, to: &str, path: &str) -> Result<u16> {
    Ok(lab.upstream(from, to)?.get(path).await?.status)
}

async fn is_redirected(lab: &Lab, from: &str, to: &str, path: &str) -> Result<bool> {
    let response = lab.upstream(from, to)?.get(path).await?;
    ensure!(matches!(response.status, 200 | 302), "{response:?}");
    Ok(response.status == 302)
}

#[tokio::test]
async fn producer_cannot_keep_a_mirrored_request_open() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    wait_for_routes(&lab, &[("ledger", "api")]).await?;

    let headers = json!([
        {"name": "x-envoy-upstream-stream-duration-ms", "value": "3600000"},
        {"name": "x-envoy-retry-on", "value": "5xx,reset"},
    ]);
    let filters = json!([
        {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": headers}},
        {"type": "RequestMirror", "requestMirror": {"backendRef": service("web")}},
    ]);
    let every_path = json!({"path": {"type": "PathPrefix", "value": "/"}});
    let rule = json!({"matches": [every_path], "default": {"filters": filters}});
    let spec = json!({"to": [{"targetRef": service("api"), "rules": [rule]}]});
    apply_in_east(&lab, &kubernetes("MeshHTTPRoute", "mirror", "shop", &spec)).await?;

    lab.pause("web-app")?;
    assert_eq!(status(&lab, "ledger", "api", "/").await?, 200);
    eventually("the mirrored request has timed out, and is not retried", || async {
        let stats = lab.envoy_stats("ledger", "web.upstream_rq_").await?;
        ensure!(stats["cluster.web.upstream_rq_max_duration_reached"] == 1, "{stats:?}");
        ensure!(stats["cluster.web.upstream_rq_retry"] == 0, "{stats:?}");
        ensure!(stats["cluster.web.upstream_rq_active"] == 0, "{stats:?}");
        Ok(())
    })
    .await?;
    lab.resume("web-app")?;
    lab.finish()
}

#[tokio::test]
async fn policies_stay_within_their_zone_and_namespace() -> Result<()> {
    let lab = Lab::loopback(topology()).await?;
    let calls = [("api", "ledger"), ("web", "api"), ("ledger", "api"), ("mobile", "api")];
    wait_for_routes(&lab, &calls).await?;
    wait_for_routes(&lab, &[("mobile", "ledger")]).await?;

    lab.kill("global").await?;
    apply_in_east(&lab, &redirect("zone", "kuma-system", &service("api"))).await?;
    assert!(is_redirected(&lab, "web", "api", "/zone").await?);
    lab.start("global").await?;
    wait_output(&lab, "get meshhttproute zone", "east").await?;
    lab.cli("delete meshhttproute zone --yes").fails(1, "belongs to zone east").await?;

    let in_shop = json!({"kind": "MeshService", "name": "api", "namespace": "shop"});
    let in_bank = json!({"kind": "MeshService", "name": "ledger", "namespace": "bank"});
    let routes = [
        redirect("bank-client", "bank", &in_shop),
        redirect("shop-client", "shop", &in_bank),
        redirect("foreign", "shop", &service("ledger")),
        redirect("producer", "shop", &service("api")),
    ];
    apply_in_east(&lab, &routes.concat()).await?;
    // West receives the transaction as a whole, and after the first policy.
    wait_eq("the producer's route", true, async || {
        is_redirected(&lab, "mobile", "api", "/producer").await
    })
    .await?;
    lab.cli_at("west", "wait").ok().await?;
    for (from, to, path, expected) in [
        ("ledger", "api", "/zone", true),
        ("mobile", "api", "/zone", false),
        ("ledger", "api", "/producer", true),
        ("ledger", "api", "/bank-client", true),
        ("web", "api", "/bank-client", false),
        ("api", "ledger", "/shop-client", true),
        ("mobile", "ledger", "/shop-client", false),
        ("api", "ledger", "/foreign", false),
        ("mobile", "ledger", "/foreign", false),
    ] {
        assert_eq!(is_redirected(&lab, from, to, path).await?, expected, "{from} → {to}{path}");
    }

    check_same_name_in_two_namespaces(&lab).await?;
    check_lifecycle(&lab).await?;
    lab.finish()
}

async fn check_same_name_in_two_namespaces(lab: &Lab) -> Result<()> {
    let callers = |namespace, action| {
        let from = json!({"targetRef": {"kind": "Mesh"}, "default": {"action": action}});
        kubernetes("MeshTrafficPermission", "callers", namespace, &json!({"from": [from]}))
    };
    let output = apply_in_east(lab, &(callers("bank", "Deny") + &callers("shop", "Allow"))).await?;
    output.assert_stdout("created MeshTrafficPermission callers.shop");
    assert_contains(&output.stderr, "now denied in mesh default: api → ledger");
    assert_omits(&output.stderr, "→ api");
    assert_eq!(status(lab, "api", "ledger", "/").await?, 403);
    assert_eq!(status(lab, "web", "api", "/").await?, 200);
    let exported = lab.cli_at("east", "get meshtrafficpermissions -o kubernetes").ok().await?;
    let output = apply_in_east(lab, &exported.stdout).await?;
    output.assert_stdout("unchanged MeshTrafficPermission callers.bank");
    Ok(())
}

async fn check_lifecycle(lab: &Lab) -> Result<()> {
    lab.restart("west").await?;
    lab.cli_at("west", "get meshhttproute producer.shop").prints("east").await?;
    lab.cli_at("east", "delete meshhttproute producer.shop --yes").ok().await?;
    wait_eq("the deleted route", false, async || {
        is_redirected(lab, "mobile", "api", "/producer").await
    })
    .await?;
    wait_output(lab, "get meshtrafficpermission callers.bank", "east").await?;
    let before = lab.cli("history").json().await?["items"][1]["version"].clone();
    let rollback = lab.cli(&format!("rollback --mesh default --to {before} --yes"));
    rollback.fails(1, "belong to another control plane").await.map(drop)
}
