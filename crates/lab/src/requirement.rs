//! Skipping tests that the machine cannot run.

use std::fs::File;
use std::io::Write as _;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// Returns `Ok(())` from the calling test unless every listed [`Requirement`] is met, as in
/// `require!(Namespaces, Binary("curl"))`. See [`Requirement::should_skip`].
#[macro_export]
macro_rules! require {
    ($($name:ident $(($argument:expr))?),+) => {
        if $($crate::Requirement::$name $(($argument))?.should_skip())||+ {
            return Ok(());
        }
    };
}

/// A capability that not every machine has.
#[derive(Debug, Clone, Copy)]
pub enum Requirement {
    /// Effective user ID 0.
    Root,
    /// Network namespaces with bridges and iptables.
    Namespaces,
    /// User namespaces, which give any user a private network and process tree.
    UserNamespaces,
    /// A reachable Docker daemon and Compose.
    Docker,
    /// What `scripts/cluster` needs to start Kubernetes.
    Kubernetes,
    /// A free, writable loop device.
    LoopDevices,
    /// An executable in `PATH`.
    Binary(&'static str),
}

impl Requirement {
    /// Fails with the reason if the requirement is not met.
    pub fn check(self) -> Result<()> {
        let (description, script) = match self {
            Self::Root => ("root", "test $(id -u) = 0"),
            Self::Namespaces => (
                "network namespaces (root, iproute2 and iptables)",
                "unshare --net sh -c 'ip link add br0 type bridge && iptables -w -t mangle -S'",
            ),
            Self::UserNamespaces => {
                ("user namespaces and iproute2", "unshare -rnpf --mount-proc ip link set lo up")
            }
            Self::Docker => {
                ("Docker with Compose", "timeout 60 docker info && docker compose version")
            }
            Self::Kubernetes => return check_cluster(),
            Self::LoopDevices => ("loop devices (root)", r#"test -w "$(losetup --find)""#),
            Self::Binary(name) => (name, r#"command -v "$0""#),
        };
        let output = Command::new("sh").args(["-c", script, description]).output();
        ensure!(output.context("failed to run sh")?.status.success(), "requires {description}");
        Ok(())
    }

    /// Returns whether the requirement is unmet. If so, appends `test name: reason` to the file
    /// named by `$HIGUMA_SKIPPED`, or else prints it.
    ///
    /// # Panics
    /// Panics instead of skipping if `CI=true`.
    pub fn should_skip(self) -> bool {
        let Err(reason) = self.check() else { return false };
        let line = format!("{}: {reason:#}\n", std::thread::current().name().unwrap_or("test"));
        assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "cannot skip in CI: {line}");
        let append =
            |path| File::options().append(true).create(true).open(path)?.write_all(line.as_bytes());
        if !matches!(std::env::var_os("HIGUMA_SKIPPED").map(append), Some(Ok(()))) {
            let _ = write!(std::io::stderr(), "skipped {line}");
        }
        true
    }
}

/// Asks `scripts/cluster`, which names the requirement that is not met.
fn check_cluster() -> Result<()> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/cluster");
    let output = Command::new(script).arg("check").output();
    let output = output.context("failed to run scripts/cluster")?;

    let reason = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", reason.trim().trim_start_matches("cluster: "));
    Ok(())
}
