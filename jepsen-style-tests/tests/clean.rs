//! Verifies with the host's own tools that `higuma-chaos clean` removes everything a killed harness
//! leaks. Requires root and a built `higuma`.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Kills the harness on drop.
struct Harness(Child);

impl Drop for Harness {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn chaos() -> Command {
    Command::new(env!("CARGO_BIN_EXE_higuma-chaos"))
}

fn wait_until<T>(condition: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out after {TIMEOUT:?} waiting for {condition}");
        std::thread::yield_now();
    }
}

/// Returns the host resources that refer to the run or its directory.
fn leftovers(id: &str, dir: &Path) -> Vec<String> {
    let needles = [format!("hgc{id}-"), dir.display().to_string()];
    let stdout_of = |argv: &[&str]| {
        let output =
            Command::new(argv[0]).args(&argv[1..]).output().expect("failed to run the command");
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    let mut text = stdout_of(&["ip", "netns", "list"]);
    text += &stdout_of(&["losetup", "--all"]);
    text += &stdout_of(&["ip", "-o", "link"]);
    text += &std::fs::read_to_string("/proc/mounts").expect("mounts");
    let mut leftovers: Vec<_> = text
        .lines()
        .filter(|line| needles.iter().any(|needle| line.contains(needle)))
        .map(str::to_owned)
        .collect();
    for entry in std::fs::read_dir("/proc").expect("processes").flatten() {
        let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
        let marker = format!("HIGUMA_CHAOS={id}");
        if environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes()) {
            leftovers.push(format!("process {}", entry.file_name().display()));
        }
    }
    leftovers
}

#[test]
fn removes_resources_of_killed_run() {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let out = tempfile::Builder::new().prefix("clean-").tempdir_in(target).unwrap();
    let run = ["run", "--test", "register", "--nemesis", "slow", "--time", "60s", "--seed", "1"];
    let mut command = chaos();
    command.args(run).arg("--out").arg(out.path()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut harness = Harness(command.spawn().unwrap());
    let dir = wait_until("the run directory", || {
        let mut dirs = std::fs::read_dir(out.path()).ok()?.flatten();
        Some(dirs.next()?.path())
    });
    let id = dir.file_name().unwrap().to_str().unwrap().to_owned();
    wait_until("an active fault", || {
        assert!(harness.0.try_wait().unwrap().is_none(), "the harness exited early");
        let faults = std::fs::read_to_string(dir.join("faults.jsonl")).ok()?;
        faults.contains("\"installed\":").then_some(())
    });
    // An active run must not be cleaned up.
    let output = chaos().args(["clean", &id]).output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && message.contains("is still active"), "{message}");
    assert!(leftovers(&id, &dir).len() >= 3 + 4 + 3 + 3, "{:?}", leftovers(&id, &dir));

    harness.0.kill().unwrap();
    harness.0.wait().unwrap();
    assert!(!leftovers(&id, &dir).is_empty(), "SIGKILL should leak resources");
    let output = chaos().args(["clean", &id]).output().unwrap();
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{message}{}", String::from_utf8_lossy(&output.stderr));
    for resource in ["processes", "mount", "namespace", "images"] {
        assert!(message.contains(resource), "{resource}: {message}");
    }
    assert_eq!(leftovers(&id, &dir), [""; 0]);
    assert!(!dir.join("images").exists() && dir.join("logs").exists());
    let again = chaos().args(["clean", &id]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&again.stdout), "nothing to clean up\n");
}
