//! What it costs that nodes show each other certificates: the same writes at globals without and
//! with mTLS, in turn.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

use crate::cluster::NODES;
use crate::load::{self, Asks, Measured};
use crate::{Arguments, higuma, output};

const NAME: &str = "bench";

/// Measures by REST, which users call, at the largest number of clients.
pub(crate) async fn compared(arguments: &Arguments) -> anyhow::Result<()> {
    let clients = arguments.clients.iter().copied().max().context("--clients names none")?;
    let folder = tempfile::Builder::new().prefix("bench-store-").tempdir_in(&arguments.folder)?;
    let pki = certificates(&arguments.higuma, folder.path())?;
    let (mut without, mut with) = (Vec::new(), Vec::new());
    for round in 1..=arguments.rounds {
        output::progress(format!("mTLS between nodes: round {round} of {}", arguments.rounds));
        without.push(once(arguments, clients, |_| Vec::new()).await?);
        with.push(once(arguments, clients, |node| flags(&pki, node)).await?);
    }
    let without = load::median(without).context("no round was measured")?;
    let with = load::median(with).context("no round was measured")?;
    let row = |between: &str, measured: Measured| {
        let millis = |time: std::time::Duration| format!("{:.2}", time.as_secs_f64() * 1e3);
        vec![
            between.to_owned(),
            clients.to_string(),
            format!("{:.0}", measured.per_second),
            format!("{:.2}", measured.per_second / without.per_second),
            millis(measured.p50),
            millis(measured.p99),
        ]
    };
    output::table(
        &["between nodes", "clients", "writes per second by REST", "of plain", "p50 ms", "p99 ms"],
        &[row("plain", without), row("mTLS", with)],
    );
    Ok(())
}

async fn once(
    arguments: &Arguments,
    clients: usize,
    flags: impl Fn(u16) -> Vec<String>,
) -> anyhow::Result<Measured> {
    let folder = tempfile::Builder::new().prefix("bench-store-").tempdir_in(&arguments.folder)?;
    let _globals = higuma::start_with(&arguments.higuma, folder.path(), flags)?;
    higuma::ready().await.context("the globals do not form")?;
    load::fill(higuma::rest_clients(16).await?).await?;
    load::measure(higuma::rest_clients(clients).await?, Asks::Write, arguments.time()).await
}

/// A folder with a CA and a certificate for each node.
fn certificates(higuma: &Path, folder: &Path) -> anyhow::Result<String> {
    let pki = folder.join("pki").display().to_string();
    let nodes: Vec<String> =
        (1..=NODES).map(|node| format!("{node}={}", higuma::host(node))).collect();
    let made = Command::new(higuma)
        .args(["generate", "cluster-tls", "--cluster-name", NAME, "--out", &pki, "--nodes"])
        .arg(nodes.join(","))
        .output()?;
    anyhow::ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    Ok(pki)
}

fn flags(pki: &str, node: u16) -> Vec<String> {
    vec![
        format!("--cluster-name={NAME}"),
        format!("--tls-ca={pki}/ca.pem"),
        format!("--tls-cert={pki}/node-{node}.pem"),
        format!("--tls-key={pki}/node-{node}-key.pem"),
    ]
}
