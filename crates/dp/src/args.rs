//! Command-line flags for running a proxy. `settings` validates them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use higuma_model::Capabilities;
use higuma_model::spec::TransparentProxying;

use crate::{ClientCertificate, ServiceArgs, VariableError, Variables};

const SHORT_EXAMPLES: &str = "\
Examples (without --cp, the proxy joins `higuma dev`):
  higuma dp run --service api --port 8080
  higuma dp run --service web --upstream api:9000";

const RUN_EXAMPLES: &str = "\
Examples:
  Join `higuma dev` with a server, and a client that calls it at 127.0.0.1:9000:
    higuma dp run --service api --port 8080
    higuma dp run --service web --upstream api:9000

  Join a production zone:
    higuma dp run --service api --port 8080 --protocol http --tag version=v1 \\
      --cp east.internal:5678 --tls-ca ca.pem --dataplane-token-file api.token

  Use one file with `name: web-{{ HOSTNAME }}` on many hosts:
    higuma dp run --dataplane-file web.yaml --dataplane-var HOSTNAME \\
      --cp east.internal:5678 --tls-ca ca.pem --dataplane-token-file web.token

  Make `curl http://billing.mesh/` work in a container, using the zone's DNS:
    docker run --cap-add NET_ADMIN --dns 10.1.0.1 … \\
      higuma dp run --service web --bind-outbounds --cp east.internal:5678 …";

/// Flags of `higuma dp run`.
#[derive(Args, Clone, Debug)]
#[command(after_help = SHORT_EXAMPLES, after_long_help = RUN_EXAMPLES)]
#[command(override_usage = "higuma dp run [OPTIONS] <--service <NAME>|--dataplane-file <FILE>>")]
#[command(mut_arg("cp", |flag| {
    flag.required(false).help("Zone addresses (default: `higuma dev`)").long_help(
        "Zone control plane addresses, comma-separated\n\n\
         Specify each replica as HOST:PORT. With --service, defaults to `higuma dev`."
    )
}))]
#[command(mut_arg("diagnostics", |flag| {
    flag.default_value_if("service", ArgPredicate::IsPresent, "127.0.0.1:0")
}))]
pub struct RunArgs {
    #[command(flatten)]
    pub service: ServiceArgs,
    /// Dataplane file (YAML or JSON), or `-` for stdin
    ///
    /// `{{ name }}` placeholders are replaced with values from --dataplane-var.
    #[arg(long, env = "HIGUMA_DATAPLANE_FILE", value_name = "FILE", requires = "cp")]
    pub dataplane_file: Option<PathBuf>,
    /// Make `http://SERVICE.mesh/` work from this workload
    ///
    /// Only calls to mesh names are redirected to the proxy. The workload needs its own network
    /// namespace, such as a container's, with nftables and CAP_NET_ADMIN.
    #[arg(long, env = "HIGUMA_BIND_OUTBOUNDS", hide_short_help = true)]
    pub bind_outbounds: bool,
    /// Loopback port of a transparent proxy's DNS server
    #[arg(long, env = "HIGUMA_DNS_PORT", value_name = "PORT", hide_short_help = true)]
    #[arg(default_value_t = TransparentProxying::DEFAULT_DNS_PORT)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub dns_port: u16,
    /// Disable application health checks
    ///
    /// By default, an inbound receives traffic only while its application's port is listening.
    #[arg(long, env = "HIGUMA_NO_HEALTH_CHECKS", hide_short_help = true)]
    pub no_health_checks: bool,
    /// Inbound connections that Envoy accepts at a time
    ///
    /// Defaults to a third of the limit of open files, or if that is less, to one for each 160 KiB of
    /// the memory limit that this process's cgroup has at the start.
    #[arg(long, env = "HIGUMA_MAX_INBOUND_CONNECTIONS", value_name = "N", hide_short_help = true)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub max_inbound_connections: Option<u32>,
    /// File with the token that authenticates this proxy
    ///
    /// Create it with `higuma generate dataplane-token`. Reloaded when it changes.
    #[arg(long, env = "HIGUMA_DATAPLANE_TOKEN_FILE", value_name = "FILE", requires = "cp")]
    pub dataplane_token_file: Option<PathBuf>,
    /// Client certificate (PEM) to use instead of a token
    ///
    /// Create it with `higuma generate dataplane-tls`. Reloaded when it changes.
    #[arg(
        long,
        env = "HIGUMA_TLS_CERT",
        value_name = "FILE",
        hide_short_help = true,
        requires = "cp"
    )]
    pub tls_cert: Option<PathBuf>,
    /// Private key (PEM) for --tls-cert
    #[arg(
        long,
        env = "HIGUMA_TLS_KEY",
        value_name = "FILE",
        hide_short_help = true,
        requires = "cp"
    )]
    pub tls_key: Option<PathBuf>,
    #[command(flatten)]
    pub proxy: ProxyArgs,
    #[command(flatten)]
    pub kubelet: crate::KubeletArgs,
}

/// Flags shared by all commands that run Envoy.
#[derive(Args, Clone, Debug)]
pub struct ProxyArgs {
    /// Zone control plane addresses, comma-separated
    ///
    /// Specify each replica as HOST:PORT.
    #[arg(long, env = "HIGUMA_CP", value_name = "ADDR", value_delimiter = ',', required = true)]
    pub cp: Vec<String>,

    /// CA certificates (PEM) that verify the control plane
    ///
    /// Reloaded when the file changes.
    #[arg(long, env = "HIGUMA_TLS_CA", value_name = "FILE", requires = "cp")]
    pub tls_ca: Option<PathBuf>,

    /// Connect to the control plane without TLS
    ///
    /// Allowed only if every --cp address is a loopback address.
    #[arg(long, env = "HIGUMA_PLAINTEXT", hide_short_help = true, requires = "cp")]
    pub plaintext: bool,

    /// Path to the Envoy binary (1.36 or newer)
    ///
    /// Defaults to the copy from `make install`, then `envoy` in PATH, then
    /// .tools/envoy-1.40.0/envoy.
    #[arg(long, env = "HIGUMA_ENVOY", value_name = "PATH", hide_short_help = true)]
    pub envoy: Option<PathBuf>,

    /// Loopback address for Envoy's admin interface
    ///
    /// Every local user can access it. Defaults to networking.admin.port in the proxy's file, or
    /// else an owner-only Unix socket in --work-dir.
    #[arg(long, env = "HIGUMA_ADMIN", value_name = "ADDR:PORT", hide_short_help = true)]
    pub admin: Option<SocketAddr>,

    /// What policies may do on this host, comma-separated, or `none`
    ///
    /// `files` lets logs write files and read Envoy's environment. `code` lets MeshProxyPatch and
    /// ProxyTemplate change Envoy's configuration, which can run any code. `local-addresses` lets
    /// external services, and names in any policy, lead to loopback and link-local addresses.
    #[arg(long, env = "HIGUMA_CAPABILITIES", value_name = "LIST", default_value = "files,code",
        value_parser = crate::host::parse_capabilities, hide_short_help = true)]
    pub capabilities: Capabilities,
    /// Close the connections of denied HTTP callers instead of answering 403.
    ///
    /// Envoy then does not parse their requests. Their own proxies answer 503, and any change of
    /// permissions drains the connections of all callers. For sidecars and egresses.
    #[arg(long, env = "HIGUMA_CLOSE_DENIED_CONNECTIONS", hide_short_help = true)]
    pub close_denied_connections: bool,

    /// Number of Envoy worker threads
    #[arg(long, env = "HIGUMA_CONCURRENCY", value_name = "N", default_value_t = 2,
        value_parser = clap::value_parser!(u32).range(1..=256), hide_short_help = true)]
    pub concurrency: u32,

    /// Drain time on shutdown and listener changes
    #[arg(long, env = "HIGUMA_DRAIN_TIME", value_name = "DURATION", default_value = "5s",
        value_parser = parse_drain_time, hide_short_help = true)]
    pub drain_time: Duration,

    /// Address for `/healthy`, `/ready` and `/metrics`
    ///
    /// `dp run --service` defaults to a free loopback port instead, and logs it.
    #[arg(long, env = "HIGUMA_DIAGNOSTICS", value_name = "ADDR:PORT",
        default_value_t = SocketAddr::from((Ipv4Addr::LOCALHOST, 5680)), hide_short_help = true)]
    pub diagnostics: SocketAddr,

    /// The proxy's token file, set from command-specific flags.
    #[arg(skip)]
    pub token_file: Option<PathBuf>,

    /// The proxy's client certificate, set from command-specific flags.
    #[arg(skip)]
    pub certificate: Option<ClientCertificate>,

    /// Values for `{{ NAME }}` placeholders, comma-separated
    ///
    /// A NAME without a value reads the environment variable of that name.
    #[arg(
        long,
        env = "HIGUMA_DATAPLANE_VAR",
        value_name = "NAME=VALUE",
        value_delimiter = ',',
        hide_short_help = true
    )]
    pub dataplane_var: Vec<String>,
    /// File of placeholder values, one NAME=VALUE per line
    #[arg(long, env = "HIGUMA_DATAPLANE_VAR_FILE", value_name = "FILE", hide_short_help = true)]
    pub dataplane_var_file: Option<PathBuf>,

    /// Directory for runtime files
    ///
    /// The files are removed on exit. Defaults to the system's temporary directory.
    #[arg(long, env = "HIGUMA_WORK_DIR", value_name = "DIR", hide_short_help = true)]
    pub work_dir: Option<PathBuf>,

    /// Directory for caching the last accepted configuration
    ///
    /// Lets the proxy restart while the zone is down. The cache holds the workload's private key;
    /// use one directory per proxy. Disabled by default.
    #[arg(long, env = "HIGUMA_STATE_DIR", value_name = "DIR", hide_short_help = true)]
    pub state_dir: Option<PathBuf>,

    /// Minimum log level of Envoy
    ///
    /// HIGUMA_LOG filters the output further, under the target `envoy`.
    #[arg(long, env = "HIGUMA_ENVOY_LOG_LEVEL", value_name = "LEVEL", default_value = "warning",
        value_parser = ["trace", "debug", "info", "warning", "error", "critical"],
        hide_short_help = true)]
    pub envoy_log_level: String,
}

impl ProxyArgs {
    /// Returns the values for `{{ name }}` placeholders in the proxy's file.
    ///
    /// # Errors
    /// Fails if a variable or the variable file is invalid.
    pub fn variables(&self) -> Result<Variables, VariableError> {
        Variables::read(self.dataplane_var_file.as_deref(), &self.dataplane_var)
    }
}

/// Parses `--drain-time`. Envoy accepts only whole seconds.
fn parse_drain_time(text: &str) -> Result<Duration, String> {
    higuma_serve::flags::whole_seconds(text, "0s"..="1h")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct Dp {
        #[command(flatten)]
        run: RunArgs,
    }

    const REQUIRED: [&str; 5] = ["dp", "--dataplane-file", "web.yaml", "--cp", "a:1,b:2"];

    #[test]
    fn default_values() {
        let args = Dp::try_parse_from(REQUIRED).expect("valid").run;
        assert_eq!(args.proxy.cp, ["a:1", "b:2"]);
        assert_eq!(args.proxy.drain_time, Duration::from_secs(5));
        assert_eq!(args.proxy.diagnostics.to_string(), "127.0.0.1:5680");
        assert_eq!((args.proxy.admin, args.proxy.concurrency), (None, 2));
        assert!(!args.proxy.plaintext);
    }

    #[test]
    fn every_flag_has_env_var() {
        let command = <Dp as clap::CommandFactory>::command();
        let service = ServiceArgs::augment_args(clap::Command::new("dp"));
        for flag in command.get_arguments().filter(|flag| flag.get_id() != "help") {
            let long = flag.get_long().expect("only long flags");
            let is_service_flag = service.get_arguments().any(|own| own.get_id() == flag.get_id());
            let prefix = if is_service_flag { "HIGUMA_DP" } else { "HIGUMA" };
            let variable = format!("{prefix}_{}", long.to_uppercase().replace('-', "_"));
            assert_eq!(flag.get_env().and_then(|v| v.to_str()), Some(&*variable), "--{long}");
        }
    }

    #[test]
    fn rejects_invalid_values() {
        struct Case {
            flag: [&'static str; 2],
            expected: &'static str,
        }
        let cases = [
            Case { flag: ["--drain-time", "5"], expected: "such as 90s or 1h" },
            Case { flag: ["--drain-time", "0.5s"], expected: "whole seconds" },
            Case { flag: ["--drain-time", "90m"], expected: "from 0s to 1h" },
            Case { flag: ["--concurrency", "0"], expected: "0 is not in 1..=256" },
            Case { flag: ["--max-inbound-connections", "0"], expected: "0 is not in 1.." },
            Case { flag: ["--admin", "localhost"], expected: "invalid socket address" },
            Case { flag: ["--envoy-log-level", "loud"], expected: "possible values: trace" },
        ];
        for case in cases {
            let error = Dp::try_parse_from(REQUIRED.iter().chain(&case.flag)).expect_err("bad");
            assert!(error.to_string().contains(case.expected), "{:?}: {error}", case.flag);
        }
    }
}
