//! Both ends of a call to the plugin, as defined in section 2 of the CNI specification 1.1.0.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::PLUGIN;
use super::bundle::Bundle;
use crate::redirect::pod::PodRules;

/// Makes containerd pass a pod's annotations to the plugin.
pub(super) const ANNOTATIONS_CAPABILITY: &str = "io.kubernetes.cri.pod-annotations";
/// The annotation with a pod's settings, which the injector writes.
const ANNOTATION: &str = "higuma.io/redirect";

const VERSION: &str = "1.1.0";
const SUPPORTED_VERSIONS: [&str; 7] =
    ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", VERSION];
/// The first error code that the specification leaves to plugins.
const ERROR_CODE: u32 = 100;
/// A pod has up to 256 KiB of annotations, which JSON can make six times as long.
const MAX_INPUT_BYTES: u64 = 8 << 20;
/// A call takes milliseconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

fn program() -> PathBuf {
    std::env::args_os().next().unwrap_or_default().into()
}

/// Returns whether this process was started under the plugin's name.
pub fn is_invoked() -> bool {
    program().ends_with(PLUGIN)
}

/// Handles the call in the environment and the standard input, and prints its result or error as JSON.
pub fn main() -> ExitCode {
    let (output, code) = match handle() {
        Ok(None) => return ExitCode::SUCCESS,
        Ok(Some(result)) => (result, ExitCode::SUCCESS),
        Err(error) => {
            let message = format!("{error:#}");
            (json!({"cniVersion": VERSION, "code": ERROR_CODE, "msg": message}), ExitCode::FAILURE)
        }
    };
    match writeln!(std::io::stdout(), "{output}") {
        Ok(()) => code,
        Err(_) => ExitCode::FAILURE,
    }
}

fn handle() -> Result<Option<Value>> {
    match std::env::var("CNI_COMMAND").context("CNI_COMMAND")?.as_str() {
        "ADD" => add().map(Some),
        "VERSION" => {
            Ok(Some(json!({"cniVersion": VERSION, "supportedVersions": SUPPORTED_VERSIONS})))
        }
        // The rules end with their namespace, and the sidecar checks them.
        _ => Ok(None),
    }
}

fn add() -> Result<Value> {
    let input = higuma_files::read_stream(std::io::stdin(), MAX_INPUT_BYTES)?;
    let config: Value = serde_json::from_slice(&input).context("invalid network configuration")?;

    if let Some(settings) = config["runtimeConfig"][ANNOTATIONS_CAPABILITY][ANNOTATION].as_str() {
        let rules =
            PodRules::parse(settings).with_context(|| format!("annotation {ANNOTATION}"))?;
        let program = program();
        let bundle = Bundle::of(&program).context("install the plugin with `higuma cni run`")?;
        let namespace = std::env::var("CNI_NETNS").context("CNI_NETNS")?;

        enter(Path::new(&namespace)).with_context(|| format!("failed to enter {namespace}"))?;
        rules.install(&bundle.loader().to_string_lossy(), &bundle.file("nft").to_string_lossy())?;
    }

    match config.get("prevResult") {
        Some(result) => Ok(result.clone()),
        None => Ok(json!({"cniVersion": config["cniVersion"]})),
    }
}

/// Moves this thread from the node's network namespace to that of a pod.
pub(super) fn enter(namespace: &Path) -> Result<()> {
    let namespace = File::open(namespace)?;
    let own = std::fs::metadata("/proc/self/ns/net")?;
    ensure!(namespace.metadata()?.ino() != own.ino(), "it is the node's own network");

    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
    Ok(())
}

/// Checks that an installed plugin lets a pod outside the mesh start.
pub(super) async fn verify(program: &Path) -> Result<()> {
    let previous = json!({"cniVersion": VERSION, "interfaces": [{"name": "eth0"}]});
    let result = call(program, Path::new(""), &json!({"prevResult": previous})).await?;
    ensure!(result == previous, "{} returned {result}", program.display());
    Ok(())
}

/// Makes an installed plugin redirect the traffic of a network namespace.
pub(super) async fn redirect(program: &Path, namespace: &Path, settings: &str) -> Result<()> {
    let config = json!({"runtimeConfig": {ANNOTATIONS_CAPABILITY: {ANNOTATION: settings}}});
    call(program, namespace, &config).await?;
    Ok(())
}

async fn call(program: &Path, namespace: &Path, config: &Value) -> Result<Value> {
    let mut child = Command::new(program)
        .env("CNI_COMMAND", "ADD")
        .env("CNI_NETNS", namespace)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("failed to run {}", program.display()))?;

    let exchange = async {
        let mut stdin = child.stdin.take().expect("invariant: the input is a pipe");
        stdin.write_all(config.to_string().as_bytes()).await?;
        drop(stdin);
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(CALL_TIMEOUT, exchange).await;
    let output = output.context("the plugin timed out")??;

    // An error can quote a pod's settings.
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "the plugin failed ({}): {text:.500}", output.status);
    Ok(serde_json::from_str(&text)?)
}
