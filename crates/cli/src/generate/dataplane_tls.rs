//! `higuma generate dataplane-tls`: a certificate by which a proxy shows who it is, in place of a token.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use higuma_model::DEFAULT_MESH;
use higuma_serve::pki::Subject;

use super::cluster_tls::{days, present, stored, within};
use crate::args::tag;
use crate::certificates::{self, of};
use crate::failure::Failure;
use crate::output::print;

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma generate dataplane-tls --out pki --mesh shop --name web-1 --tag kuma.io/service=web
  higuma dp run --dataplane-file web.yaml --cp east.internal:5678 --tls-ca ca.pem \\
    --tls-cert web-1.shop.pem --tls-key web-1.shop-key.pem

The folder is one of `higuma generate cluster-tls`: its CA signs. It gets NAME.MESH.pem and NAME.MESH-key.pem. Its \
serial number ends it before its time: higuma token revoke SERIAL --dataplanes-of shop")]
pub(super) struct DataplaneTlsArgs {
    /// The folder with the CA
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// The mesh that the proxy is in
    #[arg(long, default_value = DEFAULT_MESH)]
    mesh: String,
    /// The proxy's name
    #[arg(long)]
    name: String,
    /// The values that a tag of the proxy may have; repeatable
    #[arg(long, value_name = "TAG=VALUE,…", value_parser = tag)]
    tag: Vec<(String, Vec<String>)>,
    /// Require each --tag on every inbound, and forbid all other tags except kuma.io/zone and kuma.io/protocol
    #[arg(long)]
    strict_tags: bool,
    /// How long the certificate is valid
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Replace the certificate that is there
    #[arg(long)]
    renew: bool,
}

pub(super) fn dataplane_tls(args: &DataplaneTlsArgs) -> Result<(), Failure> {
    let name = format!("{}.{}", args.name, args.mesh);
    if !certificates::is_address(&name) {
        return Err(Failure::usage(format!("{name:?} can't be a proxy: --name and --mesh")));
    }
    let tags: BTreeMap<_, _> = args.tag.iter().cloned().collect();
    let cuts = |text: &String| text.contains(['&', '=', '?', '#']);
    if let Some((tag, _)) = tags.iter().find(|(tag, values)| cuts(tag) || values.iter().any(cuts)) {
        let why = "what is in a certificate has none of & = ? #";
        return Err(Failure::usage(format!("--tag {tag}: {why}; take a dataplane token")));
    }
    let uris = vec![higuma_tokens::dataplane_uri(&args.mesh, &args.name, &tags, args.strict_tags)];
    let subjects = [Subject { common_name: name.clone(), uris, ..Subject::default() }];
    present(&args.out, &subjects, args.renew)?;
    let authority = stored(&args.out)?.ok_or_else(|| {
        Failure::refused(format!(
            "{} has no CA: make one with `higuma generate cluster-tls`, whose control planes trust it",
            args.out.display()
        ))
    })?;
    within(&authority, args.days)?;
    let issued = certificates::issue(&authority, &subjects, days(args.days))?;
    certificates::write(&args.out, &subjects, &issued)?;
    let (certificate, key) = of(&args.out, &name);
    print(format!(
        "made {} and {}, for {} days\nnext: start the proxy with\n  higuma dp run … --tls-cert {} --tls-key {}",
        certificate.display(),
        key.display(),
        args.days,
        certificate.display(),
        key.display()
    ))
}
