//! The chained CNI plugin, which redirects a pod's traffic without a privileged container (ADR 0119).
//!
//! ```text
//! node agent ──installs──► plugin ◄──ADD, with the pod's annotations── container runtime
//!     │                      └──► nft, in the pod's network namespace
//!     └──repairs──► a pod that was created without the plugin, and waits in `higuma cni wait`
//! ```
//!
//! The plugin needs neither the agent nor the API server.

mod bundle;
mod conflist;
pub mod plugin;
mod repair;

use std::convert::Infallible;
use std::fs::{File, Permissions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use higuma_serve::Tasks;

pub use repair::{WaitArgs, wait};

/// The plugin's type in a network configuration, and so its file name.
const PLUGIN: &str = "higuma-cni";
/// Every running agent has a shared lock on this file. Two run during an upgrade.
const AGENTS_LOCK: &str = ".higuma-agents.lock";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Flags of `higuma cni run`.
#[derive(Args, Clone, Debug)]
pub struct RunArgs {
    /// Directory of the CNI plugins, which must have the same path as on the node
    #[arg(long, value_name = "DIR", default_value = "/opt/cni/bin")]
    bin_dir: PathBuf,
    /// Directory of the network configurations
    #[arg(long, value_name = "DIR", default_value = "/etc/cni/net.d")]
    net_dir: PathBuf,
    /// Directory of the pods' network namespaces
    #[arg(long, value_name = "DIR", default_value = "/var/run/netns")]
    netns_dir: PathBuf,
    /// File that exists while the plugin is in the network configuration
    #[arg(long, value_name = "FILE", default_value = "/tmp/ready")]
    ready_file: PathBuf,
}

/// Keeps the plugin installed until a signal. The last agent to exit removes it from the network
/// configuration. Its files stay, because a runtime may call it to delete an existing pod.
///
/// # Errors
/// Fails if a directory is not writable, or if the copy of the plugin does not run.
pub async fn run(args: RunArgs) -> Result<()> {
    set_readiness(&args.ready_file, false)?;
    let lock = File::create(args.bin_dir.join(AGENTS_LOCK))
        .with_context(|| format!("failed to write to {}", args.bin_dir.display()))?;
    lock.lock_shared()?;

    let result = Tasks::new().unless_stopped(serve(&args)).await;

    lock.unlock()?;
    if lock.try_lock().is_ok() {
        conflist::remove_plugin(&args.net_dir)?;
        tracing::info!("removed the plugin from the network configuration");
    }
    match result? {
        Some(Err(error)) => Err(error),
        _ => Ok(()),
    }
}

async fn serve(args: &RunArgs) -> Result<Infallible> {
    bundle::install(&args.bin_dir).await.context("failed to install the plugin")?;

    let program = args.bin_dir.join(PLUGIN);
    tokio::select! {
        result = keep_installed(args) => result,
        result = repair::run(&args.netns_dir, &program) => result,
    }
}

/// Restores the plugin's files and its entry, which the installer of another plugin may overwrite.
async fn keep_installed(args: &RunArgs) -> Result<Infallible> {
    let mut reported = None;
    loop {
        if let Err(error) = plugin::verify(&args.bin_dir.join(PLUGIN)).await {
            tracing::warn!("installing the plugin again: {error:#}");
            bundle::install(&args.bin_dir).await.context("failed to install the plugin")?;
        }

        let status = conflist::add_plugin(&args.net_dir, &args.bin_dir);
        let status = status.map_err(|error| format!("{error:#}"));
        if reported.as_ref() != Some(&status) {
            set_readiness(&args.ready_file, status.is_ok())?;
            match &status {
                Ok(path) => tracing::info!("the plugin is chained in {}", path.display()),
                Err(reason) => tracing::warn!("the plugin is not chained: {reason}"),
            }
            reported = Some(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn set_readiness(file: &Path, is_ready: bool) -> Result<()> {
    let context = || format!("failed to update {}", file.display());
    if is_ready {
        std::fs::write(file, "").with_context(context)?;
    } else if file.exists() {
        std::fs::remove_file(file).with_context(context)?;
    }
    Ok(())
}

/// Replaces a file atomically and durably. A partial file would stop all new pods of the node.
fn replace_file(path: &Path, content: &[u8], permissions: Permissions) -> Result<()> {
    let directory = path.parent().context("expected the path of a file")?;
    let mut file = tempfile::NamedTempFile::new_in(directory)?;
    file.write_all(content)?;
    file.as_file().set_permissions(permissions)?;
    file.as_file().sync_all()?;

    // A file cannot be executed while it is open for writing.
    file.into_temp_path().persist(path)?;
    File::open(directory)?.sync_all()?;
    Ok(())
}
