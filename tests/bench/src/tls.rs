//! Overhead of mTLS between global nodes, measured by alternating runs with and without it.

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;

use crate::cluster::NODES;
use crate::load::{self, Measurement, Op};
use crate::{Args, higuma, output};

const NAME: &str = "bench";

/// Compares REST write throughput at the highest client count.
pub(crate) async fn compare(args: &Args) -> anyhow::Result<()> {
    let clients = args.clients.iter().copied().max().context("--clients is empty")?;
    let dir = tempfile::Builder::new().prefix("bench-store-").tempdir_in(&args.folder)?;
    let pki = certificates(&args.higuma, dir.path())?;
    let (mut plaintext, mut mtls) = (Vec::new(), Vec::new());
    for round in 1..=args.rounds {
        output::progress(format!("mTLS between nodes: round {round} of {}", args.rounds));
        plaintext.push(run_round(args, clients, |_| Vec::new()).await?);
        mtls.push(run_round(args, clients, |node| flags(&pki, node)).await?);
    }
    let plaintext = load::median(plaintext).context("no round was measured")?;
    let mtls = load::median(mtls).context("no round was measured")?;
    let row = |transport: &str, measured: Measurement| {
        let millis = |time: std::time::Duration| format!("{:.2}", time.as_secs_f64() * 1e3);
        vec![
            transport.to_owned(),
            clients.to_string(),
            format!("{:.0}", measured.per_second),
            format!("{:.2}", measured.per_second / plaintext.per_second),
            millis(measured.p50),
            millis(measured.p99),
        ]
    };
    output::table(
        &[
            "peer transport",
            "clients",
            "REST writes per second",
            "vs. plaintext",
            "p50 ms",
            "p99 ms",
        ],
        &[row("plaintext", plaintext), row("mTLS", mtls)],
    );
    Ok(())
}

async fn run_round(
    args: &Args,
    clients: usize,
    flags: impl Fn(u16) -> Vec<String>,
) -> anyhow::Result<Measurement> {
    let dir = tempfile::Builder::new().prefix("bench-store-").tempdir_in(&args.folder)?;
    let _globals = higuma::start_with(&args.higuma, dir.path(), flags)?;
    higuma::ready().await.context("the global cluster failed to bootstrap")?;
    load::fill(higuma::rest_clients(16).await?).await?;
    load::measure(higuma::rest_clients(clients).await?, Op::Write, args.duration()).await
}

/// Generates a CA and node certificates, and returns their directory.
fn certificates(higuma: &Path, dir: &Path) -> anyhow::Result<String> {
    let pki = dir.join("pki").display().to_string();
    let nodes: Vec<String> =
        (1..=NODES).map(|node| format!("{node}={}", higuma::host(node))).collect();
    let output = Command::new(higuma)
        .args(["generate", "cluster-tls", "--cluster-name", NAME, "--out", &pki, "--nodes"])
        .arg(nodes.join(","))
        .output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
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
