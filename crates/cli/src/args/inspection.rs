//! Arguments of `inspect`, `diagnose`, `plan` and `check`.

use clap::{Args, ValueEnum};
use higuma_model::Kind;

use super::Connection;
use crate::kind_argument;
use crate::output::Format;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma inspect cluster   # leader and replication status
  higuma inspect zones -o json
  higuma inspect quotas    # what each mesh, zone and namespace uses
  higuma inspect services
  higuma inspect dataplanes -m default
  higuma inspect dataplane web-1 --policies
  higuma inspect dataplane web-1 --type config-dump
  higuma inspect meshtimeout defaults   # the proxies that a policy selects
  higuma inspect zone east --verify

--policies lists the settings of each inbound, outbound and route with the policy that set them,
and the policies that were skipped or overridden. Without --mesh, it uses the context's mesh.

--type reads Envoy's admin interface through the proxy's agent. Secrets are redacted.

--verify compares the zone's meshes and policies with those on the global control plane. It
counts the resources that differ, lists the first ones, and resends all of them.")]
pub(crate) struct InspectArgs {
    /// cluster, zones, meshes, quotas, services, dataplanes, zoneingresses, zoneegresses, or a policy type
    #[arg(value_parser = inspect_target)]
    pub(crate) target: InspectTarget,
    /// Show only the resource with this name
    pub(crate) name: Option<String>,
    /// Check the zone's synced resources and repair any drift
    #[arg(long, requires = "name")]
    pub(crate) verify: bool,
    /// Show the Dataplane's effective settings and their policies
    #[arg(long, requires = "name", conflicts_with = "verify")]
    pub(crate) policies: bool,
    /// Show this view of a proxy
    #[arg(long = "type", value_name = "VIEW", value_enum, requires = "name",
        conflicts_with_all = ["verify", "policies"])]
    pub(crate) view: Option<ProxyView>,
    /// Include endpoints in the configuration dump
    #[arg(long, requires = "view")]
    pub(crate) include_eds: bool,
    /// Mesh name [default: all meshes when listing Dataplanes, otherwise from the context]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InspectTarget {
    Cluster,
    Quotas,
    Services,
    /// A Mesh, Zone, proxy or policy.
    Resources(Kind),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ProxyView {
    #[value(alias = "config")]
    ConfigDump,
    Clusters,
    Stats,
    Policies,
}

fn inspect_target(text: &str) -> Result<InspectTarget, &'static str> {
    let is_supported = |kind: Kind| {
        matches!(kind, Kind::Mesh | Kind::Zone) || kind.is_proxy() || kind.info().policy.is_some()
    };
    match (text, kind_argument::parse(text)) {
        ("cluster", _) => Ok(InspectTarget::Cluster),
        ("quota" | "quotas", _) => Ok(InspectTarget::Quotas),
        ("service" | "services" | "svc", _) => Ok(InspectTarget::Services),
        (_, Ok(kind)) if is_supported(kind) => Ok(InspectTarget::Resources(kind)),
        _ => Err(
            "use cluster, zones, meshes, quotas, services, dataplanes, zoneingresses, zoneegresses, or a policy type",
        ),
    }
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma diagnose web billing
  higuma diagnose web-1 billing.mesh:80 --zone east
  higuma diagnose web api --path /cart --method POST --header 'x-canary: true'
  higuma diagnose web http://api.mesh/cart -o json

Follows the call through DNS, routes, egress, ingress, mTLS, permissions, limits and endpoints.
The agents test connections, but the call itself is not sent.

The exit code is 0 if the call would succeed, 1 if it would fail, and 6 if a hop could not be
checked. See docs/guides/diagnose.md.")]
pub(crate) struct DiagnoseArgs {
    /// The calling service or Dataplane
    pub(crate) from: String,
    /// The called service, host (with an optional port) or URL
    pub(crate) to: String,
    /// HTTP path, with any query string [default: /]
    #[arg(long)]
    pub(crate) path: Option<String>,
    /// HTTP method [default: GET]
    #[arg(short = 'X', long)]
    pub(crate) method: Option<String>,
    /// HTTP request header (repeatable)
    #[arg(short = 'H', long, value_name = "NAME: VALUE")]
    pub(crate) header: Vec<String>,
    /// Consider only the callers in this zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Mesh name [default: from the context, or "default"]
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma plan -f permissions.yaml
  higuma plan --delete old-routes/
  higuma plan --shadow   # as if the mesh's shadow policies were enforced
  higuma plan -f policies/ --fail-on-denied-traffic && higuma apply -f policies/

Nothing is written. Shadow policies in the manifests are previewed as if they were enforced.")]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub(crate) struct PlanArgs {
    /// Manifests to create or update (repeatable)
    #[arg(short, long, value_name = "FILE|DIR|URL|-", group = "change")]
    pub(crate) file: Vec<String>,
    /// Manifests of resources to delete (repeatable)
    #[arg(long, value_name = "FILE|DIR|URL|-", group = "change")]
    pub(crate) delete: Vec<String>,
    /// Also enforce the shadow policies stored in the mesh
    #[arg(long, group = "change")]
    pub(crate) shadow: bool,
    /// Exit with 1 if calls with traffic become denied or broken, or 6 if that is unknown
    #[arg(long)]
    pub(crate) fail_on_denied_traffic: bool,
    /// Mesh for --shadow, and for documents that do not specify one
    #[arg(short, long)]
    pub(crate) mesh: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma check
  higuma check --fail-on-warnings -o json

Checks the quorum, zones, proxies, versions, credentials, rejected configuration and policies.
The exit code is 1 if a check fails, and 6 if one could not be completed.")]
pub(crate) struct CheckArgs {
    /// Also exit with 1 if there are warnings
    #[arg(long)]
    pub(crate) fail_on_warnings: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    pub(crate) output: Format,
    #[command(flatten)]
    pub(crate) connection: Connection,
}
