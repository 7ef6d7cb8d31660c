//! MeshIdentity and MeshTrust.

use higuma_e2e::*;

use crate::support::{Authority, ExecExt as _};

const ID: &str = "spiffe://default.east.mesh.local/workload/web";

/// Returns the manifests of the guide, in order.
fn steps() -> Vec<&'static str> {
    let guide = include_str!("../../../../docs/guides/identity.md");
    guide.split("```").filter_map(|block| block.strip_prefix("yaml\n")).collect()
}

async fn client_certificate(lab: &Lab) -> Result<String> {
    let response = lab.upstream("web", "billing")?.get("/?headers").await?.ok()?.json()?;
    Ok(response["headers"]["x-forwarded-client-cert"].to_string())
}

#[tokio::test]
async fn many_tags_do_not_enlarge_requests() -> Result<()> {
    let with_tags = |mut workload: Workload| {
        for number in 0..50 {
            workload = workload.tag(&format!("a.example.com/tag-{number:02}"), &"v".repeat(60));
        }
        workload.tag("zulu", &"z".repeat(90))
    };
    let topology = Topology::new()
        .zone("east", 1)
        .workload("east", with_tags(Workload::new("web").upstream("billing")))
        .workload("east", with_tags(Workload::new("billing")));
    let lab = Lab::loopback(topology).await?;

    let header = client_certificate(&lab).await?;
    ensure!(header.trim_matches('"').len() <= 3 << 10, "it has {} bytes", header.len());
    let (own, callers) = header.split_once(";Hash=").context("it has no hash")?;
    assert_eq!(own, "\"By=spiffe://default/billing");
    ensure!(callers.contains(";URI=spiffe://default/web;"), "{callers}");
    ensure!(callers.contains(";URI=kuma://kuma.io/zone/east"), "{callers}");
    ensure!(!callers.contains("zulu"), "{callers}");

    // Policies still see a tag that the application does not.
    let caller = json!({"kind": "MeshSubset", "tags": {"zulu": "z".repeat(90)}});
    let abort = json!({"http": [{"abort": {"httpStatus": 418, "percentage": 100}}]});
    let spec = json!({"from": [{"targetRef": caller, "default": abort}]});
    lab.apply(&json!({"type": "MeshFaultInjection", "name": "a", "spec": spec}).to_string())
        .await?;
    assert_eq!(lab.upstream("web", "billing")?.get("/").await?.status, 418);
    lab.finish()
}

#[tokio::test]
async fn settings_that_require_mtls_are_not_confirmed_without_it() -> Result<()> {
    let lab = Lab::loopback(Topology::new().zone("east", 1)).await?;
    lab.apply("type: Mesh\nname: plain\n").await?;

    let tls = |conf: Value| {
        let spec = json!({"rules": [{"default": conf}]});
        json!({"type": "MeshTLS", "mesh": "plain", "name": "a", "spec": spec})
    };
    let routing = |field: &str| json!({"type": "Mesh", "name": "plain", "routing": {field: true}});
    for document in [
        tls(json!({"mode": "Strict"})),
        tls(json!({"tlsVersion": {"min": "TLS13"}})),
        routing("zoneEgress"),
        routing("defaultForbidMeshExternalServiceAccess"),
    ] {
        let applied = lab.apply(&document.to_string()).await;
        let error = applied.err().with_context(|| format!("{document} is confirmed"))?;
        ensure!(format!("{error:#}").contains("because mesh plain has no mTLS: set"), "{error:#}");
    }
    lab.apply(&tls(json!({"mode": "Permissive"})).to_string()).await?;
    lab.finish()
}

#[tokio::test]
async fn mesh_moves_to_identities_under_load() -> Result<()> {
    require!(Binary("curl"));
    let topology = Topology::new().globals(1).zone("east", 1).zone("west", 1).ingress("west");
    let topology = topology.workload("east", Workload::new("web").upstream("billing"));
    let lab = Lab::loopback(topology.workload("west", Workload::new("billing"))).await?;
    let [create, select, remove_mtls, permission, trust] = steps()[..] else {
        bail!("the guide has changed")
    };
    let (load, inbound) = (
        Load::start(&lab, &[("web", "billing"); 2])?,
        lab.endpoint("web", "billing", port::INBOUND)?,
    );
    let migrate = async {
        lab.apply(create).await?;
        ensure!(!client_certificate(&lab).await?.contains(ID));
        lab.apply(select).await?;
        // Open connections keep their certificates for a while.
        eventually("web presents its ID", || async {
            let certificate = client_certificate(&lab).await?;
            ensure!(certificate.contains(ID), "{certificate}");
            Ok(())
        })
        .await?;
        lab.apply(remove_mtls).await?;
        lab.apply(permission).await?;
        load.wait_for("web", "billing", 50).await
    };
    let plaintext = async {
        let mut ticks = ticker(std::time::Duration::from_millis(100));
        while inbound.get("/").await.is_err() {
            ticks.tick().await;
        }
    };
    tokio::select! {
        result = migrate => result?,
        () = plaintext => bail!("the inbound accepted plaintext"),
    }
    load.finish().await?;
    let progress = lab.rest("west")?.get("/meshes/default/mtls-progress/default").await?.json()?;
    ensure!(progress["trusts"] == json!(["identity.main"]), "{progress}");
    lab.cli("delete meshidentity main --yes").fails(1, "would turn off").await?;
    check_trust(&lab, trust).await?;
    lab.finish()
}

async fn check_trust(lab: &Lab, manifest: &str) -> Result<()> {
    let ca = Authority::new()?;
    let pem = serde_json::to_string(&ca.0.pem())?;
    let (before, _) = manifest.split_once("pem:").context("the guide has changed")?;
    let anyone = json!({"type": "MeshTrafficPermission", "name": "mesh",
        "spec": {"from": [{"targetRef": {"kind": "Mesh"}, "default": {"action": "Allow"}}]}});
    lab.apply(&format!("{before}pem: {{value: {pem}}}\n---\n{anyone}")).await?;
    let url = format!("https://{}:{}/", lab.address("billing")?, port::INBOUND);
    let [reports, other] =
        ["reports", "other"].map(|path| format!("spiffe://partner.example.com/{path}"));
    for (uris, status) in [
        (&[&*reports][..], "200"),
        (&[&*other], "403"),
        (&[&*other, "DNS:spiffe://default/web"], "000"),
        (&[ID], "000"),
        (&[&*other, "spiffe://default/web"], "000"),
        (&[&*other, "kuma://version/v1"], "000"),
    ] {
        let (certificate, key) = ca.issue(uris)?;
        lab.write("client.pem", &(certificate.pem() + &key.serialize_pem()))?;
        let file = lab.dir().join("client.pem").display().to_string();
        eventually(&format!("{uris:?} gets {status}"), || async {
            let args = ["-sko", "/dev/null", "-w", "%{http_code}", "--cert", &file, &url];
            let output = command("curl").args(args).run().await?;
            ensure!(output.stdout == status, "{output}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
