//! The token, client certificate and CA files: reading and parsing them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::HeaderValue;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use super::ControlPlaneError;
use super::trust::{Trust, Verifier};
use crate::expiry::{self, Expiry};

/// A bundle of all public CAs is about 300 KiB.
const MAX_PEM_BYTES: u64 = 1 << 20;
/// Twice the size of the largest token that a control plane accepts.
const MAX_TOKEN_BYTES: u64 = 16 << 10;

/// Paths of a client certificate and its private key, both PEM.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// A file's path and its contents when it was last read.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct File {
    path: PathBuf,
    role: Role,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Ca,
    Token,
    Certificate,
    Key,
}

impl File {
    pub(super) fn read(path: &Path, role: Role) -> Result<Self, ControlPlaneError> {
        let mut file = Self { path: path.to_owned(), role, bytes: Vec::new() };
        // The mode of a mounted secret cannot be changed, and only this container sees it.
        let is_mounted = rustix::fs::statvfs(path)
            .is_ok_and(|it| it.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY));
        if let Some(exposure) = file.load()?.filter(|_| !is_mounted) {
            tracing::warn!(file = %path.display(), "insecure credential file: {exposure}");
        }
        Ok(file)
    }

    /// Returns a warning if the file is secret and world-readable.
    fn load(&mut self) -> Result<Option<String>, ControlPlaneError> {
        let exposure = match self.role {
            Role::Token | Role::Key => higuma_files::check_permissions(&self.path),
            Role::Ca | Role::Certificate => Ok(None),
        };
        let exposure = exposure.map_err(|error| self.invalid(error))?;
        let limit = if self.role == Role::Token { MAX_TOKEN_BYTES } else { MAX_PEM_BYTES };
        self.bytes = higuma_files::read(&self.path, limit).map_err(|source| match self.role {
            Role::Ca => ControlPlaneError::ReadCa { path: self.path.clone(), source },
            _ => self.invalid(source),
        })?;
        Ok(exposure)
    }

    fn invalid(&self, error: impl std::fmt::Display) -> ControlPlaneError {
        let (path, reason) = (self.path.clone(), error.to_string());
        match self.role {
            Role::Ca => ControlPlaneError::Ca { path, reason: format!(" ({reason})") },
            Role::Token => ControlPlaneError::Token { path, reason },
            Role::Certificate | Role::Key => ControlPlaneError::Certificate { path, reason },
        }
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, ControlPlaneError> {
        match CertificateDer::pem_slice_iter(&self.bytes).collect::<Result<Vec<_>, _>>() {
            Ok(certs) if certs.is_empty() => Err(self.invalid("no certificate found")),
            Ok(certs) => Ok(certs),
            Err(_) => Err(self.invalid("malformed PEM")),
        }
    }
}

/// All credential files. Contains secrets, so it does not implement `Debug`.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    /// `None` with `--plaintext`.
    pub(crate) ca: Option<File>,
    pub(crate) token: Option<File>,
    /// The certificate and its key.
    pub(crate) certificate: Option<[File; 2]>,
}

impl Credentials {
    /// Reads the files again. Blocks. A file that cannot be read keeps its previous contents, so
    /// that it does not hold up the others, and its error is returned.
    pub(crate) fn reread(mut self) -> (Self, Option<ControlPlaneError>) {
        let files = self.ca.iter_mut().chain(&mut self.token);
        let mut error = None;
        for file in files.chain(self.certificate.iter_mut().flatten()) {
            // A pipe, such as the shell's `<(...)`, can be read only once.
            if !file.path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
                error = file.load().err().or(error);
            }
        }
        (self, error)
    }

    pub(super) fn authorization(&self) -> Result<Option<HeaderValue>, ControlPlaneError> {
        let Some(file) = &self.token else { return Ok(None) };
        let token = file.bytes.trim_ascii();
        if token.is_empty() || !token.iter().all(u8::is_ascii_graphic) {
            return Err(file.invalid("expected exactly one token"));
        }
        let value = HeaderValue::from_bytes(&[b"Bearer ", token].concat());
        let mut value = value.map_err(|error| file.invalid(error))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }

    pub(super) fn tls(
        &self,
        trust: &Arc<Trust>,
    ) -> Result<Option<ClientConfig>, ControlPlaneError> {
        let Some(ca) = &self.ca else { return Ok(None) };
        let mut roots = RootCertStore::empty();
        for certificate in ca.certificates()? {
            roots.add(certificate).map_err(|error| ca.invalid(error))?;
        }
        higuma_serve::install_crypto_provider();
        let verifier = Arc::new(Verifier::new(roots, trust.clone()));
        let builder = higuma_serve::client_config_builder()
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some([certificate, key]) => {
                let der = PrivateKeyDer::from_pem_slice(&key.bytes);
                let der = der.map_err(|_| key.invalid("no PEM private key found"))?;
                let config = builder.with_client_auth_cert(certificate.certificates()?, der);
                config.map_err(|error| certificate.invalid(error))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        // A resumed session would skip the expiry and revocation checks.
        config.resumption = Resumption::disabled();
        Ok(Some(config))
    }

    pub(super) fn expiries(&self) -> Vec<Expiry> {
        let certificate = self.certificate.iter().map(|[certificate, _]| certificate);
        let expiry = |file: &File| {
            let certificates = expiry::certificate_validities(&file.bytes);
            let (kind, validity) = match file.role {
                Role::Token => (expiry::Kind::Token, expiry::token_validity(&file.bytes)),
                // During a CA rotation the bundle also contains the outgoing CA.
                Role::Ca => (expiry::Kind::ControlPlaneCa, certificates.max_by_key(|v| v.end)),
                _ => (expiry::Kind::ClientCertificate, certificates.min_by_key(|v| v.end)),
            };
            let name = file.path.file_name()?.to_string_lossy().into_owned();
            Some(Expiry { kind, name, validity: validity? })
        };
        self.ca.iter().chain(&self.token).chain(certificate).filter_map(expiry).collect()
    }
}
