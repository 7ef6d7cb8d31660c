//! `higuma generate cluster-tls`: creates a CA and the control plane certificates of a cluster.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use higuma_model::ClusterName;
use higuma_serve::pki::{Authority, CertInfo, Subject, write_certificate, write_key};
use time::OffsetDateTime;

use crate::certificates::{self, ca, is_address, paths};
use crate::failure::Failure;
use crate::output::print;

/// Maximum number of certificates per invocation. Far above any real cluster's nodes and zones.
const MAX_SUBJECTS: usize = 1_000;
/// Maximum size of a CA certificate or key file, which is normally a few kilobytes.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Maximum number of addresses per certificate.
const MAX_ADDRESSES: usize = 100;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # Create a CA and certificates for three nodes and a zone
  higuma generate cluster-tls --cluster-name prod --out pki \\
    --nodes 1=10.0.0.1,2=10.0.0.2,3=10.0.0.3 --zones east=10.1.0.1

  # Add a node with two addresses, using the existing CA
  higuma generate cluster-tls --cluster-name prod --out pki --nodes 4=10.0.0.4,4=four.internal

  # Renew the certificates of nodes 1 and 2
  higuma generate cluster-tls --cluster-name prod --out pki --renew --nodes 1=10.0.0.1,2=10.0.0.2

Writes node-N.pem and node-N-key.pem for each node, zone-ZONE.pem and zone-ZONE-key.pem for each
zone, and ca.pem and ca-key.pem if the directory has no CA. Keys have mode 0600. Node certificates
contain the URI higuma://cluster/NAME/node/N, which `global run --cluster-name NAME` requires of
Raft peers. Existing certificates are replaced only with --renew. The CA is never replaced: to
rotate it, create one in a new directory and trust both temporarily.
See docs/operations/certificates.md.")]
pub(super) struct ClusterTlsArgs {
    /// Cluster name, as passed to `global run --cluster-name`
    #[arg(long, value_name = "NAME")]
    cluster_name: ClusterName,
    /// Output directory (created if missing)
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Global node IDs and their IP addresses or DNS names
    ///
    /// Repeat a node ID to add more than one address.
    #[arg(
        long,
        value_name = "N=ADDR,N=ADDR",
        value_delimiter = ',',
        required_unless_present = "zones"
    )]
    nodes: Vec<Node>,
    /// Zone names and their control plane addresses
    #[arg(long, value_name = "ZONE=ADDR,ZONE=ADDR", value_delimiter = ',')]
    zones: Vec<Zone>,
    /// Extra addresses for every certificate
    ///
    /// For example, a DNS name that resolves to all nodes.
    #[arg(long, value_name = "ADDR,ADDR", value_delimiter = ',')]
    names: Vec<Address>,
    /// Validity period of the certificates
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Validity period of a new CA
    #[arg(long, value_name = "DAYS", default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36500))]
    ca_days: u32,
    /// Replace existing node and zone certificates and keys
    #[arg(long)]
    renew: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Address(String);

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if is_address(text) {
            Ok(Self(text.to_owned()))
        } else {
            Err(format!("{text:?} is neither an IP address nor a DNS name"))
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Node(u64, Address);

impl FromStr for Node {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid node {text:?}: expected N=ADDR, such as 1=10.0.0.1");
        let (node, address) = text.split_once('=').ok_or_else(invalid)?;
        let node = node.parse().ok().filter(|node| *node > 0).ok_or_else(invalid)?;
        Ok(Self(node, address.parse()?))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Zone(String, Address);

impl FromStr for Zone {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid zone {text:?}: expected ZONE=ADDR, such as east=10.1.0.1");
        let (zone, address) = text.split_once('=').ok_or_else(invalid)?;
        let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
        if zone.is_empty() || zone.len() > 63 || !zone.bytes().all(is_allowed) {
            return Err(invalid());
        }
        Ok(Self(zone.to_owned(), address.parse()?))
    }
}

pub(super) fn cluster_tls(args: &ClusterTlsArgs) -> Result<(), Failure> {
    let subjects = subjects(args)?;
    let dir = &args.out;
    check_existing(dir, &subjects, args.renew)?;
    let (authority, is_new) = load_or_create_ca(args)?;
    let validity = days(args.days);
    check_ca_lifetime(&authority, args.days)?;
    // Issue all certificates before writing any, to avoid partial output.
    let issued = certificates::issue(&authority, &subjects, validity)?;
    let to_failure = |error: std::io::Error| {
        Failure::error(format!("failed to create {}: {error}", dir.display()))
    };
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(to_failure)?;
    if is_new {
        let to_failure = |error| Failure::error(format!("{error}"));
        write_key(&ca_key(dir), &authority.key_pem()).map_err(to_failure)?;
        write_certificate(&ca(dir), authority.certificate_pem()).map_err(to_failure)?;
    }
    certificates::write(dir, &subjects, &issued)?;
    print(summary(args, &subjects, is_new))?;
    print(next_steps(args, is_new))
}

fn ca_key(dir: &Path) -> PathBuf {
    dir.join("ca-key.pem")
}

pub(super) fn days(days: u32) -> Duration {
    Duration::from_hours(24 * u64::from(days))
}

/// Returns one certificate subject per distinct node and zone.
fn subjects(args: &ClusterTlsArgs) -> Result<Vec<Subject>, Failure> {
    let mut by_name: BTreeMap<String, Subject> = BTreeMap::new();
    let mut add = |name: String, uri: String, address: &Address| {
        let subject = by_name.entry(name.clone()).or_insert_with(|| Subject {
            common_name: name,
            uris: vec![uri],
            ..Subject::default()
        });
        subject.add_address(&address.0);
    };
    for Node(node, address) in &args.nodes {
        add(format!("node-{node}"), args.cluster_name.node_uri(*node), address);
    }
    for Zone(zone, address) in &args.zones {
        add(format!("zone-{zone}"), args.cluster_name.zone_uri(zone), address);
    }
    if by_name.len() > MAX_SUBJECTS {
        return Err(Failure::usage(format!("too many nodes and zones (maximum {MAX_SUBJECTS})")));
    }
    for subject in by_name.values_mut() {
        for Address(name) in &args.names {
            subject.add_address(name);
        }
        if subject.dns.len() + subject.ips.len() > MAX_ADDRESSES {
            let name = &subject.common_name;
            return Err(Failure::usage(format!(
                "{name}: too many addresses (maximum {MAX_ADDRESSES})"
            )));
        }
    }
    Ok(by_name.into_values().collect())
}

/// Checks that the subjects' files all exist if `renew` is set, and that none exist otherwise.
pub(super) fn check_existing(dir: &Path, subjects: &[Subject], renew: bool) -> Result<(), Failure> {
    let (mut existing, mut missing) = (Vec::new(), Vec::new());
    for subject in subjects {
        let (certificate, key) = paths(dir, &subject.common_name);
        for path in [certificate, key] {
            let list = if path.exists() { &mut existing } else { &mut missing };
            list.push(path.display().to_string());
        }
    }
    match renew {
        false if !existing.is_empty() => Err(Failure::error(format!(
            "files already exist: {}; use --renew to replace them",
            existing.join(", ")
        ))),
        true if !missing.is_empty() => Err(Failure::error(format!(
            "cannot renew missing files: {}; omit --renew to create them",
            missing.join(", ")
        ))),
        _ => Ok(()),
    }
}

/// Loads the directory's CA or generates one. Also returns whether the CA is new.
fn load_or_create_ca(args: &ClusterTlsArgs) -> Result<(Authority, bool), Failure> {
    if let Some(authority) = load_ca(&args.out)? {
        return Ok((authority, false));
    }
    let name = format!("higuma {}", args.cluster_name);
    let authority = Authority::generate(&name, days(args.ca_days));
    Ok((authority.map_err(|error| Failure::error(error.to_string()))?, true))
}

/// Loads the directory's CA. Returns `None` if neither its certificate nor its key exists.
pub(super) fn load_ca(dir: &Path) -> Result<Option<Authority>, Failure> {
    let (certificate, key) = (ca(dir), ca_key(dir));
    let to_failure = |error: String| Failure::error(error);
    match (certificate.exists(), key.exists()) {
        (false, false) => Ok(None),
        (true, true) => {
            let read = |path: &Path| {
                higuma_files::read_text(path, MAX_FILE_BYTES).map_err(|error| {
                    to_failure(format!("failed to read {}: {error}", path.display()))
                })
            };
            let authority = Authority::from_pem(&read(&certificate)?, &read(&key)?);
            let authority = authority.map_err(|error| {
                to_failure(format!("{} and {}: {error}", certificate.display(), key.display()))
            })?;
            Ok(Some(authority))
        }
        (has_certificate, _) => {
            let (existing, missing) =
                if has_certificate { (certificate, key) } else { (key, certificate) };
            Err(to_failure(format!(
                "{} exists but {} is missing; restore it, or set --out to another directory \
                 to create a new CA",
                existing.display(),
                missing.display()
            )))
        }
    }
}

/// Checks that a certificate valid for `days` would not outlive its CA.
pub(super) fn check_ca_lifetime(authority: &Authority, days: u32) -> Result<(), Failure> {
    let info = CertInfo::from_pem(authority.certificate_pem());
    let info = info.map_err(|error| Failure::error(error.to_string()))?;
    let days_left = (info.not_after - OffsetDateTime::now_utc().unix_timestamp()) / (24 * 60 * 60);
    // Allow one day for rounding, so that a new CA and its certificates can have equal lifetimes.
    if i64::from(days) > days_left + 1 {
        return Err(Failure::error(format!(
            "the CA expires in {days_left} days, so it cannot issue certificates for {days} \
             days; reduce --days or create a new CA in another directory (see \
             docs/operations/certificates.md)"
        )));
    }
    Ok(())
}

fn summary(args: &ClusterTlsArgs, subjects: &[Subject], is_new: bool) -> String {
    let dir = args.out.display();
    let mut lines = vec![format!("created in {dir}:")];
    if is_new {
        lines.push(format!("  ca.pem       CA certificate, valid for {} days", args.ca_days));
        lines.push("  ca-key.pem   CA private key (allows impersonating any node)".to_owned());
    }
    for Subject { common_name: name, dns, ips, .. } in subjects {
        let ips = ips.iter().map(ToString::to_string);
        let addresses: Vec<_> = ips.chain(dns.iter().cloned()).collect();
        let (addresses, days) = (addresses.join(", "), args.days);
        lines
            .push(format!("  {name}.pem, {name}-key.pem   for {addresses}, valid for {days} days"));
    }
    lines.join("\n")
}

fn next_steps(args: &ClusterTlsArgs, is_new: bool) -> String {
    let name = &args.cluster_name;
    if args.renew {
        return "next: replace the old certificates and keys on each host. Each process reloads \
             them within seconds and logs the reload; no restart is needed."
            .to_owned();
    }
    let mut lines = vec!["next:".to_owned()];
    if is_new {
        lines.push("  store ca-key.pem securely; do not copy it to the servers".to_owned());
    }
    if !args.nodes.is_empty() {
        lines.push(format!(
            "  copy ca.pem, node-N.pem and node-N-key.pem to node N, then run:\n    higuma \
             global run … --tls-ca ca.pem --tls-cert node-N.pem --tls-key node-N-key.pem \
             --cluster-name {name}"
        ));
    }
    if !args.zones.is_empty() {
        lines.push(
            "  copy ca.pem, zone-ZONE.pem and zone-ZONE-key.pem to the zone control plane, \
             then run:\n    higuma remote run … --tls-ca ca.pem --tls-cert zone-ZONE.pem \
             --tls-key zone-ZONE-key.pem"
                .to_owned(),
        );
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests;
