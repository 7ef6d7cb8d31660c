//! Supervision of a real Envoy: startup, readiness, draining, shutdown, exit reports and parent
//! death.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use crate::support::{
    self, STARTED, TIMEOUT, binary, helper_command, start, static_bootstrap, wait_until_exited,
    wait_until_ready,
};
use higuma_dp::AdminError;
use higuma_testkit::{free_addr, poll_until};
use serde_json::json;

const DRAIN_TIME: Duration = Duration::from_secs(1);

#[tokio::test]
async fn starts_serves_drains_and_stops() {
    let (admin, listener) = (free_addr(), free_addr());
    let dir = tempfile::tempdir().expect("tempdir");
    let bootstrap = static_bootstrap(admin, listener);
    let mut envoy = start(&binary().await, &bootstrap, admin, Some(dir.path()), DRAIN_TIME);
    let pid = envoy.id();
    wait_until_ready(&envoy).await;
    assert!(envoy.admin().ready(true).await.is_err(), "no LDS update was received");
    assert!(tokio::net::TcpStream::connect(listener).await.is_ok());
    let mode = |path: &std::path::Path| {
        use std::os::unix::fs::PermissionsExt as _;
        std::fs::metadata(path).expect("metadata").permissions().mode() & 0o777
    };
    let private = std::fs::read_dir(dir.path()).expect("read dir").next().expect("one");
    let private = private.expect("entry").path();
    assert_eq!((mode(&private), mode(&private.join("bootstrap.json"))), (0o700, 0o600));

    let started = std::time::Instant::now();
    envoy.drain(DRAIN_TIME).await;
    assert!(started.elapsed() >= DRAIN_TIME, "Envoy exited before the drain time");
    let closed = || async { tokio::net::TcpStream::connect(listener).await.is_err() };
    poll_until("a closed listener", TIMEOUT, closed, |closed| *closed).await.expect("closed");
    let status = envoy.stop().await.expect("stopped");
    assert!(status.success(), "{status}");
    wait_until_exited(pid).await;
    assert_eq!(std::fs::read_dir(dir.path()).expect("read dir").count(), 0, "leaked files");
}

#[tokio::test]
async fn readiness_waits_for_lds() {
    let (admin, listener) = (free_addr(), free_addr());
    let dir = tempfile::tempdir().expect("tempdir");
    let file = dir.path().join("lds.json");
    let mut bootstrap = static_bootstrap(admin, listener);
    let fields = bootstrap.as_object_mut().expect("object");
    let mut resource = fields.remove("static_resources").expect("listeners")["listeners"][0].take();
    resource["@type"] = "type.googleapis.com/envoy.config.listener.v3.Listener".into();
    let lds = json!({"lds_config": {"path_config_source": {"path": file}, "initial_fetch_timeout": "0.1s"}});
    fields.insert("dynamic_resources".to_owned(), lds);
    // With an invalid file, Envoy starts without listeners, as it does after a fetch timeout.
    std::fs::write(&file, "{").expect("write");
    let envoy = start(&binary().await, &bootstrap, admin, None, DRAIN_TIME);
    assert!(envoy.is_dynamic());
    let readiness = || envoy.admin().ready(true);
    let expected = Err(AdminError::NoListeners);
    let readiness =
        poll_until("LIVE without listeners", TIMEOUT, readiness, |ready| *ready == expected).await;
    assert_eq!(readiness, Ok(expected));

    // Envoy watches for the file to be moved into place.
    let next = dir.path().join("next.json");
    std::fs::write(&next, json!({"resources": [resource]}).to_string()).expect("write");
    std::fs::rename(&next, &file).expect("rename");
    wait_until_ready(&envoy).await;
    assert!(tokio::net::TcpStream::connect(listener).await.is_ok());
}

#[tokio::test]
async fn unexpected_exit_reports_last_log_lines() {
    let admin = free_addr();
    let mut bootstrap = static_bootstrap(admin, free_addr());
    bootstrap["static_resources"]["listeners"][0]["address"] = "nonsense".into();
    let mut envoy = start(&binary().await, &bootstrap, admin, None, DRAIN_TIME);
    let exit =
        tokio::time::timeout(TIMEOUT, envoy.exited()).await.expect("Envoy exits").expect("status");
    let report = exit.to_string();
    assert!(report.starts_with("Envoy exited (exit status: 1); last log lines:\n"), "{report}");
    assert!(report.contains("address"), "{report}");
    // `exited` is idempotent, and `stop` succeeds after an exit.
    assert_eq!(envoy.exited().await.expect("status"), exit);
    assert_eq!(envoy.stop().await.expect("status"), exit.status);
}

#[tokio::test]
async fn reports_killed_envoy() {
    let admin = free_addr();
    let bootstrap = static_bootstrap(admin, free_addr());
    let mut envoy = start(&binary().await, &bootstrap, admin, None, DRAIN_TIME);
    wait_until_ready(&envoy).await;
    support::signal(envoy.id(), "KILL");
    let exit =
        tokio::time::timeout(TIMEOUT, envoy.exited()).await.expect("Envoy exits").expect("status");
    assert!(exit.to_string().starts_with("Envoy exited (signal: 9 (SIGKILL))"), "{exit}");
}

#[tokio::test]
async fn fails_if_admin_address_is_in_use() {
    let admin = free_addr();
    let binary = binary().await;
    let first = start(&binary, &static_bootstrap(admin, free_addr()), admin, None, DRAIN_TIME);
    wait_until_ready(&first).await;
    let mut second = start(&binary, &static_bootstrap(admin, free_addr()), admin, None, DRAIN_TIME);
    let exit =
        tokio::time::timeout(TIMEOUT, second.exited()).await.expect("Envoy exits").expect("status");
    assert!(!exit.status.success(), "{exit}");
    first.stop().await.expect("stopped");
}

#[tokio::test]
async fn drop_kills_envoy() {
    let admin = free_addr();
    let bootstrap = static_bootstrap(admin, free_addr());
    let dir = tempfile::tempdir().expect("tempdir");
    let envoy = start(&binary().await, &bootstrap, admin, Some(dir.path()), DRAIN_TIME);
    let pid = envoy.id();
    drop(envoy);
    wait_until_exited(pid).await;
    assert_eq!(std::fs::read_dir(dir.path()).expect("read dir").count(), 0, "leaked files");
}

/// Subprocess entry point for the test below. Does nothing in a normal test run.
#[tokio::test]
async fn parent_helper() {
    let Some(args) = support::helper_args() else { return };
    let admin = free_addr();
    let bootstrap = static_bootstrap(admin, free_addr());
    let dir = std::path::Path::new(&args[0]);
    let mut envoy = start(&binary().await, &bootstrap, admin, Some(dir), DRAIN_TIME);
    wait_until_ready(&envoy).await;
    println!("{STARTED}{}", envoy.id());
    envoy.exited().await.expect("status");
}

#[tokio::test]
async fn exits_when_parent_is_killed() {
    // A killed process cannot remove its own files.
    let dir = tempfile::tempdir().expect("tempdir");
    let args = [dir.path().to_str().expect("UTF-8")];
    let mut parent = helper_command("envoy::parent_helper", &args);
    let mut parent = parent.stdout(Stdio::piped()).spawn().expect("spawn");
    let output = BufReader::new(parent.stdout.take().expect("piped"));
    let line = output.lines().map(|line| line.expect("text")).find(|line| line.contains(STARTED));
    let line = line.expect("the parent starts an Envoy");
    let (_, pid) = line.split_once(STARTED).expect("found above");
    let pid = pid.parse().expect("a process id");
    assert!(support::is_alive(pid));
    parent.kill().expect("kill");
    parent.wait().expect("wait");
    wait_until_exited(pid).await;
}
