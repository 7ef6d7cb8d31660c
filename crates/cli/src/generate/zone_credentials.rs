//! `higuma generate zone-credentials`: everything that a zone needs to join a global control plane.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use higuma_model::ClusterName;
use higuma_serve::pki::Subject;
use serde_json::json;

use super::cluster_tls::load_ca;
use crate::certificates::is_address;
use crate::failure::Failure;
use crate::output::print;

const MAX_PEM_BYTES: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # A zone on Kubernetes, for a global control plane on Kubernetes
  kubectl -n kuma-system exec higuma-control-plane-0 -- \\
    higuma generate zone-credentials east --global 203.0.113.7:5685 > east.yaml
  helm install higuma deploy/chart -n kuma-system --create-namespace -f east.yaml

  # The same for a global control plane on VMs
  higuma generate zone-credentials east --global 10.0.0.1:5685 --ca-dir pki --cluster-name prod

  # A zone on VMs: one file for both --tls-cert and --tls-key
  higuma generate zone-credentials west --names 10.1.0.1 -o pem > west.pem

The output contains a private key.")]
pub(super) struct ZoneCredentialsArgs {
    /// Name of the zone
    zone: ClusterName,
    /// Addresses at which the zone reaches the global control plane
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    global: Vec<String>,
    /// Namespace that the zone will be installed into
    #[arg(short, long, value_name = "NAME", default_value = "kuma-system")]
    namespace: ClusterName,
    /// Addresses and DNS names at which VMs reach the zone's control plane
    #[arg(long, value_name = "ADDR,…", value_delimiter = ',', required_if_eq("output", "pem"))]
    names: Vec<String>,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "helm")]
    output: Format,
    /// Lifetime of the certificate and of its renewals
    #[arg(long, value_name = "DURATION", default_value = "365d")]
    #[arg(value_parser = |text: &str| higuma_serve::flags::duration(text, "3m"..="3650d"))]
    valid_for: Duration,
    /// Directory with ca.pem and ca-key.pem
    #[arg(long, env = "HIGUMA_CA_DIR", value_name = "DIR")]
    ca_dir: PathBuf,
    /// Cluster name, as passed to `global run --cluster-name`
    #[arg(long, env = "HIGUMA_CLUSTER_NAME", value_name = "NAME")]
    cluster_name: ClusterName,
    /// The global control plane's certificate, to check --global against
    #[arg(long, env = "HIGUMA_TLS_CERT", value_name = "FILE", hide_short_help = true)]
    global_cert: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Format {
    /// Values for the Helm chart
    Helm,
    /// The certificate and its key
    Pem,
}

pub(super) fn zone_credentials(args: &ZoneCredentialsArgs) -> Result<(), Failure> {
    check_addresses(args)?;
    let missing = || Failure::error(format!("{} has no CA", args.ca_dir.display()));
    let (authority, zone) = (load_ca(&args.ca_dir)?.ok_or_else(missing)?, args.zone.to_string());
    let uris = vec![args.cluster_name.zone_uri(&zone)];
    let mut subject = Subject { common_name: format!("zone-{zone}"), uris, ..Subject::default() };
    if args.output == Format::Helm {
        subject.dns = higuma_kubernetes::control_plane_names(&args.namespace.to_string());
    }
    args.names.iter().for_each(|name| subject.add_address(name));
    let issued = authority.issue(&subject, args.valid_for);
    let issued = issued.map_err(|error| Failure::error(error.to_string()))?;
    if args.output == Format::Pem {
        return print(format!("{}{}", issued.certificate_pem, issued.key_pem.trim_end()));
    }
    let join = json!({"ca": authority.certificate_pem(), "cert": issued.certificate_pem, "key": issued.key_pem});
    let values = json!({
        "controlPlane": {
            "zone": zone,
            "kdsGlobalAddress": args.global.join(","),
            "clusterName": args.cluster_name.to_string(),
            "tls": {"join": join},
        },
        "ingress": {"enabled": true},
    });
    let yaml =
        serde_saphyr::to_string(&values).map_err(|error| Failure::error(error.to_string()))?;
    print(format!("# Install into the namespace {}.\n{}", args.namespace, yaml.trim_end()))
}

fn check_addresses(args: &ZoneCredentialsArgs) -> Result<(), Failure> {
    if let Some(name) = args.names.iter().find(|name| !is_address(name)) {
        return Err(Failure::usage(format!("{name:?} is neither an IP address nor a DNS name")));
    }
    if args.global.is_empty() && args.output == Format::Helm {
        return Err(Failure::usage("--global is required for Helm values"));
    }
    let pem =
        args.global_cert.as_ref().and_then(|it| higuma_files::read_text(it, MAX_PEM_BYTES).ok());
    let global = pem.and_then(|pem| Subject::from_pem(&pem).ok());
    for address in &args.global {
        let host = address.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        let host =
            host.map(|(host, _)| host.trim_matches(['[', ']'])).filter(|host| is_address(host));
        let host =
            host.ok_or_else(|| Failure::usage(format!("--global {address}: expected HOST:PORT")))?;
        let wildcard = format!("*.{}", host.split_once('.').unwrap_or_default().1);
        let is_named = |global: &Subject| {
            global.dns.iter().any(|name| *name == host || *name == wildcard)
                || host.parse().is_ok_and(|ip| global.ips.contains(&ip))
        };
        if !global.as_ref().is_none_or(is_named) {
            return Err(Failure::error(format!(
                "the global control plane's certificate is not valid for {host}: add it to the Helm \
                 value controlPlane.tls.extraNames, and allow two minutes for the pods to get it"
            )));
        }
    }
    Ok(())
}
