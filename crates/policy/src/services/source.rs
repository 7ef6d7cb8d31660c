//! References to certificates and keys.

use std::fmt;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

use crate::schema::{Unsupported, formats};
use crate::violation::Field;

/// PEM data, which may include a private key.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Pem(pub Arc<[u8]>);

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pem(..)")
    }
}

/// The place of PEM data.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Source {
    Inline(Pem),
    /// The name of a Secret in the same mesh.
    Secret(String),
}

impl Source {
    pub fn secret(&self) -> Option<&str> {
        if let Self::Secret(name) = self { Some(name) } else { None }
    }
}

/// Both of Kuma's forms. Exactly one place must be set.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DataSource {
    /// The name of a Secret in the mesh.
    #[schemars(length(min = 1, max = 253), extend("format" = "name", "examples" = ["key"]))]
    #[schemars(extend("x-names" = "secret"))]
    secret: Option<String>,
    /// The data in base64. Everyone who can read this resource can read it.
    #[schemars(extend("format" = "base64"))]
    inline: Option<String>,
    /// The data as text. Everyone who can read this resource can read it.
    #[schemars(length(min = 1))]
    inline_string: Option<String>,
    /// Which of secretRef and insecureInline is set.
    #[serde(rename = "type")]
    form: Option<Form>,
    /// The same as secret.
    secret_ref: Option<SecretRef>,
    /// The same as inlineString.
    insecure_inline: Option<Inline>,
    /// Control planes do not read files. Use a Secret.
    #[serde(rename = "file")]
    _file: Option<Unsupported>,
    /// Control planes do not read variables. Use a Secret.
    #[serde(rename = "envVar")]
    _env_var: Option<Unsupported>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(extend("x-unsupported-values" = {"File": "Use a Secret.", "EnvVar": "Use a Secret."}))]
enum Form {
    Secret,
    InsecureInline,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct SecretRef {
    /// The kind of the resource.
    #[serde(rename = "kind")]
    _kind: SecretKind,
    /// The name of a Secret in the mesh.
    #[schemars(length(min = 1, max = 253), extend("format" = "name", "examples" = ["key"]))]
    #[schemars(extend("x-names" = "secret"))]
    name: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
enum SecretKind {
    Secret,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
struct Inline {
    /// The data as text.
    #[schemars(length(min = 1))]
    value: String,
}

impl DataSource {
    fn sources(&self) -> impl Iterator<Item = Source> {
        let secrets = self.secret.iter().chain(self.secret_ref.iter().map(|it| &it.name));
        let texts =
            self.inline_string.iter().chain(self.insecure_inline.iter().map(|it| &it.value));
        let encoded = self.inline.iter().map(|text| formats::base64(text).unwrap_or_default());
        let inline = encoded.chain(texts.map(|text| text.clone().into_bytes()));
        secrets.cloned().map(Source::Secret).chain(inline.map(|it| Source::Inline(Pem(it.into()))))
    }

    pub(crate) fn validate(&self, at: &Field<'_>) {
        let reason =
            "must have exactly one of secret, inline, inlineString, secretRef and insecureInline";
        at.ensure(self.sources().count() == 1, "", reason);
        let is_consistent = self.form.is_none_or(|form| match form {
            Form::Secret => self.secret_ref.is_some(),
            Form::InsecureInline => self.insecure_inline.is_some(),
        });
        at.ensure(is_consistent, "type", "must name the field that is set");
    }

    pub(crate) fn to_source(&self) -> Source {
        self.sources().next().unwrap_or_else(|| Source::Inline(Pem(Arc::default())))
    }
}
