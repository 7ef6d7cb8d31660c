//! The `higuma lab` command.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

use higuma_e2e::*;

use crate::support::*;

/// A directory and a `--base` that no other lab uses.
struct Fixture {
    dir: PathBuf,
    base: u8,
    _guards: (TcpListener, tempfile::TempDir),
}

impl Fixture {
    fn new() -> Result<Self> {
        let bind = |base, host| TcpListener::bind((Ipv4Addr::new(127, base, 0, host), 5680)).ok();
        let reserve = |base| Some((base, bind(base, 254).filter(|_| bind(base, 1).is_some())?));
        let (base, reservation) = (128..192).find_map(reserve).context("no free base")?;
        let parent = tempfile::tempdir()?;
        Ok(Self { dir: parent.path().join("lab"), base, _guards: (reservation, parent) })
    }

    fn lab(&self, args: &str) -> Exec {
        higuma(&format!("lab {args} --dir")).args([&self.dir])
    }

    fn up(&self, flags: &str) -> Exec {
        self.lab(&format!("up --base 127.{} {flags}", self.base))
    }

    fn open(&self) -> Result<Lab> {
        Lab::open(&self.dir)?.context("no lab")
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = self.open().and_then(Lab::destroy);
    }
}

#[tokio::test]
async fn up_ends_with_working_mesh() -> Result<()> {
    let fixture = Fixture::new()?;
    let up = fixture.up("--replicas 3").ok().await?;
    let lab = fixture.open()?;
    let billing = lab.upstream("web", "billing")?;
    assert_eq!(billing.get("/").await?.instance()?, "billing");
    up.assert_stdout("remote-west-3").assert_stdout(&format!("curl {}", billing.address));
    fixture.lab("start billing-2").ok().await?.assert_stdout("billing-2-app,billing-2-dp");

    fs::write(fixture.dir.join("notes"), "")?;
    fixture.lab("down").ok().await?;
    assert!(billing.connect().await.is_err(), "Envoy outlived the lab");
    assert_eq!(fs::read_dir(&fixture.dir)?.count(), 1, "only the user's file remains");
    fixture.up("").exits(1).await?.assert_stderr("is not empty");
    fixture.lab("down").exits(1).await?.assert_stderr("start one with `higuma lab up`");
    assert_eq!(fs::read_dir(&fixture.dir)?.count(), 1, "a rejected directory is unchanged");

    // Another program's state file does not make the directory a lab.
    fs::write(fixture.dir.join("state.json"), "{}")?;
    fs::create_dir(fixture.dir.join("data"))?;
    fixture.lab("down").fails(1, "state.json").await?;
    assert!(["notes", "state.json", "data"].iter().all(|name| fixture.dir.join(name).exists()));
    Ok(())
}

#[tokio::test]
async fn survives_leader_kill_and_restart() -> Result<()> {
    let fixture = Fixture::new()?;
    let up = || fixture.up("--globals-only");
    up().ok().await?.assert_stdout("global-3").assert_stdout("The lab is up");
    up().exits(1).await?.assert_stderr("already running");
    fixture.lab("kill nothing").exits(2).await?.assert_stderr("global-1, global-2");
    fixture.lab("start global-1").exits(1).await?.assert_stderr("already running");

    let lab = fixture.open()?;
    let leader = lab.leader("global").await?;
    fixture.lab("kill").args([&leader]).ok().await?;
    fixture.lab("status").ok().await?.assert_stdout("exited");
    fixture.lab("kill").args([&leader]).exits(1).await?.assert_stderr("not running");
    let write = || lab.cli("apply -f -").stdin("type: Mesh\nname: after").ok();
    eventually("a write succeeds", write).await?;
    assert_ne!(lab.leader("global").await?, leader);
    fixture.lab("start").args([&leader]).ok().await?;
    let index = usize::try_from(lab.node(&leader)?.id().context("no ID")?)? - 1;
    eventually("the node catches up", || async {
        let cluster = lab.cli("inspect cluster").json().await?;
        ensure!(cluster["members"][index]["lag"] == 0, "{cluster}");
        Ok(())
    })
    .await?;

    fixture.lab("kill global-1 --signal stop").ok().await?;
    fixture.lab("down --keep-data").ok().await?;
    lab.cli("get meshes").exits(3).await?;
    let certificate = read(&lab, "pki/node-3.pem")?;
    up().ok().await?;
    assert_eq!(read(&lab, "pki/node-3.pem")?, certificate);
    assert_eq!(mode(&lab, "pki/node-3-key.pem")?, 0o600);
    lab.cli("get meshes").ok().await?.assert_stdout("after");
    fixture.lab("down").ok().await?;
    assert!(!fixture.dir.exists());
    Ok(())
}

#[tokio::test]
async fn failed_start_reports_cause_and_stops_everything() -> Result<()> {
    let fixture = Fixture::new()?;
    let up = || fixture.up("--globals-only");
    for base in ["127.0", "10.1", "127", "127.256", "127.1.2"] {
        fixture.lab(&format!("up --base {base}")).exits(2).await?.assert_stderr("127.1 to 127.255");
    }
    let busy = TcpListener::bind((Ipv4Addr::new(127, fixture.base, 0, 2), 5680))?;
    up().exits(1).await?.assert_stderr("global-2 cannot listen on").assert_stderr("--base");
    drop(busy);

    up().ok().await?;
    fixture.lab("down --keep-data").ok().await?;
    let data = fixture.dir.join("data/global-2");
    fs::remove_dir_all(&data)?;
    fs::write(&data, "not a directory")?;
    let output = up().exits(1).await?;
    output.assert_stderr("global-2 exited during startup").assert_stderr("data/global-2");
    output.assert_stderr("lab/logs");
    assert!(!fixture.lab("status").ok().await?.stdout.contains("running"));
    fixture.lab("up --base 127.127").exits(1).await?.assert_stderr("other addresses");
    Ok(())
}
