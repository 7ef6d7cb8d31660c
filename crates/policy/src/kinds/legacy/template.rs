//! ProxyTemplate: the predecessor of MeshProxyPatch.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::kinds::Unused;
use crate::kinds::patch::Modification;
use crate::plan::{Operation, ProxySettings};
use crate::schema::Unsupported;
use crate::violation::Field;

/// The changes. A change that Envoy rejects is reported and skipped.
#[derive(Debug, Deserialize, JsonSchema)]
pub(crate) struct ProxyTemplate {
    /// The configuration to start from, which must be that of a sidecar.
    #[serde(default)]
    imports: Vec<Import>,
    /// The changes, in order.
    #[serde(default)]
    modifications: Vec<Modification<LegacyOperation>>,
    /// Add clusters and listeners with modifications instead.
    #[serde(rename = "resources")]
    _resources: Option<Unsupported>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum Import {
    DefaultProxy,
}

#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
enum LegacyOperation {
    Add,
    AddFirst,
    AddLast,
    AddBefore,
    AddAfter,
    Remove,
    Patch,
}

impl From<LegacyOperation> for Operation {
    fn from(operation: LegacyOperation) -> Self {
        match operation {
            LegacyOperation::Add => Self::Add,
            LegacyOperation::AddFirst => Self::AddFirst,
            LegacyOperation::AddLast => Self::AddLast,
            LegacyOperation::AddBefore => Self::AddBefore,
            LegacyOperation::AddAfter => Self::AddAfter,
            LegacyOperation::Remove => Self::Remove,
            LegacyOperation::Patch => Self::Patch,
        }
    }
}

impl Conf for ProxyTemplate {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        at.ensure(
            !self.imports.is_empty(),
            "imports",
            "must list default-proxy; an empty configuration is not supported",
        );
        Modification::validate_all(&self.modifications, at, "modifications");
    }
}

impl PolicyType for ProxyTemplate {
    const NAME: &'static str = "ProxyTemplate";
    const ABOUT: &'static str = "Changes the Envoy configuration of sidecars directly. Only the most specific \
        one applies, and none where a MeshProxyPatch does.";
    const SHAPE: Shape = Shape::LegacyProxy { conf: Section::new::<Self>(&[]) };
    const OVERRIDDEN_BY: &'static [&'static str] = &["MeshProxyPatch"];

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, cx: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        settings.patches =
            conf.modifications.iter().map(|it| it.to_plan("", cx)).collect::<Result<_, _>>()?;
        Ok(())
    }
}
