//! `higuma dev`: a loopback-only standalone zone that needs no configuration.
//!
//! The zone uses TLS and tokens like any other. Proxies of the same user find its address and
//! credentials in the [`StateDir`].

mod state_dir;

use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, FromArgMatches as _};
use higuma_lab::{ALLOW_ALL, MTLS_MESH, Network, eventually};
use higuma_model::DEFAULT_MESH;
use serde_json::Value;

use crate::client::address;
use crate::client::context::{Config, Overrides, config_path};
use crate::output::{note, print};
use state_dir::StateDir;

/// Hides routine logs, which would bury the instructions, and messages about leadership, which do
/// not matter with one replica.
pub(crate) const LOG_FILTER: &str =
    "warn,higuma_store::store::admin=error,openraft::raft::api::management=off";
/// The name of the zone and of its token signing key.
const NAME: &str = "dev";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Args)]
#[command(after_help = "\
Example (one terminal per command):
  higuma dev
  higuma dp run --service api --port 8080
  higuma dp run --service web --upstream api:9000
  curl 127.0.0.1:9000

The zone starts with mesh `default`, which uses mTLS and allows all traffic.
Resources and credentials are kept in ~/.local/state/higuma/dev, or under
XDG_STATE_HOME if it is set. Every local user can administer the zone.")]
pub(crate) struct DevArgs {
    /// Delete the resources of earlier runs
    #[arg(long)]
    reset: bool,
    /// Loopback address to listen on
    #[arg(long, value_name = "IP", default_value_t = Ipv4Addr::LOCALHOST)]
    bind: Ipv4Addr,
    /// Port for proxies
    #[arg(long, value_name = "PORT", default_value = "5678")]
    proxy_port: NonZeroU16,
    /// Port of the REST API
    #[arg(long, value_name = "PORT", default_value = "5681")]
    rest_port: NonZeroU16,
    /// Port of the DNS server
    #[arg(long, value_name = "PORT", default_value = "5653")]
    dns_port: NonZeroU16,
}

/// Runs the zone until SIGINT or SIGTERM.
pub(crate) async fn run(args: &DevArgs) -> Result<()> {
    ensure!(
        args.bind.is_loopback(),
        "--bind: {} is not a loopback address; use `higuma remote run` to serve other hosts",
        args.bind
    );
    let dir = StateDir::open()?;
    let lock = dir.lock()?;
    let data = dir.file("data");
    if args.reset && data.exists() {
        std::fs::remove_dir_all(&data)
            .with_context(|| format!("failed to remove {}", data.display()))?;
    }
    dir.create_credentials(args.bind)?;
    dir.token(DEFAULT_MESH)?;
    let announce = async {
        let rest = SocketAddr::from((args.bind, args.rest_port.get()));
        create_mesh(rest).await?;
        let _published = lock.publish((args.bind, args.proxy_port.get()).into())?;
        print_next_steps(rest, &dir)?;
        std::future::pending().await
    };
    tokio::select! {
        // The zone binds its ports when first polled, so no request reaches another process.
        biased;
        result = higuma_remote::run(zone_args(args, &dir)?) => result,
        result = announce => result,
    }
}

/// Points a proxy that has no `--cp` at this user's development zone, once that is running.
pub(crate) async fn join(args: &mut higuma_dp::RunArgs) -> Result<()> {
    args.service.validate(args.bind_outbounds)?;
    let dir = StateDir::open()?;
    if dir.address().is_none() {
        note("waiting for `higuma dev`: start it in another terminal, or select a zone with --cp");
    }
    let address = loop {
        match dir.address() {
            Some(address) => break address,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    args.proxy.cp = vec![address.to_string()];
    args.proxy.tls_ca = Some(dir.file("ca.pem"));
    args.dataplane_token_file = Some(dir.token(&args.service.mesh)?);
    Ok(())
}

fn zone_args(args: &DevArgs, dir: &StateDir) -> Result<higuma_remote::RunArgs> {
    let DevArgs { bind, proxy_port, rest_port, dns_port, .. } = args;
    let flags = format!(
        "dev --zone {NAME} --allow-loopback-addresses --localhost-is-admin --bind {bind} \
         --proxy-port {proxy_port} --rest-port {rest_port} --dns-port {dns_port} \
         --dns-trusted-meshes default --diagnostics-port 0 --https-port 0"
    );
    let files = [
        ("--data-dir", "data"),
        ("--tls-ca", "ca.pem"),
        ("--tls-cert", "zone.pem"),
        ("--tls-key", "zone-key.pem"),
        ("--secrets-key-file", "secrets.keys"),
    ];
    let files = files.into_iter().flat_map(|(flag, name)| [flag.into(), dir.file(name)]);
    // Variables meant for another zone, such as HIGUMA_GLOBAL, must not apply.
    let matches = higuma_remote::RunArgs::augment_args(clap::Command::new(NAME))
        .mut_args(|flag| flag.env(None))
        .try_get_matches_from(flags.split(' ').map(PathBuf::from).chain(files))?;
    let token_key = vec![format!("{NAME}={}", dir.file("public-key.pem").display())];
    Ok(higuma_remote::RunArgs { token_key, ..higuma_remote::RunArgs::from_arg_matches(&matches)? })
}

/// Creates the default mesh and its permission in one transaction, unless the mesh exists.
async fn create_mesh(rest: SocketAddr) -> Result<()> {
    let endpoint = Network::HOST.endpoint(rest);
    let put = |manifest| {
        let resource: Value = serde_saphyr::from_str(manifest)?;
        anyhow::Ok(serde_json::json!({"put": resource}))
    };
    let body = serde_json::json!({"operations": [put(MTLS_MESH)?, put(ALLOW_ALL)?]});
    eventually("the default mesh exists", || async {
        let mut response = endpoint.get("/meshes/default").await?;
        if response.status == 404 {
            response = endpoint.request("POST", "/_transactions", Some(&body)).await?;
        }
        response.ok().map(drop)
    })
    .await
}

fn print_next_steps(rest: SocketAddr, dir: &StateDir) -> Result<()> {
    let select = if is_default_server(rest) == Ok(true) {
        String::new()
    } else {
        format!("  export HIGUMA_SERVER={rest}   # your commands go elsewhere by default\n")
    };
    Ok(print(format!(
        "\
The development zone is ready. Press Ctrl-C to stop it.

  API:    http://{rest}
  GUI:    http://{rest}/gui/
  State:  {}

Add an application that listens on port 8080, and a client, in other terminals:
  higuma dp run --service api --port 8080
  higuma dp run --service web --upstream api:9000

Then call it through the mesh:
  curl 127.0.0.1:9000
{select}  higuma inspect dataplanes",
        dir.file("").display()
    ))?)
}

/// Returns whether client commands without flags go to `rest`.
fn is_default_server(rest: SocketAddr) -> Result<bool, String> {
    let env = |name: &str| std::env::var(name).ok();
    let (server_env, context_env) = (env("HIGUMA_SERVER"), env("HIGUMA_CONTEXT"));
    let overrides = Overrides { server_env, context_env, ..Overrides::default() };
    let target = Config::load(&config_path(env)?)?.target(&overrides)?;
    Ok(target.servers == address::parse_all(&[rest.to_string()])?)
}
