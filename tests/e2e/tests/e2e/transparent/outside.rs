//! Calls to servers outside the mesh.

use higuma_e2e::*;

use super::{assert_refused, instance};

#[tokio::test]
async fn only_declared_destinations_leave_the_mesh() -> Result<()> {
    require!(Namespaces, Binary("curl"));
    let topology =
        Topology::new().zone("east", 1).workload("east", Workload::new("web").transparent());
    let lab = Lab::namespaces(topology).await?;
    let (host, mut servers) = (lab.address("remote-east")?, Vec::new());
    for port in 7001..=7004 {
        let args = format!(
            "demo-app --bind {host}:{port} --service a --version a --zone a --instance {port}"
        );
        servers.push(
            lab.exec("remote-east", binary()?).args(args.split(' ')).into_command()?.spawn()?,
        );
        instance(&lab, "web", &format!("http://{host}:{port}")).await?;
    }
    let matches = json!([{"type": "IP", "value": host, "port": 7001, "protocol": "tcp"}]);
    let documents = [
        json!({"type": "MeshPassthrough", "name": "a", "spec": {"default": {"appendMatch": matches}}}),
        json!({"type": "ExternalService", "name": "a", "networking": {"address": format!("{host}:7002")}, "tags": {"kuma.io/service": "legacy"}}),
        json!({"type": "MeshExternalService", "name": "shop", "spec": {"match": {"port": 80, "protocol": "http"}, "endpoints": [{"address": host, "port": 7003}]}}),
    ];
    lab.apply(&documents.map(|document| format!("---\n{document}\n")).concat()).await?;
    for (url, expected) in [
        (format!("{host}:7001"), "7001"),
        (format!("{host}:7002"), "7002"),
        ("legacy.mesh".to_owned(), "7002"),
        ("shop.extsvc.mesh.local".to_owned(), "7003"),
    ] {
        ensure!(instance(&lab, "web", &format!("http://{url}")).await? == expected, "{url}");
    }
    for port in [7003, 7004] {
        assert_refused(&lab, "web", &format!("http://{host}:{port}")).await?;
    }
    lab.cli("get meshexternalservice shop -o yaml").ok().await?.assert_stdout("ip: \"242.");
    lab.finish()
}
