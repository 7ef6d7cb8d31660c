//! Private keys on the disks of a global and a zone, as real processes: found there while they have no
//! secrets key, and in no file afterwards.

#[path = "secrets/import.rs"]
mod import;

use std::fs::{File, read, read_dir};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use higuma_testkit::{loopback, poll_until};

/// Starts and elections on a machine that is busy.
const PATIENCE: Duration = Duration::from_secs(60);
/// In the PEM of every private key.
const PATTERN: &str = "PRIVATE KEY-----";
const GLOBAL: &str = "node-1";
const ZONE: &str = "zone-east";
const ZONE_REST: u16 = 5781;
const MESH: &str = "type: Mesh\nname: default\nmtls:\n  enabledBackend: ca-1\n  backends:\n  - name: \
                    ca-1\n    type: builtin\n";

struct Processes {
    folder: tempfile::TempDir,
    ip: IpAddr,
    running: Vec<(&'static str, Child)>,
}

impl Processes {
    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn higuma(&self, words: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_higuma"));
        command.env("HIGUMA_SERVER", self.ip.to_string()).args(words);
        command.current_dir(self.folder.path()).stdin(Stdio::null());
        command
    }

    fn said(&self, words: &[&str]) -> Result<String, String> {
        let output = self.higuma(words).output().expect("the binary runs");
        let all = [output.stdout, output.stderr].concat();
        let all = String::from_utf8_lossy(&all).into_owned();
        if output.status.success() { Ok(all) } else { Err(all) }
    }

    async fn until(&self, words: &[&str]) -> String {
        let said = async || self.said(words);
        let said = poll_until(&words.join(" "), PATIENCE, said, Result::is_ok).await;
        said.and_then(|said| said).unwrap_or_else(|why| panic!("{why}\n{}", self.logs()))
    }

    fn logs(&self) -> String {
        let log = |name| std::fs::read_to_string(self.path(&format!("{name}.log")));
        [GLOBAL, ZONE].map(|name| log(name).unwrap_or_default()).concat()
    }

    fn start(&mut self, name: &'static str, keys: Option<&str>) {
        let ip = self.ip.to_string();
        let (members, global) = (format!("--members=1={ip}:5684"), format!("--global={ip}:5685"));
        let words: &[&str] = match name {
            GLOBAL => &["global", "run", "--node-id=1", "--cluster-name=prod", &members],
            _ => &[
                "remote",
                "run",
                "--zone=east",
                &global,
                "--rest-port=5781",
                "--https-port=5782",
                "--diagnostics-port=5780",
            ],
        };
        let log = File::create(self.path(&format!("{name}.log"))).expect("a log");
        let mut command = self.higuma(words);
        command.args(["--bind", &ip, "--data-dir", name, "--tls-ca=pki/ca.pem"]);
        command.arg(format!("--tls-cert=pki/{name}.pem"));
        command.arg(format!("--tls-key=pki/{name}-key.pem"));
        command.args(keys.map(|keys| format!("--secrets-key-file={keys}")));
        command.stdout(log.try_clone().expect("a log")).stderr(log);
        self.running.push((name, command.spawn().expect("the binary runs")));
    }

    async fn ended(&mut self) -> Vec<ExitStatus> {
        let mut all = Vec::new();
        for (name, child) in self.running.drain(..) {
            let child = std::cell::RefCell::new(child);
            let looked = async || child.borrow_mut().try_wait().expect("a child");
            let ended = poll_until("its end", PATIENCE, looked, Option::is_some).await;
            all.push(ended.unwrap_or_else(|why| panic!("{name}: {why}")).expect("it ended"));
        }
        all
    }

    async fn stop(&mut self) {
        for (_, child) in &self.running {
            let sent = Command::new("kill").arg(child.id().to_string()).status().expect("kill");
            assert!(sent.success());
        }
        self.ended().await;
    }

    /// The files under a path that hold a private key.
    fn keys_in(&self, name: &str) -> Vec<PathBuf> {
        let mut found = Vec::new();
        search(&self.path(name), &mut found);
        found
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            // One that has ended by itself is what a test waits for.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn search(path: &Path, found: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in read_dir(path).expect("a folder") {
            search(&entry.expect("an entry").path(), found);
        }
    } else if String::from_utf8_lossy(&read(path).expect("a file")).contains(PATTERN) {
        found.push(path.to_owned());
    }
}

#[tokio::test]
async fn no_file_of_globals_and_a_zone_holds_a_private_key() {
    let folder = tempfile::tempdir().expect("tempdir");
    let mut all = Processes { folder, ip: loopback(), running: Vec::new() };
    let (node, zone) = (format!("--nodes=1={}", all.ip), format!("--zones=east={}", all.ip));
    let tls = ["generate", "cluster-tls", "--cluster-name=prod", "--out=pki", &node, &zone];
    all.said(&tls).expect("certificates");
    std::fs::write(all.path("mesh.yaml"), MESH).expect("a file");
    let at_zone = format!("--server={}:{ZONE_REST}", all.ip);
    let token = ["generate", "user-token", "--name=ann", "--valid-for=24h"];

    for name in [GLOBAL, ZONE] {
        all.start(name, None);
    }
    all.until(&["apply", "--yes", "-f", "mesh.yaml"]).await;
    all.until(&token).await;
    all.until(&["get", "mesh", "default", &at_zone]).await;
    assert!(all.until(&["cluster", "status"]).await.contains("Secrets: stored in plain"));
    all.until(&["backup", "plain.backup"]).await;
    all.stop().await;
    for name in [GLOBAL, ZONE, "plain.backup"] {
        assert!(!all.keys_in(name).is_empty(), "what is searched for is found in {name}");
    }

    for (name, keys) in [(GLOBAL, "global.keys"), (ZONE, "zone.keys")] {
        all.said(&["generate", "secrets-key", "--out", keys]).expect("a key");
        all.start(name, Some(keys));
    }
    let said = all.until(&["cluster", "rotate-secrets-key"]).await;
    assert!(said.contains("they were in plain") && said.contains("no node holds"), "{said}");
    let said = all.until(&["cluster", "rotate-secrets-key", &at_zone]).await;
    assert!(said.contains("they were in plain") && said.contains("no node holds"), "{said}");
    all.until(&["token", "rotate-key"]).await;
    all.until(&token).await;
    all.until(&["backup", "new.backup"]).await;
    all.stop().await;
    for name in [GLOBAL, ZONE, "new.backup"] {
        assert_eq!(all.keys_in(name), Vec::<PathBuf>::new(), "{name}");
    }
    let verify = ["restore", "new.backup", "--verify"];
    let said = all.said(&verify).expect("whole");
    assert!(
        said.contains("not read. A restore needs it") && said.contains("Hash        not known")
    );
    let with = [&verify[..], &["--secrets-key-file=global.keys"]].concat();
    let said = all.said(&with).expect("whole");
    assert!(said.contains(": read") && !said.contains("not known"), "{said}");
    let with = [&verify[..], &["--secrets-key-file=zone.keys"]].concat();
    let said = all.said(&with).expect_err("the key of another");
    assert!(said.contains("Put the line that begins with"), "{said}");

    // Neither starts without its key, nor with the other's.
    for (name, keys) in [(GLOBAL, None), (ZONE, Some("global.keys"))] {
        all.start(name, keys);
        assert_eq!(all.ended().await[0].code(), Some(1));
        let said = all.logs();
        assert!(said.contains("encrypted with secrets key"), "{said}");
    }
}
