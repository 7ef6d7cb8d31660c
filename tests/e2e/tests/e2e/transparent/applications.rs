//! Real clients, and the table of application behaviors, through redirected connections.

use higuma_e2e::*;
use higuma_testkit::applications::{Case, Runs, cases};
use tokio::net::TcpListener;

use super::resolve;

const FIRST_PORT: u16 = 7000;

/// Returns a workload with one service per case, named `NAME-PORT`.
fn server(name: &str, ipv6: &str, cases: &[Case]) -> Workload {
    let inbounds = cases.iter().zip(FIRST_PORT..).map(|(case, port)| {
        let tags =
            json!({"kuma.io/service": format!("{name}-{port}"), "kuma.io/protocol": case.protocol});
        json!({"port": port, "address": if case.ipv6 { ipv6 } else { "" }, "tags": tags})
    });
    let redirect = json!({"redirectPortInbound": 15_006, "redirectPortOutbound": 15_001});
    let networking = json!({"address": "$ADDRESS", "inbound": inbounds.collect::<Value>(),
        "transparentProxying": redirect});
    let document =
        json!({"type": "Dataplane", "mesh": "default", "name": name, "networking": networking});
    Workload::new(name).transparent().dataplane(document).without_app()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirection_is_transparent_to_applications() -> Result<()> {
    require!(Namespaces, Binary("nft"), Binary("dig"));
    let cases = cases();
    let topology = Topology::new()
        .globals(1)
        .zone("east", 1)
        .zone("west", 1)
        .ingress("west")
        .workload("east", Workload::new("web").transparent())
        .workload("east", server("near", "fd00::2", &cases))
        .workload("west", server("far", "fd00::3", &cases))
        .manifests(&[MTLS_MESH, ALLOW_ALL]);
    let lab = Lab::temporary(topology, Namespaces::new()?).await?;
    for (node, host) in ["web", "near", "far", "ingress-west"].into_iter().zip(1..) {
        let address = format!("addr add fd00::{host}/64 dev eth0 nodad");
        lab.network(node)?.configure("ip -batch -", &address)?;
    }
    // A host without a proxy stands for a destination outside the mesh.
    let mut applications = Vec::new();
    for node in ["near", "far", "remote-east"] {
        for (case, port) in cases.iter().zip(FIRST_PORT..) {
            let listener =
                lab.network(node)?.enter(|| std::net::TcpListener::bind(("::", port)))?;
            listener.set_nonblocking(true)?;
            applications.push((case, node, port, TcpListener::from_std(listener)?));
        }
    }
    lab.up().await?;

    let mut addresses = Vec::new();
    for (_, node, port, _) in &applications {
        addresses.push(match *node {
            "remote-east" => lab.address(node)?.into(),
            _ => resolve(&lab, "web", &format!("{node}-{port}.mesh")).await?,
        });
    }
    eventually("all services have endpoints", || async {
        for (node, count) in [("web", 2 * cases.len()), ("ingress-west", cases.len())] {
            let healthy = lab.envoy_stats(node, "(near|far)-[0-9]*.membership_healthy$").await?;
            ensure!(healthy.values().sum::<u64>() == count as u64, "{node}: {healthy:?}");
        }
        Ok(())
    })
    .await?;
    lab.apply(&format!("{MTLS_MESH}labels: {{delivered: all}}")).await?;
    let mut runs = Runs::default();
    for ((case, node, port, application), address) in applications.into_iter().zip(addresses) {
        let client = lab.network("web")?.endpoint((address, port)).connect().await?;
        runs.start(case, node, client, application);
    }
    runs.finish().await?;
    lab.finish()
}

mod long {
    use super::*;

    /// Initializes and runs PostgreSQL, which refuses to run as root.
    const POSTGRES: &str = r#"mkdir -m 700 pg && chown nobody pg &&
        run="setpriv --reuid nobody --inh-caps +dac_override --ambient-caps +dac_override" &&
        $run "$0/initdb" --auth trust --username app --no-locale --no-sync pg >/dev/null &&
        echo 'host all all all trust' >> pg/pg_hba.conf &&
        exec $run "$0/postgres" -D pg -h '*' -k '' -c max_connections=10"#;

    #[tokio::test]
    async fn psql_session_survives_zone_restarts() -> Result<()> {
        require!(Namespaces, Binary("nft"), Binary("psql"), Binary("postgres"));
        let inbound = json!({"port": 5432, "tags": {"kuma.io/service": "db"}});
        let document = json!({"type": "Dataplane", "mesh": "default", "name": "db", "networking": {
            "address": "$ADDRESS", "inbound": [inbound],
            "transparentProxying": {"redirectPortInbound": 15_006, "redirectPortOutbound": 15_001},
        }});
        let topology = Topology::new()
            .globals(1)
            .zone("east", 1)
            .zone("west", 1)
            .ingress("west")
            .workload("east", Workload::new("web").transparent())
            .workload("west", Workload::new("db").transparent().dataplane(document).without_app())
            .manifests(&[MTLS_MESH, ALLOW_ALL]);
        let lab = Lab::namespaces(topology).await?;
        let found = command("sh").args(["-c", "dirname $(realpath $(command -v postgres))"]);
        let directory = found.ok().await?.stdout;
        let postgres = lab.exec("db", "sh").args(["-c", POSTGRES, directory.trim()]);
        let _postgres = postgres.into_command()?.spawn()?;
        let psql = |sql: &str| {
            let args = ["--host=db.mesh", "--user=app", "--dbname=postgres", "-tAc", sql];
            lab.exec("web", "psql").args(args).ok()
        };
        eventually("psql connects", || psql("create table released ()")).await?;

        let blocked = psql(
            "do $$ begin while not exists (select from released) loop \
             perform pg_sleep_for('100 ms'); end loop; end $$",
        );
        let restart = async {
            let is_blocked = "select count(*) from pg_stat_activity where query like 'do %'";
            eventually("the query runs", || async {
                ensure!(psql(is_blocked).await?.stdout.trim() == "1");
                Ok(())
            })
            .await?;
            lab.restart("remote").await?;
            lab.apply(&format!("{MTLS_MESH}meshServices: {{mode: Everywhere}}")).await?;
            psql("insert into released default values").await
        };
        tokio::try_join!(blocked, restart)?;
        lab.finish()
    }
}
