//! Redirection for a pod whose network was created without the plugin, as on a new node.
//!
//! An init container waits for the rules, and offers its settings on an abstract Unix
//! socket. Such a socket belongs to a network namespace, so a pod can ask only for its own rules,
//! and the agent needs no access to the API server.

use std::collections::HashMap;
use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use futures::future::join_all;
use higuma_serve::Tasks;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_INTERVAL, plugin};
use crate::redirect::pod::{MAX_SETTINGS_BYTES, PROXY_UID, PodRules, has_route, wait_for_sidecar};

const SOCKET: &str = "higuma-redirect";
/// How long a silent pod can delay the others.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the work and the log lines that one pod can cause.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Flags of `higuma cni wait`.
#[derive(Args, Clone, Debug)]
pub struct WaitArgs {
    /// The pod's annotation higuma.io/redirect
    #[arg(long, env = "HIGUMA_REDIRECT", value_name = "JSON")]
    settings: String,
}

/// Waits until this pod's traffic is redirected and its sidecar is ready. Needs no privileges.
///
/// # Errors
/// Fails if the settings are invalid, or on a signal.
pub async fn wait(args: WaitArgs) -> Result<()> {
    PodRules::parse(&args.settings).context("invalid settings")?;
    let result = Tasks::new().unless_stopped(wait_for_start(&args.settings)).await?;
    result.context("stopped by a signal")?
}

async fn wait_for_start(settings: &str) -> Result<()> {
    if has_route() {
        tracing::info!("waiting for the container kuma-sidecar: see its log");
        return wait_for_sidecar(PROXY_UID).await;
    }

    tracing::warn!("traffic is not redirected yet: waiting for this node's higuma-cni pod");
    tokio::select! {
        result = wait_for_sidecar(PROXY_UID) => result,
        Err(error) = offer(settings) => Err(error.context("failed to ask for redirection")),
    }
}

async fn offer(settings: &str) -> Result<Infallible> {
    let listener = UnixListener::bind(format!("\0{SOCKET}"))?;
    loop {
        let (mut stream, _) = listener.accept().await?;
        // The agent tries again after a failure.
        drop(timeout(READ_TIMEOUT, stream.write_all(settings.as_bytes())).await);
    }
}

/// Calls the plugin for each pod that waits. Fails if the directory cannot be listed.
pub(super) async fn run(netns_dir: &Path, program: &Path) -> Result<Infallible> {
    let mut attempts: HashMap<PathBuf, Instant> = HashMap::new();
    loop {
        attempts.retain(|_, time| time.elapsed() < RETRY_INTERVAL);

        let entries = std::fs::read_dir(netns_dir)
            .with_context(|| format!("failed to list {}", netns_dir.display()))?;
        let mut requests = Vec::new();
        for entry in entries {
            let namespace = entry?.path();
            if attempts.contains_key(&namespace) {
                continue;
            }
            match connect(&namespace) {
                Ok(socket) => {
                    requests.push(async move { (namespace, read_settings(socket).await) })
                }
                Err(error) => tracing::debug!(?namespace, "no pod waits: {error:#}"),
            }
        }

        for (namespace, settings) in join_all(requests).await {
            let result = match settings {
                Ok(settings) => plugin::redirect(program, &namespace, &settings).await,
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => tracing::info!(?namespace, "redirected a waiting pod"),
                Err(error) => tracing::warn!(?namespace, "failed to redirect a pod: {error:#}"),
            }
            attempts.insert(namespace, Instant::now());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Connects without blocking, from a thread that ends in the namespace.
fn connect(namespace: &Path) -> Result<OwnedFd> {
    let in_namespace = || -> Result<OwnedFd> {
        plugin::enter(namespace)?;

        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new_abstract_name(SOCKET.as_bytes())?)?;
        Ok(socket)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, in_namespace)?;
        thread.join().expect("invariant: the thread does not panic")
    })
}

async fn read_settings(socket: OwnedFd) -> Result<String> {
    let stream = UnixStream::from_std(socket.into())?;
    // Otherwise, any process of a pod outside the mesh could divert the traffic of its other containers.
    let uid = stream.peer_cred()?.uid();
    ensure!(uid == PROXY_UID, "the request is from user {uid}, not {PROXY_UID}");

    let mut settings = String::new();
    let mut stream = stream.take(MAX_SETTINGS_BYTES as u64);
    let read = timeout(READ_TIMEOUT, stream.read_to_string(&mut settings)).await;
    read.context("the pod sent no settings")??;
    Ok(settings)
}
