//! The manifests in `examples/` and in the policy guides.

use higuma_e2e::*;

#[tokio::test]
async fn every_example_applies() -> Result<()> {
    let topology =
        Topology::new().globals(1).zone("east", 1).ingress("east").spare().egress("east").spare();
    let lab = Lab::loopback(topology.manifests(&[])).await?;
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let readme = std::fs::read_to_string(dir.join("README.md"))?;
    let entries = dir.read_dir()?.map(|entry| Ok(entry?.file_name().display().to_string()));
    let mut names = entries.collect::<Result<Vec<_>>>()?;
    names.retain(|name| name != "README.md");
    names.sort_by_key(|name| (name != "mesh.yaml", name.clone()));
    assert_eq!(names[0], "mesh.yaml");

    for name in names {
        assert!(readme.contains(&format!("]({name})")), "README.md does not link to {name}");
        let manifest = std::fs::read_to_string(dir.join(&name))?;
        if let Some(role @ ("ingress" | "egress")) =
            name.strip_prefix("zone-").and_then(|it| it.strip_suffix(".yaml"))
        {
            let address = lab.address(role)?.to_string();
            lab.write(
                &format!("proxies/{role}-east.yaml"),
                &manifest.replace("10.1.0.2", &address),
            )?;
            lab.start(role).await?;
            wait_for_ok(&lab.rest("east")?, &format!("/zone{role}es/{role}-1")).await?;
        } else {
            let is_zonal = name.starts_with("dataplane") || name == "mesh-service.yaml";
            let cluster = if is_zonal { "east" } else { "global" };
            lab.cli_at(cluster, "apply -f -").stdin(&manifest).ok().await.context(name)?;
            wait_for_ok(&lab.rest("east")?, "/meshes/default").await?;
        }
    }
    lab.finish()
}

#[tokio::test]
async fn every_manifest_in_policy_guides_applies() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1).manifests(&[MTLS_MESH])).await?;
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/guides");
    for guide in [
        "policies.md",
        "routing.md",
        "retries-and-timeouts.md",
        "access-logs.md",
        "resilience.md",
        "observability.md",
        "proxy-patches.md",
        "external-services.md",
    ] {
        let text = std::fs::read_to_string(dir.join(guide))?;
        let manifests: Vec<_> =
            text.split("```").filter_map(|b| b.strip_prefix("yaml\n")).collect();
        assert!(!manifests.is_empty(), "{guide} has no manifest");
        for manifest in manifests {
            lab.cli("apply --yes -f -").stdin(manifest).ok().await.context(guide)?;
        }
    }
    lab.finish()
}
