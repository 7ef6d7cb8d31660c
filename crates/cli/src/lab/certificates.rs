//! `higuma lab certificates`: disposable credentials for the Compose lab.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use higuma_global::offline::SecretsKeys;
use higuma_model::ClusterName;
use higuma_model::spec::SERVICE_TAG;
use higuma_serve::pki::{Authority, CertInfo, Subject, write_certificate, write_key};
use higuma_tokens::{DataplaneClaims, INGRESS_SCOPE, ZoneClaims, sign};

use crate::certificates::{self, is_address};
use crate::commands::validity;
use crate::output::print;

const VALIDITY: Duration = Duration::from_hours(24 * 30);
/// Long enough that a new lab does not warn about an expiring CA.
const CA_VALIDITY: Duration = Duration::from_hours(24 * 90);

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  higuma lab certificates --out pki --holder remote-east=10.1.0.1 \\
    --proxy default/web-1=web --ingresses east

Writes ca.pem, NAME.pem and NAME-key.pem, valid for 30 days, unless all exist.
The CA's key is discarded. Creates secrets.keys and a token signing key (named
`lab`) if missing, and writes world-readable tokens to tokens/NAME.token.")]
pub(super) struct CertificatesArgs {
    /// Output directory
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Control plane to issue a certificate to (repeatable)
    #[arg(long, value_name = "NAME=ADDR,ADDR", required = true)]
    holder: Vec<String>,
    /// Cluster of the holders named global-N and remote-ZONE
    #[arg(long, value_name = "NAME")]
    cluster_name: Option<ClusterName>,
    /// Proxy to issue a token to (repeatable)
    #[arg(long, value_name = "MESH/NAME=SERVICE")]
    proxy: Vec<String>,
    /// Zone to issue an ingress token to (repeatable)
    #[arg(long, value_name = "ZONE")]
    ingresses: Vec<String>,
}

impl CertificatesArgs {
    pub(super) fn run(&self) -> Result<()> {
        let subjects: Vec<_> =
            self.holder.iter().map(|holder| self.subject(holder)).collect::<Result<_>>()?;
        let mut names = BTreeSet::from(["ca"]);
        let are_unique = subjects.iter().all(|subject| names.insert(&subject.common_name));
        ensure!(are_unique, "--holder: names must be unique, and \"ca\" is reserved");
        let dir = &self.out;
        fs::create_dir_all(dir.join("tokens"))
            .with_context(|| format!("failed to create {}", dir.display()))?;
        self.write_tokens()?;
        if !certificates::secrets_keys(dir).exists() {
            write_key(&certificates::secrets_keys(dir), &SecretsKeys::generate().1)?;
        }
        let is_current = |subject: &Subject| {
            let (certificate, key) = certificates::paths(dir, &subject.common_name);
            let info = CertInfo::from_pem(&fs::read_to_string(certificate).unwrap_or_default());
            key.exists()
                && info.is_ok_and(|info| subject.uris.iter().all(|u| info.uris.contains(u)))
        };
        if !certificates::ca(dir).exists() || !subjects.iter().all(is_current) {
            let ca = Authority::generate("higuma lab", CA_VALIDITY)?;
            let issued = certificates::issue(&ca, &subjects, VALIDITY)?;
            write_certificate(&certificates::ca(dir), ca.certificate_pem())?;
            certificates::write(dir, &subjects, &issued)?;
        }
        Ok(print(format!("the lab's credentials are in {}", dir.display()))?)
    }

    fn subject(&self, holder: &str) -> Result<Subject> {
        let (name, addresses) = holder.split_once('=').unwrap_or_default();
        let is_valid = is_address(name) && addresses.split(',').all(is_address);
        ensure!(is_valid, "invalid --holder {holder:?}: expected NAME=ADDR,ADDR");
        let uri = self.cluster_name.as_ref().and_then(|cluster| match name.split_once('-')? {
            ("global", id) => Some(cluster.node_uri(id.parse().ok()?)),
            ("remote", zone) => Some(cluster.zone_uri(zone)),
            _ => None,
        });
        let uris = uri.into_iter().collect();
        let mut subject = Subject { common_name: name.to_owned(), uris, ..Subject::default() };
        addresses.split(',').for_each(|address| certificates::add_address(&mut subject, address));
        Ok(subject)
    }

    /// Writes world-readable tokens, because the proxy containers run as another user.
    fn write_tokens(&self) -> Result<()> {
        let (path, _) = certificates::signing_key(&self.out);
        if !path.exists() {
            crate::generate::signing_key::create(&self.out)?;
        }
        let key = fs::read(&path).with_context(|| format!("failed to read {}", path.display()))?;
        let write = |name: &str, token: String| {
            ensure!(is_address(name), "invalid proxy name {name:?}");
            Ok(write_certificate(&self.out.join(format!("tokens/{name}.token")), &token)?)
        };
        for proxy in &self.proxy {
            let (id, service) = proxy.split_once('=').unwrap_or_default();
            let (mesh, name) = id.split_once('/').context("--proxy: expected MESH/NAME=SERVICE")?;
            let claims = DataplaneClaims {
                name: name.to_owned(),
                mesh: mesh.to_owned(),
                tags: BTreeMap::from([(SERVICE_TAG.to_owned(), vec![service.to_owned()])]),
                strict_tags: false,
                kind: String::new(),
                workload: String::new(),
                validity: validity("30d")?,
            };
            write(name, sign(&claims, "lab", &key)?)?;
        }
        for zone in &self.ingresses {
            let scope = vec![INGRESS_SCOPE.to_owned()];
            let claims = ZoneClaims { zone: zone.clone(), scope, validity: validity("30d")? };
            write(&format!("ingress-{zone}"), sign(&claims, "lab", &key)?)?;
        }
        Ok(())
    }
}
