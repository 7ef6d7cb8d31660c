//! `higuma diagnose`, `plan` and `check`, compared with what real Envoys do.

use std::collections::{BTreeMap, BTreeSet};

use higuma_e2e::*;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::io::AsyncWriteExt as _;

use crate::support::*;

const DENY: &str = "
type: MeshTrafficPermission
name: lockdown
spec:
  targetRef: {kind: MeshService, name: api}
  from: [{targetRef: {kind: MeshService, name: web}, default: {action: Deny}}]
";

const ROUTE_TO_NOTHING: &str = "
type: MeshHTTPRoute
name: canary
spec:
  to:
  - targetRef: {kind: MeshService, name: api}
    rules:
    - matches: [{path: {type: PathPrefix, value: /}}]
      default: {backendRefs: [{kind: MeshServiceSubset, name: api, tags: {version: v9}}]}
";

const SLOW: &str = "
type: MeshFaultInjection
name: slow
spec: {from: [{targetRef: {kind: Mesh}, default: {http: [{delay: {value: 9s, percentage: 100}}]}}]}
---
type: MeshTimeout
name: impatient
spec: {to: [{targetRef: {kind: Mesh}, default: {http: {requestTimeout: 100ms}}}]}
";

const RATE_LIMIT: &str = "
type: MeshRateLimit
name: stingy
spec:
  targetRef: {kind: MeshService, name: api}
  rules: [{default: {local: {http: {requestRate: {num: 1, interval: 1h}}}}}]
";

/// Waits until a call fails and `diagnose` names `cause`. Returns the failing step.
async fn broken(lab: &Lab, (from, to): (&str, &str), cause: &str) -> Result<Value> {
    let outbound = lab.upstream(from, to)?;
    eventually(&format!("{from} cannot call {to} because of {cause}"), || async {
        ensure!(outbound.get("/").await.and_then(Response::ok).is_err(), "the call succeeds");
        let output = lab.cli(&format!("diagnose {from} {to} -o json")).exits(1).await?;
        let diagnosis: Value = serde_json::from_str(&output.stdout)?;
        let mut steps = diagnosis["steps"].as_array().into_iter().flatten();
        let step = steps.find(|step| step["status"] == "fail").context("no step fails")?;
        ensure!(step["cause"] == cause && step["fix"].is_string(), "{diagnosis:#}");
        Ok(step.clone())
    })
    .await
}

async fn works(lab: &Lab, to: &str) -> Result<()> {
    eventually(&format!("web calls {to}"), || async {
        lab.upstream("web", to)?.get("/").await?.ok()?;
        lab.cli(&format!("diagnose web {to}")).prints("The call would succeed").await.map(drop)
    })
    .await
}

#[tokio::test]
async fn names_the_policy_or_application_that_breaks_a_call() -> Result<()> {
    let web = ["api", "apj", "cache"].into_iter().fold(Workload::new("web"), Workload::upstream);
    let topology =
        Topology::new().globals(1).zone("east", 3).workload("east", Workload::new("api"));
    let lab = Lab::loopback(topology).await?;
    lab.add("east", web)?;
    lab.start("web").await?;
    works(&lab, "api").await?;

    for (policy, cause, hop, name) in [
        (DENY, "permissionDenied", "permission", "lockdown"),
        (ROUTE_TO_NOTHING, "noBackend", "route", "canary"),
        (SLOW, "faultInjected", "limits", "slow"),
        (RATE_LIMIT, "rateLimited", "limits", "stingy"),
    ] {
        apply(&lab, policy, "--wait --reason experiment").ok().await?;
        let step = broken(&lab, ("web", "api"), cause).await?;
        assert_eq!([&step["hop"], &step["policy"]["name"]], [hop, name], "{step}");
        assert_eq!(
            [&step["changed"]["who"], &step["changed"]["reason"]],
            ["localhost admin", "experiment"]
        );
        lab.cli("delete -f - --wait").stdin(policy).prints("deleted").await?;
        works(&lab, "api").await?;
    }

    let step = broken(&lab, ("web", "apj"), "unknownName").await?;
    assert_contains(&step["fix"].to_string(), "did you mean api?");

    lab.kill("api-app").await?;
    broken(&lab, ("web", "api"), "deadApplication").await?;
    lab.start("api-app").await?;
    works(&lab, "api").await?;

    lab.add("east", Workload::new("cache").without_app())?;
    let listener = lab.local("cache", port::APP)?.listen()?;
    let not_http = async {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"-ERR unknown command\r\n").await;
        }
    };
    let check = async {
        lab.start("cache").await?;
        broken(&lab, ("web", "cache"), "wrongProtocol").await
    };
    tokio::select! { () = not_http => bail!("the listener failed"), result = check => result? };

    // Another process takes an outbound's port after the agent has checked it, so Envoy cannot bind it.
    lab.add("east", Workload::new("job").upstream("api").without_app())?;
    lab.pause("east")?;
    lab.spawn("job").await?;
    eventually("the agent has started", || async {
        lab.log("job")?.find("starting proxy").context("not yet")
    })
    .await?;
    let listener = lab.upstream("job", "api")?.listen()?;
    lab.resume("east")?;
    let refuse = async { while listener.accept().await.is_ok() {} };
    let check = async {
        broken(&lab, ("job", "api"), "configurationRejected").await?;
        wait_check(&lab, "proxies", "job").await
    };
    tokio::select! { () = refuse => bail!("the listener failed"), result = check => result? };
    lab.finish()
}

/// Waits until the check `name` of `higuma check` does not pass, and mentions `text`.
async fn wait_check(lab: &Lab, name: &str, text: &str) -> Result<()> {
    eventually(&format!("check {name} reports {text}"), || async {
        let output = lab.cli("check --fail-on-warnings -o json").exits(1).await?;
        let report: Value = serde_json::from_str(&output.stdout)?;
        let mut checks = report["checks"].as_array().into_iter().flatten();
        let check = checks.find(|check| check["name"] == name).context("no such check")?;
        ensure!(check["status"] != "pass" && check.to_string().contains(text), "{report:#}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn names_the_zone_or_credential_that_breaks_a_call() -> Result<()> {
    let lab = Lab::loopback(single_global_demo(1)).await?;
    let route = ("web", "billing");
    works(&lab, "billing").await?;
    wait_output(&lab, "check --fail-on-warnings", "All checks passed").await?;
    lab.apply(&DENY.replace("api", "biling")).await?;
    wait_check(&lab, "policies", "did you mean billing?").await?;
    lab.cli("check").prints("there are warnings").await?;

    lab.stop("ingress-west").await?;
    assert_eq!(broken(&lab, route, "noIngress").await?["hop"], "ingress");
    wait_check(&lab, "ingresses", "west").await?;
    lab.start("ingress-west").await?;
    works(&lab, "billing").await?;

    let token = read(&lab, "proxies/billing.token")?;
    let expiring =
        lab.cli(EXPIRING_TOKEN).args([lab.dir().join("pki/signing-key.pem")]).ok().await?.stdout;
    lab.stop("billing-dp").await?;
    lab.write("expiring.token", &expiring)?;
    let issued = std::time::Instant::now();
    eventually("the token has expired", || async {
        (issued.elapsed().as_secs() >= 2).then_some(()).context("not yet")
    })
    .await?;
    lab.configure("billing-dp", Settings::new().flag("--dataplane-token-file", "expiring.token"))?;
    lab.spawn("billing-dp").await?;
    broken(&lab, route, "expiredCredential").await?;
    wait_check(&lab, "credentials", "billing").await?;
    lab.kill("billing-dp").await?;
    lab.write("expiring.token", &token)?;
    lab.start("billing-dp").await?;
    works(&lab, "billing").await?;

    // A zone answers alone for its own services, and admits that it cannot see into the other.
    lab.kill("global").await?;
    lab.cli_at("east", "diagnose web web").fails(1, "hop dns").await?;
    let output = lab.cli_at("east", "diagnose web billing").exits(6).await?;
    assert_contains(&output.stdout, "web reaches the ingress of zone west");
    lab.cli_at("east", "inspect dataplane web --type stats").prints("cluster.billing").await?;
    lab.cli_at("east", "plan -f -").stdin(&DENY.replace("api", "backend")).prints("DENIED").await?;
    lab.start("global").await?;

    for process in ["remote-west", "ingress-west", "billing-dp", "backend-v2-dp"] {
        lab.kill(process).await?;
    }
    broken(&lab, route, "zoneDown").await?;
    wait_check(&lab, "zones", "west").await?;
    lab.finish()
}

const EXPIRING_TOKEN: &str = "generate dataplane-token --mesh default --name billing --valid-for 1s --key-name lab --signing-key";

/// The services of the random policies, each with its zone and version.
const SERVICES: [(&str, &str, &str); 3] =
    [("a", "east", "v1"), ("b", "east", "v2"), ("c", "west", "v1")];

fn random_target(random: &mut StdRng) -> Value {
    let (service, zone, version) = SERVICES.choose(random).copied().unwrap_or_default();
    match random.random_range(0..5) {
        0 => json!({"kind": "Mesh"}),
        1 => json!({"kind": "MeshSubset", "tags": {"version": version}}),
        2 => json!({"kind": "MeshSubset", "tags": {"kuma.io/zone": zone}}),
        3 => json!({"kind": "MeshServiceSubset", "name": service, "tags": {"version": "v1"}}),
        _ => json!({"kind": "MeshService", "name": service}),
    }
}

/// Returns three permissions, and a route that may send `/moved` with a header to another service.
fn random_policies(random: &mut StdRng) -> String {
    let mut documents = Vec::new();
    for name in ["p0", "p1", "p2"] {
        let from: Vec<_> = (0..random.random_range(1..=3))
            .map(|_| {
                let action = ["Allow", "Allow", "Deny", "AllowWithShadowDeny"].choose(random);
                json!({"targetRef": random_target(random), "default": {"action": action}})
            })
            .collect();
        let spec = json!({"targetRef": random_target(random), "from": from});
        documents.push(json!({"type": "MeshTrafficPermission", "name": name, "spec": spec}));
    }
    let mut service = |names: &[&str]| json!({"kind": "MeshService", "name": names.choose(random)});
    let (to, backend) = (service(&["a", "b", "c"]), service(&["a", "b", "c", "missing"]));
    let header = json!({"name": "x-canary", "value": (["yes", "too", "yes,too"].choose(random))});
    let matches = json!([{"path": {"type": "PathPrefix", "value": "/moved"}, "headers": [header]}]);
    let rules = json!([{"matches": matches, "default": {"backendRefs": [backend]}}]);
    let spec =
        json!({"targetRef": random_target(random), "to": [{"targetRef": to, "rules": rules}]});
    documents.push(json!({"type": "MeshHTTPRoute", "name": "moved", "spec": spec}));
    json!({"items": documents}).to_string()
}

type Pair = (&'static str, &'static str);

fn pairs() -> impl Iterator<Item = Pair> {
    SERVICES
        .iter()
        .flat_map(|from| SERVICES.iter().map(|to| (from.0, to.0)))
        .filter(|(from, to)| from != to)
}

/// Returns whether Envoy lets a request through, once `diagnose` predicts the same.
async fn agreed(lab: &Lab, (from, to): Pair, path: &str) -> Result<bool> {
    eventually(&format!("diagnose predicts {from} to {to}{path}"), || async {
        let request = hyper::Request::get(path)
            .header("x-canary", "yes")
            .header("x-canary", "too")
            .body(String::new())?;
        let response = async { lab.upstream(from, to)?.http().await?.send(request).await }.await;
        // The demo application answers 404 for a path that it does not know.
        let passes = response.as_ref().is_ok_and(|it| matches!(it.status, 200 | 404));
        let args = format!(
            "diagnose {from} {to} --path {path} --header x-canary:yes --header x-canary:too"
        );
        lab.cli(&args).exits(i32::from(!passes)).await.with_context(|| format!("{response:?}"))?;
        Ok(passes)
    })
    .await
}

async fn agrees_on_random_policies(seed: u64, rounds: usize) -> Result<()> {
    let mut topology =
        Topology::new().globals(1).zone("east", 1).zone("west", 1).ingress("east").ingress("west");
    for (name, zone, version) in SERVICES {
        let upstreams = pairs().filter(|(from, _)| *from == name).map(|(_, to)| to);
        let workload =
            upstreams.fold(Workload::new(name).tag("version", version), Workload::upstream);
        topology = topology.workload(zone, workload);
    }
    let lab = Lab::loopback(topology).await?;
    lab.cli("delete tp allow-all --wait").ok().await?;
    let mut allowed: BTreeMap<Pair, bool> = pairs().map(|pair| (pair, false)).collect();
    let (mut random, mut changes) = (StdRng::seed_from_u64(seed), BTreeSet::new());
    for round in 0..rounds {
        let policies = random_policies(&mut random);
        let plan = lab.cli("plan -f -").stdin(&policies).json().await?;
        lab.apply(&policies).await?;
        for pair in pairs() {
            let context = || format!("seed {seed}, round {round}, {pair:?}: {policies}");
            agreed(&lab, pair, "/moved/x").await.with_context(context)?;
            let now = agreed(&lab, pair, "/").await.with_context(context)?;
            let actual = (allowed.insert(pair, now) != Some(now)).then_some(now);
            // A call with a reason is broken on some route, which need not be that of `/`.
            let calls = plan["calls"].as_array().into_iter().flatten();
            let mut calls = calls.filter(|call| call["reason"].is_null());
            let planned = calls.find(|call| call["from"] == pair.0 && call["to"] == pair.1);
            assert_eq!(
                planned.and_then(|call| call["allowed"].as_bool()),
                actual,
                "{}\n{plan}",
                context()
            );
            changes.extend(actual);
        }
    }
    assert_eq!(changes.len(), 2, "calls must become both allowed and denied");
    lab.finish()
}

#[tokio::test]
async fn diagnose_and_plan_agree_with_envoy() -> Result<()> {
    agrees_on_random_policies(1, 8).await
}

#[tokio::test]
async fn plan_shows_the_traffic_that_a_shadow_policy_would_deny() -> Result<()> {
    let lab = Lab::loopback(single_global_demo(1)).await?;
    let shadow =
        DENY.replace("api", "billing").replace("spec:", "labels: {kuma.io/effect: shadow}\nspec:");
    let load = Load::start(&lab, &[("web", "billing")])?;
    lab.apply(&shadow).await?;
    let denies =
        || lab.cli("plan --shadow --fail-on-denied-traffic").fails(1, "calls that have traffic");
    let text = eventually("the plan knows the traffic", denies).await?.stdout;
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in [
        "MeshTrafficPermission lockdown",
        "billing (west)",
        "default web billing DENIED",
        "requests/s",
    ] {
        assert_contains(&words, expected);
    }
    lab.cli("plan --delete -").stdin(ALLOW_ALL).prints("DENIED").await?;
    lab.cli("plan -f - --fail-on-denied-traffic")
        .stdin(ALLOW_ALL)
        .prints("0 proxies reconfigured")
        .await?;

    let route = ROUTE_TO_NOTHING.replace("api", "billing");
    let egress = format!("{MTLS_MESH}routing: {{zoneEgress: true}}\n");
    for (change, reason) in [
        (&*route, "no reachable instance"),
        (&egress, "requires a zone egress"),
        (&mesh("default"), "no reachable instance"),
    ] {
        let output = lab.cli("plan -f - --fail-on-denied-traffic").stdin(change).exits(1).await?;
        assert_contains(&output.stdout, reason);
    }
    // A zone's own policy reaches the global control plane, which knows the callers of all zones.
    lab.cli("delete mtp lockdown").ok().await?;
    lab.cli_at("west", "apply -f -")
        .stdin(
            &shadow.replace("shadow}", "shadow, kuma.io/origin: zone}").replace("lockdown", "own"),
        )
        .ok()
        .await?;
    eventually("the plan has the zone's policy", || {
        lab.cli("plan --shadow").prints("own (zone west)")
    })
    .await?;
    denies().await?;

    // Traffic reports do not write to the store.
    let version = async || anyhow::Ok(lab.cli("inspect cluster").json().await?["version"].clone());
    let (before, graph) = (version().await?, lab.rest("global-1")?);
    let edges = async || {
        anyhow::Ok(graph.get("/meshes/default/_graph").await?.ok()?.json()?["edges"].take())
    };
    let first = edges().await?;
    eventually("a new report arrives", || async {
        lab.upstream("web", "backend")?.get("/").await?;
        edges().await.and_then(|now| (now != first).then_some(()).context("unchanged"))
    })
    .await?;
    assert_eq!(version().await?, before);
    load.finish().await?;
    lab.finish()
}

mod long {
    #[tokio::test]
    async fn diagnose_and_plan_agree_with_envoy() -> anyhow::Result<()> {
        super::agrees_on_random_policies(rand::random(), 100).await
    }
}
