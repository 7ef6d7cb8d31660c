//! The steps that create the mesh and apply policies.

use std::time::Instant;

use higuma_e2e::*;
use hyper::Request;

use crate::report::{apply, elapsed, measure, note, show, transcript};
use crate::state::{self, envoy_total, roll_out};

pub(crate) async fn start(lab: &Lab) -> Result<()> {
    note("Three global nodes form a Raft cluster and elect a leader. There is no database.");
    let start = Instant::now();
    lab.up().await?;
    state::wait_for_cluster(lab).await?;
    elapsed("Time to start all processes", start);
    show(lab, "inspect cluster").await.map(drop)
}

pub(crate) async fn create_mesh(lab: &Lab) -> Result<()> {
    note("Apply an mTLS mesh that allows all traffic. The waiting proxies join it.");
    let (start, mesh) = (Instant::now(), format!("{MTLS_MESH}---\n{ALLOW_ALL}"));
    apply(lab, "mesh.yaml", &mesh, 0).await?;
    state::wait_until_online(lab).await?;
    elapsed("Time until all proxies were online", start);
    for kind in ["zones", "dataplanes", "zoneingresses"] {
        show(lab, &format!("inspect {kind}")).await?;
    }

    note("Applying it again changes nothing, and invalid resources are rejected.");
    let output = apply(lab, "mesh.yaml", &mesh, 0).await?;
    ensure!(output.stdout.matches("unchanged ").count() == 2, "expected no change, but {output}");
    let typo = MTLS_MESH.replace("type: builtin", "typ: builtin");
    apply(lab, "typo.yaml", &typo, 1).await?.assert_stderr(":7:5: ");
    let inbound = json!({"port": 8000, "servicePort": 8080, "tags": {"kuma.io/service": "web"}});
    let dataplane = json!({
        "type": "Dataplane", "mesh": "default", "name": "web-1",
        "networking": {"address": "192.0.2.1", "inbound": [inbound]},
    });
    let output = apply(lab, "dataplane.json", &dataplane.to_string(), 1).await?;
    output.assert_stderr("zone").assert_stderr("dp run");
    let path = "/meshes/default/dataplanes/web-1";
    let response = lab.rest("global-2")?.request("PUT", path, Some(&dataplane)).await?;
    ensure!(response.status == 405, "expected HTTP 405 for a Dataplane: {response:?}");
    state::version(&response).map(drop)
}

pub(crate) async fn call_across_zones(lab: &Lab) -> Result<()> {
    note("Call billing in west from web in east, over mTLS and through west's zone ingress.");
    let web = lab.local("web", port::APP)?;
    let reply = eventually("web reaches billing", || async {
        let reply = web.get("/call/billing").await?.json()?;
        ensure!(reply["status"] == 200, "{reply}");
        Ok(reply)
    })
    .await?;
    transcript(&format!("curl http://{}/call/billing", web.address), &format!("{reply:#}"));
    let body = &reply["body"];
    ensure!(body["service"] == "billing" && body["zone"] == "west", "wrong responder: {body}");
    for _ in 0..4 {
        ensure!(lab.upstream("web", "billing")?.get("/").await?.instance()? == "billing");
    }
    // Only web has called west so far. The filters exclude Envoy's admin and xDS connections.
    let ingresses = state::select(lab, "west", Role::Ingress)?;
    for (name, nodes, filter) in [
        ("mTLS handshakes at billing's Envoy", "billing", "listener.*ssl.handshake$"),
        ("Connections through west's ingress", &ingresses, "listener.*10001.downstream_cx_total$"),
    ] {
        let count = envoy_total(lab, nodes, filter).await?;
        measure(name, count);
        ensure!(count > 0, "{name}: expected at least one");
    }
    Ok(())
}

pub(crate) async fn split_traffic(lab: &Lab) -> Result<()> {
    // A correct 90/10 split falls outside its range once in 15,000 runs.
    for (tag, field, [first, second], percent, expected) in [
        ("version", "version", ["v1", "v2"], 10, 62..=138),
        ("kuma.io/zone", "zone", ["east", "west"], 100, 1000..=1000),
    ] {
        note(format!("Route {percent}% of the requests for backend to {field} {second}."));
        let route = manifest::route("backend", tag, &[(first, 100 - percent), (second, percent)]);
        roll_out(lab, &format!("split-by-{field}.json"), &route).await?;
        let (mut connection, mut count) = (lab.upstream("web", "backend")?.http().await?, 0);
        for _ in 0..1000 {
            count += u32::from(connection.get("/").await?.ok()?.json()?[field] == second);
        }
        measure(
            "Responses to 1,000 requests",
            format!("{first}: {}, {second}: {count}", 1000 - count),
        );
        ensure!(expected.contains(&count), "expected {expected:?} responses from {second}");
    }
    state::delete(lab, "traffic-route backend").await
}

pub(crate) async fn route_by_header(lab: &Lab) -> Result<()> {
    note("Route requests with the header `x-canary: true` to backend v2, in the other zone.");
    let route = include_str!("../../../../../examples/mesh-http-route.yaml");
    transcript("cat mesh-http-route.yaml", route);
    roll_out(lab, "mesh-http-route.yaml", route).await?;
    let mut connection = lab.upstream("web", "backend")?.http().await?;
    for (header, version, zone) in [(None, "v1", "east"), (Some("true"), "v2", "west")] {
        let mut count = 0;
        for _ in 0..100 {
            let mut request = Request::get("/").body(String::new())?;
            if let Some(value) = header {
                request.headers_mut().insert("x-canary", value.parse()?);
            }
            let reply = connection.send(request).await?.ok()?.json()?;
            count += u32::from(reply["version"] == version && reply["zone"] == zone);
        }
        let name = format!("100 requests {} the header", header.map_or("without", |_| "with"));
        measure(&name, format!("{version} in {zone}: {count}"));
        ensure!(count == 100, "expected every response from {version} in {zone}");
    }
    state::delete(lab, "mesh-http-route backend-canary").await
}

pub(crate) async fn revoke_permission(lab: &Lab) -> Result<()> {
    note("Allow traffic only to billing. The change also applies to open connections.");
    let routes = [("web", "billing", 200), ("web", "backend", 403), ("billing", "backend", 403)];
    let mut connections = Vec::new();
    for (client, service, _) in routes {
        let mut connection = lab.upstream(client, service)?.http().await?;
        connection.get("/").await?.ok()?;
        connections.push(connection);
    }
    roll_out(lab, "billing-only.json", &manifest::permission("billing")).await?;
    for ((client, service, expected), mut connection) in routes.into_iter().zip(connections) {
        let open = connection.get("/").await?.status;
        let new = lab.upstream(client, service)?.get("/").await?.status;
        measure(
            &format!("{client} to {service} (open / new connection)"),
            format!("HTTP {open} / {new}"),
        );
        ensure!(open == expected && new == expected, "expected HTTP {expected}");
    }
    lab.apply(ALLOW_ALL).await.map(drop)
}
