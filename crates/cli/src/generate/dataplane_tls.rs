//! `higuma generate dataplane-tls`: issues a client certificate that a proxy uses instead of a
//! token.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use higuma_model::DEFAULT_MESH;
use higuma_serve::pki::Subject;
use higuma_tokens::parse_network;
use ipnet::IpNet;

use super::cluster_tls::{check_ca_lifetime, check_existing, days, load_ca};
use crate::args::parse_tag;
use crate::certificates::{self, paths};
use crate::failure::Failure;
use crate::output::print;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  higuma generate dataplane-tls --out pki --mesh shop --name web-1 --tag kuma.io/service=web
  higuma dp run --dataplane-file web.yaml --cp east.internal:5678 --tls-ca ca.pem \\
    --tls-cert web-1.shop.pem --tls-key web-1.shop-key.pem

Writes NAME.MESH.pem and NAME.MESH-key.pem, signed by the CA from `higuma generate cluster-tls`.
To revoke the certificate, run `higuma token revoke SERIAL --dataplanes-of shop`.")]
pub(super) struct DataplaneTlsArgs {
    /// Output directory; must contain the cluster CA
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Mesh that the proxy belongs to
    #[arg(long, default_value = DEFAULT_MESH)]
    mesh: String,
    /// Proxy name
    #[arg(long)]
    name: String,
    /// Restrict a tag to these values (repeatable)
    #[arg(long, value_name = "TAG=VALUE,…", value_parser = parse_tag)]
    tag: Vec<(String, Vec<String>)>,
    /// Require each --tag on every inbound; forbid other tags and labels
    ///
    /// The tags kuma.io/zone and kuma.io/protocol are always allowed.
    #[arg(long)]
    strict_tags: bool,
    /// Restrict the proxy's address to this IP or range (repeatable)
    ///
    /// Of a range, the proxy can use only the address that it connects from. Without this flag, it
    /// can make its zone's ingress connect to any address.
    #[arg(long, value_name = "IP|CIDR", value_delimiter = ',', value_parser = parse_network)]
    address: Vec<IpNet>,
    /// Validity period of the certificate
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Replace the existing certificate
    #[arg(long)]
    renew: bool,
}

pub(super) fn dataplane_tls(args: &DataplaneTlsArgs) -> Result<(), Failure> {
    let name = format!("{}.{}", args.name, args.mesh);
    if !certificates::is_address(&name) {
        return Err(Failure::usage(format!(
            "invalid proxy name {name:?}; check --name and --mesh"
        )));
    }
    let tags: BTreeMap<_, _> = args.tag.iter().cloned().collect();
    let has_delimiter = |text: &String| text.contains(['&', '=', '?', '#']);
    if let Some((tag, _)) =
        tags.iter().find(|(tag, values)| has_delimiter(tag) || values.iter().any(has_delimiter))
    {
        let reason = "tags in a certificate must not contain & = ? #";
        return Err(Failure::usage(format!(
            "--tag {tag}: {reason}; use a dataplane token instead"
        )));
    }
    let uri = higuma_tokens::dataplane_uri(
        &args.mesh,
        &args.name,
        &tags,
        args.strict_tags,
        &args.address,
    );
    let uris = vec![uri];
    let subjects = [Subject { common_name: name.clone(), uris, ..Subject::default() }];
    check_existing(&args.out, &subjects, args.renew)?;
    let authority = load_ca(&args.out)?.ok_or_else(|| {
        Failure::error(format!(
            "no CA found in {}; create the cluster CA with `higuma generate cluster-tls`",
            args.out.display()
        ))
    })?;
    check_ca_lifetime(&authority, args.days)?;
    let issued = certificates::issue(&authority, &subjects, days(args.days))?;
    certificates::write(&args.out, &subjects, &issued)?;
    let (certificate, key) = paths(&args.out, &name);
    print(format!(
        "created {} and {}, valid for {} days\n\
         next: start the proxy with\n  higuma dp run … --tls-cert {} --tls-key {}",
        certificate.display(),
        key.display(),
        args.days,
        certificate.display(),
        key.display()
    ))
}
