//! Creation and renewal of a release's certificates. All replicas do this concurrently: a Secret is
//! written only if it has not changed since it was read.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_serve::pki::{self, Authority, CLOCK_SKEW, CertInfo, IssuedCert, Subject};
use higuma_serve::{Transport, TransportPaths};
use kube::Client;
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::RunArgs;
use crate::api::{Type, items, text};
use crate::control_plane_names;
use crate::status::unix_now;

/// The Secrets with the release's CA, with the control plane's certificate, and with the certificate
/// that a zone was installed with.
const CA_SECRET: &str = "higuma-ca";
const TLS_SECRET: &str = "higuma-tls";
const JOIN_SECRET: &str = "higuma-join";
/// In a zone's Secret, the certificate that the current one is a renewal of.
const ORIGIN_FILE: &str = "installed.pem";
const CA_LIFETIME: Duration = Duration::from_hours(24 * 3650);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(20);
/// A response has a key and a few certificates.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The files of a Secret, by name.
type Files = BTreeMap<String, String>;

/// A Secret as it was read. It does not exist if `object` is null.
struct Secret {
    name: &'static str,
    object: Value,
    files: Files,
}

fn file<'a>(files: &'a Files, name: &str) -> &'a str {
    files.get(name).map_or("", String::as_str)
}

fn tls_files(ca: &str, issued: IssuedCert) -> Files {
    let files = [
        ("ca.pem", ca.to_owned()),
        ("cert.pem", issued.certificate_pem),
        ("key.pem", issued.key_pem),
    ];
    files.map(|(name, pem)| (name.to_owned(), pem)).into()
}

fn renewal_client(transport: &Transport) -> reqwest::Result<reqwest::Client> {
    let builder = reqwest::Client::builder().no_proxy().timeout(TIMEOUT / 4);
    builder.tls_backend_preconfigured((*transport.rustls_client()).clone()).build()
}

/// Reads the global's response to a renewal, which need not declare its length.
async fn read_files(mut response: reqwest::Response) -> Result<Files> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(
            body.len() <= MAX_RESPONSE_BYTES,
            "the response exceeds {MAX_RESPONSE_BYTES} bytes"
        );
    }

    ensure!(response.status().is_success(), "{}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}

/// Returns whether a certificate is missing or has passed two thirds of its lifetime.
fn is_due(pem: &str) -> bool {
    CertInfo::from_pem(pem).ok().is_none_or(|info| {
        let lifetime = info.not_after - info.not_before - CLOCK_SKEW.as_secs().cast_signed();
        unix_now() >= info.not_after - lifetime / 3
    })
}

pub(super) struct Issuer {
    client: Client,
    args: RunArgs,
    /// The CA of the control plane's certificate. Sent once the webhooks' certificate exists.
    ca: watch::Sender<String>,
    /// The files that the webhooks are served with.
    own: Files,
}

impl Issuer {
    pub(super) fn new(client: Client, args: RunArgs) -> (Self, watch::Receiver<String>) {
        let (ca, receiver) = watch::channel(String::new());
        (Self { client, args, ca, own: Files::new() }, receiver)
    }

    pub(super) fn paths(&self) -> TransportPaths {
        let [ca, cert, key] =
            ["ca.pem", "cert.pem", "key.pem"].map(|it| self.args.work_dir.join(it));
        TransportPaths { ca, cert, key }
    }

    pub(super) async fn run(&mut self) -> Infallible {
        let mut last = None;
        loop {
            let result = tokio::time::timeout(TIMEOUT, self.reconcile()).await.context("timed out");
            let error = result.and_then(|result| result).err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| error != last) {
                tracing::warn!(error, "failed to update the certificates; retrying");
            }
            last = error;
            tokio::time::sleep(if last.is_some() { RETRY_INTERVAL } else { CHECK_INTERVAL }).await;
        }
    }

    async fn reconcile(&mut self) -> Result<()> {
        let authority = self.authority().await?;
        let (ca, lifetime) = (authority.certificate_pem(), self.args.certificate_lifetime);
        if file(&self.own, "ca.pem") != ca || is_due(file(&self.own, "cert.pem")) {
            let dns = vec![format!("higuma-injector.{}.svc", self.args.namespace)];
            let issued = authority.issue(&Subject { dns, ..Subject::default() }, lifetime)?;
            let paths = self.paths();
            pki::write_certificate(&paths.ca, ca)?;
            pki::write_key(&paths.key, &issued.key_pem)?;
            pki::write_certificate(&paths.cert, &issued.certificate_pem)?;
            self.own = tls_files(ca, issued);
        }
        let mut tls = self.read(TLS_SECRET).await?;
        let files = match self.args.global.is_empty() {
            true => self.issue(&authority, &tls.files).await?,
            false => joined(self.read(JOIN_SECRET).await?.files, &tls.files)?,
        };
        self.write(&mut tls, files).await?;
        self.trust(ca).await?;
        let ca = file(&tls.files, "ca.pem").to_owned();
        self.ca.send_if_modified(|known| std::mem::replace(known, ca) != *known);
        if !self.args.global.is_empty() && is_due(file(&tls.files, "cert.pem")) {
            let mut files = tls.files.clone();
            files.extend(self.renew_at_global(&tls.files).await?);
            self.write(&mut tls, files).await?;
        }
        Ok(())
    }

    /// Returns the release's CA. A renewal keeps its key, so running pods continue to trust it.
    async fn authority(&self) -> Result<Authority> {
        let mut secret = self.read(CA_SECRET).await?;
        let (certificate, key) = (file(&secret.files, "ca.pem"), file(&secret.files, "ca-key.pem"));
        let authority = match Authority::from_pem(certificate, key) {
            _ if secret.object.is_null() => {
                Authority::generate(&format!("higuma {}", self.args.cluster_name), CA_LIFETIME)?
            }
            Ok(authority) if is_due(certificate) => authority.renewed(CA_LIFETIME)?,
            loaded => return loaded.context("the Secret higuma-ca needs ca.pem and ca-key.pem"),
        };
        let files = [
            ("ca.pem", authority.certificate_pem().to_owned()),
            ("ca-key.pem", authority.key_pem()),
        ];
        self.write(&mut secret, files.map(|(name, pem)| (name.to_owned(), pem)).into()).await?;
        Ok(authority)
    }

    /// Returns the control plane's files: `current`, unless they are due or lack a name.
    async fn issue(&self, authority: &Authority, current: &Files) -> Result<Files> {
        let RunArgs { namespace, cluster_name, zone, extra_names, .. } = &self.args;
        let uri =
            zone.as_ref().map_or_else(|| cluster_name.global_uri(), |it| cluster_name.zone_uri(it));
        let mut names = [control_plane_names(namespace), extra_names.clone()].concat();
        names.extend(["localhost", "127.0.0.1"].map(str::to_owned));
        if zone.is_none() {
            let sync = Type::core("Service")
                .get(&self.client, namespace, "higuma-global-zone-sync")
                .await?;
            let status = sync.unwrap_or_default()["status"].take();
            let external = items(&status["loadBalancer"]["ingress"]).iter();
            names.extend(
                external
                    .filter_map(|it| it["ip"].as_str().or_else(|| it["hostname"].as_str()))
                    .map(str::to_owned),
            );
        }
        let mut subject =
            Subject { common_name: "higuma".to_owned(), uris: vec![uri], ..Subject::default() };
        names.iter().for_each(|name| subject.add_address(name));
        let (ca, pem) = (authority.certificate_pem(), file(current, "cert.pem"));
        if file(current, "ca.pem") == ca
            && !is_due(pem)
            && Subject::from_pem(pem).is_ok_and(|it| it == subject)
        {
            return Ok(current.clone());
        }
        Ok(tls_files(ca, authority.issue(&subject, self.args.certificate_lifetime)?))
    }

    /// Exchanges the zone's certificate for a new one with the same names.
    async fn renew_at_global(&self, files: &Files) -> Result<Files> {
        let transport = Transport::from_pem(
            file(files, "ca.pem"),
            file(files, "cert.pem"),
            file(files, "key.pem"),
        )?;
        let client = renewal_client(&transport)?;
        let mut result = Err(anyhow::anyhow!("no address"));
        for address in &self.args.global {
            let request = client.post(format!("https://{address}/certificate"));
            let request = request.header("client-id", self.args.zone.clone().unwrap_or_default());
            result = async {
                let new = read_files(request.send().await?).await?;
                Transport::from_pem(
                    file(&new, "ca.pem"),
                    file(&new, "cert.pem"),
                    file(&new, "key.pem"),
                )?;
                Ok(new)
            }
            .await;
            if result.is_ok() {
                break;
            }
        }
        result.context("the global control plane did not renew the zone's certificate")
    }

    /// Makes the API server trust the webhooks' CA.
    async fn trust(&self, ca: &str) -> Result<()> {
        const VALIDATING: &str = "ValidatingWebhookConfiguration";
        const MUTATING: &str = "MutatingWebhookConfiguration";

        let bundle = STANDARD.encode(ca);
        let name = format!("higuma-{}", self.args.namespace);
        self.set_ca_bundle(VALIDATING, &name, &bundle).await?;
        self.set_ca_bundle(MUTATING, &name, &bundle).await?;

        // Only a zone has webhooks for pods.
        if self.args.zone.is_some() {
            self.set_ca_bundle(MUTATING, &format!("zzz-{name}"), &bundle).await?;
        }
        Ok(())
    }

    /// Sets the `caBundle` of all webhooks in a configuration.
    async fn set_ca_bundle(&self, kind: &str, name: &str, bundle: &str) -> Result<()> {
        let plural = format!("{}s", kind.to_lowercase());
        let resource = Type::new("admissionregistration.k8s.io/v1", kind, &plural);
        let configuration = resource.get(&self.client, "", name).await?;
        let configuration = configuration.with_context(|| format!("no {kind} {name}"))?;

        let mut outdated = Vec::new();
        for webhook in items(&configuration["webhooks"]) {
            if webhook["clientConfig"]["caBundle"] != bundle {
                outdated
                    .push(json!({"name": webhook["name"], "clientConfig": {"caBundle": bundle}}));
            }
        }

        if !outdated.is_empty() {
            let patch = Patch::Strategic(json!({"webhooks": outdated}));
            resource.api(&self.client, "").patch(name, &PatchParams::default(), &patch).await?;
        }
        Ok(())
    }

    async fn read(&self, name: &'static str) -> Result<Secret> {
        let object = Type::core("Secret").get(&self.client, &self.args.namespace, name).await?;
        let object = object.unwrap_or_default();
        let files = object["data"].as_object().into_iter().flatten().filter_map(|(name, data)| {
            Some((name.clone(), String::from_utf8(STANDARD.decode(text(data)).ok()?).ok()?))
        });
        Ok(Secret { name, files: files.collect(), object })
    }

    /// Creates or replaces a Secret, unless it has these files.
    async fn write(&self, secret: &mut Secret, files: Files) -> Result<()> {
        if secret.files == files {
            return Ok(());
        }
        let (name, mut object) = (secret.name, secret.object.clone());
        (object["apiVersion"], object["kind"]) = ("v1".into(), "Secret".into());
        object["metadata"]["name"] = name.into();
        object["data"] =
            files.iter().map(|(name, pem)| (name.clone(), STANDARD.encode(pem))).collect();
        let api = Type::core("Secret").api(&self.client, &self.args.namespace);
        let (object, params) = (serde_json::from_value(object)?, PostParams::default());
        let written = match secret.object.is_null() {
            true => api.create(&params, &object).await,
            false => api.replace(name, &params, &object).await,
        };
        let written = written.with_context(|| format!("failed to write the Secret {name}"))?;
        (secret.object, secret.files) = (serde_json::to_value(written)?, files);
        tracing::info!(secret = name, "stored a new certificate");
        Ok(())
    }
}

/// Returns the zone's files: `current` if they are a renewal of the `installed` ones, or else those,
/// unless they have expired.
fn joined(mut installed: Files, current: &Files) -> Result<Files> {
    let pem = file(&installed, "cert.pem").to_owned();
    let is_valid = CertInfo::from_pem(&pem).is_ok_and(|it| it.not_after > unix_now());
    let origin = file(current, ORIGIN_FILE);
    if origin == pem || !is_valid {
        ensure!(!origin.is_empty(), "the Secret {JOIN_SECRET} has no valid certificate");
        return Ok(current.clone());
    }
    installed.insert(ORIGIN_FILE.to_owned(), pem);
    Ok(installed)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn reads_a_renewal_without_a_declared_length() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/certificate", listener.local_addr().unwrap());
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            let response = "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{\"cert.pem\": \"new\"}";
            stream.write_all(response.as_bytes()).await.unwrap();
        };

        let authority = Authority::generate("test", CA_LIFETIME).unwrap();
        let subject = Subject { dns: vec!["zone".to_owned()], ..Subject::default() };
        let own = authority.issue(&subject, TIMEOUT).unwrap();
        let transport =
            Transport::from_pem(authority.certificate_pem(), &own.certificate_pem, &own.key_pem);
        let client = renewal_client(&transport.unwrap()).unwrap();
        let ((), response) = tokio::join!(server, client.post(url).send());

        let files = read_files(response.unwrap()).await.unwrap();
        assert_eq!(file(&files, "cert.pem"), "new");
    }
}
