//! A lab's certificates: a CA whose key is forgotten at once, and a certificate for each process
//! that others call. For a real cluster the CA's key has to be kept, which this does not do. And one
//! key for the secrets on all disks; real zones have keys of their own. And tokens for proxies.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use higuma_global::offline::SecretsKeys;
use higuma_model::ClusterName;
use higuma_serve::pki::{Authority, CertInfo, Subject, write_certificate, write_key};

use crate::certificates::{add_address, ca, is_address, issue, paths, secrets_keys, write};
use crate::failure::Failure;
use crate::lab::tokens::{self, Bearer};
use crate::output::print;

/// A lab is for days.
const VALIDITY: Duration = Duration::from_hours(24 * 30);
/// Longer, so that a new lab does not warn that its CA expires within 30 days.
const CA_VALIDITY: Duration = Duration::from_hours(24 * 90);
/// More than a lab has processes.
const MAX_HOLDERS: usize = 64;

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma lab certificates --out pki --cluster-name lab --holder global-1=10.0.0.1,global-1.internal \
    --holder remote-east=10.1.0.1 --proxy default/web-1=web --ingresses east

Makes pki/ca.pem and, for each holder, pki/NAME.pem and pki/NAME-key.pem, valid for 30 days. If all \
of them are there, nothing is changed; if some are, all are made anew. The CA's key is not kept. Makes \
pki/secrets.keys too, for --secrets-key-file, unless it is there.

Tokens are made anew each time, for 30 days: pki/tokens/web-1.token and pki/tokens/ingress-east.token, readable by \
every user of the containers that have the folder. Control planes judge them with --token-key lab=pki/public-key.pem.")]
pub(super) struct CertificatesArgs {
    /// The folder for them; created if it is not there
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// A process and the addresses that others reach it by, IP or DNS; repeatable
    #[arg(long, value_name = "NAME=ADDR,ADDR", required = true)]
    holder: Vec<Holder>,
    /// Names the holders global-N and remote-ZONE in their certificates as nodes and zones of this cluster
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<ClusterName>,
    /// A proxy that gets a token for its name and service; repeatable
    #[arg(long, value_name = "MESH/NAME=SERVICE")]
    proxy: Vec<Proxy>,
    /// A zone whose ingresses get a token; repeatable
    #[arg(long, value_name = "ZONE")]
    ingresses: Vec<String>,
}

/// Who gets a dataplane token.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Proxy {
    mesh: String,
    name: String,
    service: String,
}

impl Proxy {
    fn bearer(&self) -> Bearer<'_> {
        Bearer::Proxy { mesh: &self.mesh, name: &self.name, service: &self.service }
    }
}

impl FromStr for Proxy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts =
            text.split_once('=').and_then(|(of, service)| Some((of.split_once('/')?, service)));
        let Some(((mesh, name), service)) = parts.filter(|((_, name), _)| !name.contains('/'))
        else {
            return Err(format!("{text:?} is not of the form MESH/NAME=SERVICE"));
        };
        Ok(Self { mesh: mesh.to_owned(), name: name.to_owned(), service: service.to_owned() })
    }
}

/// Who gets a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Holder {
    name: String,
    addresses: Vec<String>,
}

impl FromStr for Holder {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("{text:?} is not of the form NAME=ADDR,ADDR");
        // A name is of what an address is of, but without dots and colons.
        let is_name = |word: &str| is_address(word) && !word.contains(['.', ':']);
        let (name, addresses) = text.split_once('=').ok_or_else(wrong)?;
        let addresses: Vec<_> = addresses.split(',').map(str::to_owned).collect();
        if !is_name(name) || !addresses.iter().all(|address| is_address(address)) {
            return Err(wrong());
        }
        Ok(Self { name: name.to_owned(), addresses })
    }
}

impl Holder {
    fn subject(&self, cluster: Option<&ClusterName>) -> Subject {
        let uri = cluster.and_then(|cluster| match self.name.split_once('-')? {
            ("global", number) => Some(cluster.node_uri(number.parse().ok()?)),
            ("remote", zone) => Some(cluster.zone_uri(zone)),
            _ => None,
        });
        let uris = uri.into_iter().collect();
        let mut subject = Subject { common_name: self.name.clone(), uris, ..Subject::default() };
        for address in &self.addresses {
            add_address(&mut subject, address);
        }
        subject
    }
}

pub(super) fn certificates(args: &CertificatesArgs) -> Result<(), Failure> {
    let mut names: Vec<_> = args.holder.iter().map(|holder| &holder.name).collect();
    names.sort();
    names.dedup();
    // The CA's file has this name.
    if names.len() < args.holder.len() || names.iter().any(|name| *name == "ca") {
        return Err(Failure::usage("--holder: each name once, and none is \"ca\""));
    }
    if names.len() > MAX_HOLDERS {
        return Err(Failure::usage(format!("--holder: at most {MAX_HOLDERS}")));
    }
    let cluster = args.cluster_name.as_ref();
    let subjects: Vec<_> = args.holder.iter().map(|holder| holder.subject(cluster)).collect();
    let folder = args.out.display();
    std::fs::create_dir_all(&args.out)
        .map_err(|error| Failure::error(format!("cannot make {folder}: {error}")))?;
    make_tokens(args)?;
    if make(&args.out, &subjects)? {
        print(format!("made a CA and {} certificates in {folder}", subjects.len()))
    } else {
        print(format!("all certificates are in {folder} already"))
    }
}

/// For proxies in containers, which are other users than who makes them.
fn make_tokens(args: &CertificatesArgs) -> Result<(), Failure> {
    let ingresses = args.ingresses.iter().map(|zone| Bearer::Ingresses(zone));
    let bearers: Vec<_> = args.proxy.iter().map(Proxy::bearer).chain(ingresses).collect();
    if bearers.is_empty() {
        return Ok(());
    }
    let refused = |why: &dyn std::fmt::Display| Failure::error(why.to_string());
    let (key, folder) = (tokens::key(&args.out)?, args.out.join("tokens"));
    std::fs::create_dir_all(&folder).map_err(|why| refused(&why))?;
    for bearer in bearers {
        let path = folder.join(format!("{}.token", bearer.name()));
        write_certificate(&path, &bearer.token(&key)?).map_err(|why| refused(&why))?;
    }
    Ok(())
}

/// The key that the lab's secrets are encrypted with; one that is there stays, what is encrypted with it
/// would be lost.
fn make_secrets_key(folder: &Path) -> Result<(), Failure> {
    let path = secrets_keys(folder);
    if path.exists() {
        return Ok(());
    }
    let (_, line) = SecretsKeys::generate();
    write_key(&path, &format!("{line}\n")).map_err(|error| Failure::error(error.to_string()))
}

/// Makes them, if one is missing or says less of its holder than it should; says whether.
pub(super) fn make(folder: &Path, subjects: &[Subject]) -> Result<bool, Failure> {
    make_secrets_key(folder)?;
    let present = |subject: &Subject| {
        let (certificate, key) = paths(folder, &subject.common_name);
        let described = std::fs::read_to_string(certificate);
        let described = described.ok().and_then(|pem| CertInfo::from_pem(&pem).ok());
        let says = |uri| described.as_ref().is_some_and(|said| said.uris.contains(uri));
        key.exists() && described.is_some() && subject.uris.iter().all(says)
    };
    if ca(folder).exists() && subjects.iter().all(present) {
        return Ok(false);
    }
    let failed = |error| Failure::error(format!("cannot make the lab's certificates: {error}"));
    let authority = Authority::generate("higuma lab", CA_VALIDITY).map_err(failed)?;
    let issued = issue(&authority, subjects, VALIDITY)?;
    write_certificate(&ca(folder), authority.certificate_pem()).map_err(failed)?;
    write(folder, subjects, &issued)?;
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holders_are_names_with_addresses() {
        let holder: Holder = "global-1=10.0.0.1,global-1.lab,::1".parse().unwrap();
        let subject = holder.subject(None);
        assert_eq!(subject.common_name, "global-1");
        assert_eq!(subject.dns, ["global-1.lab"]);
        assert_eq!(
            subject.ips,
            ["10.0.0.1".parse::<std::net::IpAddr>().unwrap(), "::1".parse().unwrap()]
        );
        let cluster = "lab".parse().unwrap();
        for (holder, uri) in [
            ("global-2=a", Some("higuma://cluster/lab/node/2")),
            ("remote-us-west=a", Some("higuma://cluster/lab/zone/us-west")),
            ("app=a", None),
        ] {
            let subject = holder.parse::<Holder>().unwrap().subject(Some(&cluster));
            assert_eq!(subject.uris.first().map(String::as_str), uri, "{holder}");
        }
        for wrong in ["", "web", "web=web", "default/web", "a/b/c=d"] {
            assert!(wrong.parse::<Proxy>().unwrap_err().contains("MESH/NAME=SERVICE"), "{wrong}");
        }
        for wrong in ["", "a", "a=", "=b", "a/b=c", "../a=b", "a=b,", "a=b c"] {
            assert!(wrong.parse::<Holder>().unwrap_err().contains("NAME=ADDR"), "{wrong}");
        }
    }

    #[test]
    fn a_complete_folder_is_left_alone_and_one_with_a_hole_is_made_anew() {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().join("new");
        let args = |holders: &[&str]| CertificatesArgs {
            out: out.clone(),
            holder: holders.iter().map(|text| text.parse().unwrap()).collect(),
            cluster_name: Some("lab".parse().unwrap()),
            proxy: vec!["default/web-1=web".parse().unwrap()],
            ingresses: vec!["east".to_owned()],
        };
        certificates(&args(&["a=10.0.0.1", "b=b.lab"])).unwrap();
        let before = std::fs::read(ca(&out)).unwrap();
        let secrets = std::fs::read(secrets_keys(&out)).unwrap();
        certificates(&args(&["a=10.0.0.1", "b=b.lab"])).unwrap();
        assert_eq!(std::fs::read(ca(&out)).unwrap(), before);
        std::fs::remove_file(paths(&out, "b").1).unwrap();
        certificates(&args(&["a=10.0.0.1", "b=b.lab"])).unwrap();
        assert_ne!(std::fs::read(ca(&out)).unwrap(), before);
        assert_eq!(std::fs::read_dir(&out).unwrap().count(), 6 + 3, "no key of the CA");
        for name in ["web-1", "ingress-east"] {
            assert!(out.join(format!("tokens/{name}.token")).exists(), "{name}");
        }
        assert_eq!(std::fs::read(secrets_keys(&out)).unwrap(), secrets, "this one stays");
        for wrong in [&["a=x", "a=y"][..], &["ca=x"]] {
            assert!(certificates(&args(wrong)).unwrap_err().to_string().contains("each name once"));
        }
    }
}
