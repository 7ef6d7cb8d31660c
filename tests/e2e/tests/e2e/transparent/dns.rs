//! The agent's DNS proxy, in front of dnsmasq.

use higuma_e2e::*;
use tokio::process::Child;

use super::{assert_refused, dig, instance, resolve};

pub(super) fn dnsmasq(
    lab: &Lab,
    node: &str,
    flags: impl IntoIterator<Item = String>,
) -> Result<Child> {
    let common = "--keep-in-foreground --no-resolv --no-hosts --conf-file= --pid-file= --user=root \
                  --bind-interfaces";
    Ok(lab.exec(node, "dnsmasq").args(common.split(' ')).args(flags).into_command()?.spawn()?)
}

#[tokio::test]
async fn mesh_names_are_local_and_other_queries_are_forwarded() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("curl"), Binary("dig"), Binary("dnsmasq"));
    let reachable = json!({"reachableServices": ["api"]});
    let topology = Topology::new()
        .zone("solo", 1)
        .workload("solo", Workload::new("web").transparent_with(reachable))
        .workload("solo", Workload::new("api").transparent())
        .workload("solo", Workload::new("db"))
        .configure("web-dp", Settings::new().flag("--state-dir", "proxies/web-state"));
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    let outer = lab.address("solo")?;
    lab.set_resolv_conf("web", &format!("nameserver {outer}\nsearch wild.test\n"))?;
    // Like systemd-resolved and Docker, api's resolver is on loopback and sends its own queries.
    lab.set_resolv_conf("api", "nameserver 127.0.0.53\n")?;
    let many = (1..=40).map(|host| format!("--host-record=many.test,192.0.2.{host}"));
    let records = [
        "--srv-host=_db._tcp.test,db.test,5432",
        "--txt-record=text.test,hello",
        "--local=/test/",
        "--address=/wild.test/192.0.2.98",
        "--address=/mesh/192.0.2.99",
    ];
    let _outer = dnsmasq(&lab, "solo", many.chain(records.map(String::from)))?;
    let _stub =
        dnsmasq(&lab, "api", ["--listen-address=127.0.0.53".into(), format!("--server={outer}")])?;
    lab.up().await?;

    let vip = resolve(&lab, "web", "api.mesh").await?.to_string();
    resolve(&lab, "api", "web.mesh").await?;
    for node in ["web", "api"] {
        eventually("dnsmasq responds", || async {
            ensure!(dig(&lab, node, "+short text.test TXT").await? == "\"hello\"");
            Ok(())
        })
        .await?;
        for transport in ["+notcp", "+tcp"] {
            let query = async |args: &str| dig(&lab, node, &format!("{transport} {args}")).await;
            assert_eq!(query("+short api.mesh").await?, vip);
            assert_eq!(query("+short _db._tcp.test SRV").await?, "0 0 5432 db.test.");
            assert_eq!(query("+short +ignore many.test").await?.lines().count(), 40);
            for (args, text) in
                [("api.mesh AAAA", "NOERROR"), ("none.mesh", "NXDOMAIN"), ("none.test", "NXDOMAIN")]
            {
                let response = query(args).await?;
                ensure!(response.contains(text) && response.contains("ANSWER: 0"), "{response}");
            }
        }
        let truncated = dig(&lab, node, "+noedns +ignore many.test").await?;
        ensure!(truncated.contains(" tc "), "{truncated}");
    }

    // The application reuses the source port of a query by the proxy's user, and the reverse.
    let from_port = |port| format!("+short -b 0.0.0.0#{port} api.mesh");
    for port in [40_001, 40_002] {
        let as_proxy = || {
            lab.exec("web", "setpriv")
                .args(["--reuid=5678", "dig"])
                .args(from_port(port).split(' '))
                .ok()
        };
        if port % 2 == 0 {
            assert_eq!(dig(&lab, "web", &from_port(port)).await?, vip);
        }
        as_proxy().await?.assert_stdout("192.0.2.99");
        assert_eq!(dig(&lab, "web", &from_port(port)).await?, vip);
    }

    check_other_server(&lab).await?;
    check_names_stay_in_mesh(&lab).await?;
    check_resolver_keeps_tls_without_capture(&lab).await?;

    lab.stop("web-dp").await?;
    check_relay_before_start(&lab).await?;
    lab.kill("remote").await?;
    lab.spawn("web-dp").await?;
    assert_eq!(instance(&lab, "web", "api.mesh").await?, "api");
    lab.finish()
}

/// A local resolver still reaches its server's port for DNS over TLS after `--no-dns`, under restricted passthrough.
async fn check_resolver_keeps_tls_without_capture(lab: &Lab) -> Result<()> {
    let server = format!("{}:853", lab.address("solo")?);
    let args = format!("demo-app --bind {server} --service a --version a --zone a --instance a");
    let _server = lab.exec("solo", binary()?).args(args.split(' ')).into_command()?.spawn()?;
    let spec = json!({"default": {"passthroughMode": "None"}});
    lab.apply(&json!({"type": "MeshPassthrough", "name": "none", "spec": spec}).to_string())
        .await?;

    let install = "install transparent-proxy --proxy-user 5678 --no-persist --no-dns";
    lab.cli_on("api", install).ok().await?;
    assert_eq!(instance(lab, "api", &server).await?, "a");
    assert_refused(lab, "web", &server).await
}

/// Other users' queries work while the agent still resolves `--cp`, because nscd would make that one for it.
async fn check_relay_before_start(lab: &Lab) -> Result<()> {
    let run = "dp run --service web --transparent --cp absent.test:5678";
    let agent = lab.exec("web", "setpriv").args(["--reuid=5678"]).args([binary()?]);
    let mut agent = agent.args(run.split(' ')).into_command()?.spawn()?;

    eventually("a query is relayed", || async {
        ensure!(dig(lab, "web", "+short text.test TXT").await? == "\"hello\"");
        Ok(())
    })
    .await?;
    Ok(agent.kill().await?)
}

/// A server answers the queries addressed to it, and gains mesh names once it is the host's resolver.
async fn check_other_server(lab: &Lab) -> Result<()> {
    let _server = dnsmasq(lab, "db", ["--txt-record=text.test,other".to_owned()])?;
    let server = lab.address("db")?;
    for transport in ["+notcp", "+tcp"] {
        let query = format!("+short {transport} @{server} text.test TXT");
        let answer = eventually("a server responds", || dig(lab, "web", &query)).await?;
        assert_eq!(answer, "\"other\"");
    }

    let original = lab.exec("web", "cat").args(["/etc/resolv.conf"]).ok().await?.stdout;
    lab.set_resolv_conf("web", &format!("{original}nameserver {server}\n"))?;
    resolve(lab, "web", &format!("@{server} api.mesh")).await?;
    Ok(())
}

const PUBLIC_NAMES: &str = "
type: VirtualOutbound
name: public
selectors: [{match: {kuma.io/service: db}}]
conf: {host: '{{.s}}.wild.test', port: '80', parameters: [{name: s, tagKey: kuma.io/service}]}
";

/// The upstream server has a wildcard record, which must not get the calls to an unreachable service.
async fn check_names_stay_in_mesh(lab: &Lab) -> Result<()> {
    let lookup = async |name: &str| dig(lab, "web", &format!("+short +search {name}")).await;
    let resolves_to = async |prefix: &str| {
        eventually(&format!("db.wild.test is in {prefix}"), || async {
            ensure!(lookup("db.wild.test").await?.starts_with(prefix));
            Ok(())
        })
        .await
    };
    assert_eq!([lookup("other").await?, lookup("db.mesh").await?], ["192.0.2.98", ""]);
    lab.apply(PUBLIC_NAMES).await?;
    resolves_to("2").await?;
    let vip = lookup("db.wild.test").await?;
    assert_refused(lab, "web", "db.wild.test").await?;
    lab.stop("db-dp").await?;
    // Another name is allocated only after the zone has processed the removal.
    lab.apply(&PUBLIC_NAMES.replace("public", "later").replace(": db", ": api")).await?;
    eventually("api has a public name", || async {
        ensure!(lookup("api.wild.test").await?.starts_with('2'));
        Ok(())
    })
    .await?;
    assert_eq!(lookup("db.wild.test").await?, vip);
    lab.cli_at("solo", "delete virtualoutbound public --yes").ok().await?;
    resolves_to("192.").await
}
