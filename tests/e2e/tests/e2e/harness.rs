//! Guarantees of the harness that other tests rely on.

use higuma_e2e::*;

#[tokio::test]
async fn load_and_streams_detect_outages() -> Result<()> {
    let topology = Topology::new()
        .zone("east", 3)
        .workload("east", Workload::new("web").upstream("api"))
        .workload("east", Workload::new("api"));
    let lab = Lab::loopback(topology).await?;
    lab.apply(&manifest::route("api", "version", &[("v1", 100)])).await?;
    let load = Load::start(&lab, &[("web", "api")])?;
    let streams = Streams::start(&lab, "east", &["east"]).await?;
    assert_eq!(lab.child_pids("api-dp")?.len(), 1);

    lab.kill("api,echo-east").await?;
    assert!(lab.child_pids("api-dp")?.is_empty());
    assert!(load.finish().await.is_err());
    assert!(streams.finish().await.is_err());
    lab.finish()
}

#[tokio::test]
async fn controls_processes_across_handles() -> Result<()> {
    let lab = Lab::loopback(Topology::new().globals(1).spare_globals(1)).await?;
    assert_eq!(lab.leader("global").await?, "global-1");
    assert!(!lab.metrics("global-1").await?.is_empty());
    assert!(lab.partition("global-1", "*").is_err(), "the host's firewall is off limits");
    lab.configure("global-2", Settings::new().switch("--unknown"))?;
    assert!(lab.start("global-2").await.is_err());
    assert_eq!(lab.wait_exit("global-2").await?, Some(2));
    lab.configure("global-2", Settings::new().without("--unknown"))?;
    lab.rejoin_as("global-2", 7)?;
    lab.start("global-2").await?;

    let (dir, pid) = (lab.dir().to_owned(), lab.pid("global-1")?);
    let reopened = Lab::open(&dir)?.context("no lab")?;
    reopened.pause("global-1")?;
    reopened.restart("global-1").await?;
    drop(reopened);
    assert_ne!(lab.pid("global-1")?, pid);
    assert_eq!(lab.status("global-1")?, Status::Running);

    let rest = lab.rest("global-1")?;
    lab.destroy()?;
    assert!(rest.connect().await.is_err() && !dir.exists());
    Ok(())
}

#[tokio::test]
async fn nodes_have_private_resolvers() -> Result<()> {
    require!(Namespaces);
    let topology = Topology::new().zone("east", 1).workload("east", Workload::new("web"));
    let lab = Lab::namespaces(topology).await?;
    let conf = format!("nameserver {}\n", lab.address("east")?);
    lab.set_resolv_conf("web", &conf)?;
    lab.exec("web", "cat").args(["/etc/resolv.conf"]).ok().await?.assert_stdout(&conf);
    assert_ne!(std::fs::read_to_string("/etc/resolv.conf")?, conf);

    let server = lab.endpoint("web", "east", port::DNS)?;
    eventually("web.mesh resolves", || async {
        let response = dns_query(&server, "web.mesh", "A").await?;
        ensure!(response.addresses.len() == 1, "{response:?}");
        Ok(())
    })
    .await?;
    lab.finish()
}

#[tokio::test]
async fn drop_kills_processes() -> Result<()> {
    // Running in a task also checks that the lab's futures are `Send`.
    let task = async {
        let dir = tempfile::tempdir()?;
        let lab = Lab::create(Topology::new().globals(1), Loopback::unique()?, dir.path()).await?;
        lab.up().await?;
        lab.kill(&lab.leader("global").await?).await?;
        lab.restart("global").await?;
        let rest = lab.rest("global")?;
        drop(lab);
        assert!(rest.connect().await.is_err());
        Ok(())
    };
    tokio::task::JoinSet::from_iter([task]).join_all().await.remove(0)
}
