//! The resources of a Kuma, from its REST API or an export.

use higuma_api::migration::KumaApi;
use higuma_migrate::{KumaClient, KumaError};
use serde_json::Value;

use crate::args::KumaFlags;
use crate::client::trust::{MAX_FILE_BYTES, Token};
use crate::failure::Failure;
use crate::manifest;
use crate::output::note;

/// Prefix of the output of `kumactl export`.
const EXPORT_HEADER: &str = "# Product: ";

pub(crate) struct Source {
    pub(crate) documents: Vec<Value>,
    /// Whether kumactl wrote the input, which may then be incomplete.
    pub(crate) is_export: bool,
}

impl Source {
    pub(crate) async fn read(from: &str, kuma: &KumaFlags) -> Result<Self, Failure> {
        if KumaClient::is_api_url(from) {
            let documents = KumaClient::new(&kuma.api(from)?)?.resources().await?;
            return Ok(Self { documents, is_export: false });
        }
        if kuma.kuma_token_file.is_some() || kuma.kuma_ca_file.is_some() {
            note(
                "warning: Kuma's token and CA are not used, because the source is not its REST API",
            );
        }
        let failure = |errors: Vec<String>| Failure::error(errors.join("\n"));
        let inputs = manifest::inputs(&[from.to_owned()]).await.map_err(failure)?;
        let sources = manifest::sources(inputs).map_err(failure)?;
        let is_export = sources.iter().any(|source| source.text.starts_with(EXPORT_HEADER));
        Ok(Self { documents: manifest::unvalidated(sources).map_err(failure)?, is_export })
    }
}

impl KumaFlags {
    /// Reads the credentials for the API at `url`.
    pub(crate) fn api(&self, url: &str) -> Result<KumaApi, Failure> {
        let token = self.kuma_token_file.as_deref().map(Token::read).transpose();
        let ca = self.kuma_ca_file.as_deref().map(|file| {
            higuma_files::read_text(file, MAX_FILE_BYTES).map_err(|error| {
                Failure::usage(format!("--kuma-ca-file {}: {error}", file.display()))
            })
        });
        let token = token.map_err(Failure::usage)?.map(Token::into_string);
        Ok(KumaApi { url: url.to_owned(), token, ca: ca.transpose()? })
    }
}

impl From<KumaError> for Failure {
    fn from(error: KumaError) -> Self {
        match error {
            KumaError::Settings(reason) => Self::usage(reason),
            error => Self::error(format!("failed to read from Kuma: {error}")),
        }
    }
}
