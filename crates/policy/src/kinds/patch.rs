//! MeshProxyPatch: direct changes of Envoy's configuration.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{PROXIES, Unused};
use crate::envoy_json;
use crate::evaluate::Apply;
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Operation, Patch, PatchChange, PatchTarget, ProxySettings};
use crate::tags::Tags;
use crate::violation::{Field, path};
use crate::yaml::{parse_yaml, separators};

/// The most YAML in the values of one policy, like the limit on the elements of a resource.
const MAX_SEPARATORS: usize = 16_384;

/// The changes. A change that Envoy rejects is reported and skipped.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct MeshProxyPatch {
    /// The changes, in order. The lists of all policies add up.
    #[schemars(length(min = 1))]
    append_modifications: Vec<Modification<Operation>>,
}

/// One change, with exactly one field.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-names" = "code"))]
pub(super) struct Modification<O> {
    /// Changes clusters.
    cluster: Option<Change<O>>,
    /// Changes listeners.
    listener: Option<Change<O>>,
    /// Changes the network filters of listeners.
    network_filter: Option<Change<O>>,
    /// Changes the HTTP filters of listeners.
    http_filter: Option<Change<O>>,
    /// Changes the virtual hosts of route configurations.
    virtual_host: Option<Change<O>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Change<O> {
    /// The conditions, which must all hold. Defaults to everything.
    #[serde(default)]
    r#match: Match,
    /// What to do. Only filters have a position.
    operation: O,
    /// The Envoy message in YAML. A patch merges it: lists are appended, and other values are replaced.
    #[schemars(length(max = 65_536))]
    value: Option<String>,
    /// For a patch, RFC 6902 operations instead of value. For a filter, they apply to its typedConfig.
    #[serde(default)]
    json_patches: Vec<JsonPatch>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
struct Match {
    /// The purpose of the resource: inbound, outbound, transparent, direct-access or prometheus.
    origin: String,
    /// The name of the cluster, listener, filter or virtual host.
    name: String,
    /// For a listener, the tags of its inbound or outbound.
    tags: Tags,
    /// For a filter, the name of its listener.
    listener_name: String,
    /// For a filter, the tags of its listener.
    listener_tags: Tags,
    /// For a virtual host, the name of its route configuration.
    route_configuration_name: String,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct JsonPatch {
    /// The operation.
    #[schemars(extend("enum" = ["add", "remove", "replace", "move", "copy"]))]
    op: String,
    /// A JSON pointer, with field names in camelCase.
    path: String,
    /// The value for add and replace.
    value: Option<Value>,
    /// The source pointer for move and copy.
    from: Option<String>,
}

/// A relative path and a reason.
type Invalid = (String, String);

impl<O: Copy + Into<Operation>> Change<O> {
    fn check(&self, target: PatchTarget) -> Result<(), (&'static str, &'static str)> {
        let (operation, conditions) = (self.operation.into(), &self.r#match);
        let is_filter = matches!(target, PatchTarget::NetworkFilter | PatchTarget::HttpFilter);
        let is_edit = matches!(operation, Operation::Remove | Operation::Patch);
        let needs_name = is_filter
            && matches!(operation, Operation::AddBefore | Operation::AddAfter | Operation::Patch);
        let (has_value, has_patches) = (self.value.is_some(), !self.json_patches.is_empty());
        let is_new = operation == Operation::Add && target != PatchTarget::VirtualHost;
        let rules = [
            (
                is_edit || is_filter != (operation == Operation::Add),
                "operation",
                "has a position for filters, and only for them",
            ),
            (
                !needs_name || !conditions.name.is_empty(),
                "match.name",
                "must be defined for this operation",
            ),
            (
                !is_new || conditions.name.is_empty() && conditions.origin.is_empty(),
                "match",
                "must not be set for this operation",
            ),
            (!has_patches || operation == Operation::Patch, "jsonPatches", "are only for a patch"),
            (
                !has_value || operation != Operation::Remove,
                "value",
                "must not be set for this operation",
            ),
            (
                has_value != has_patches || operation == Operation::Remove,
                "",
                "must have exactly one of value and jsonPatches",
            ),
            (
                target == PatchTarget::Listener || conditions.tags.is_empty(),
                "match.tags",
                "are only for a listener",
            ),
            (
                is_filter || conditions.listener_tags.is_empty(),
                "match.listenerTags",
                "are only for a filter",
            ),
            (
                is_filter || conditions.listener_name.is_empty(),
                "match.listenerName",
                "is only for a filter",
            ),
            (
                target == PatchTarget::VirtualHost
                    || conditions.route_configuration_name.is_empty(),
                "match.routeConfigurationName",
                "is only for a virtual host",
            ),
        ];
        rules
            .into_iter()
            .find(|(holds, ..)| !holds)
            .map_or(Ok(()), |(_, name, reason)| Err((name, reason)))
    }

    fn parse(&self, target: PatchTarget) -> Result<PatchChange, Invalid> {
        self.check(target).map_err(|(name, reason)| (name.to_owned(), reason.to_owned()))?;
        if let Some(text) = &self.value {
            let value = parse_yaml(text).map_err(|error| error.to_string());
            let value = value.and_then(|value| canonical(target.message(), &value));
            return value.map(PatchChange::Value).map_err(|reason| ("value".to_owned(), reason));
        }
        let operations = self.json_patches.iter().enumerate().map(
            |(index, JsonPatch { op, path, value, from })| {
                let mut operation = json!({"op": op, "path": path, "from": from});
                value.iter().for_each(|value| operation["value"] = value.clone());
                serde_json::from_value(operation)
                    .map_err(|error| (path::index("jsonPatches", index), error.to_string()))
            },
        );
        Ok(PatchChange::Json(json_patch::Patch(operations.collect::<Result<_, _>>()?)))
    }
}

/// Checks an Envoy message, and returns it with the field names that resources are decoded with. A
/// field that is set to its default is dropped, as in protobuf.
pub(super) fn canonical(message: &str, value: &Value) -> Result<Value, String> {
    let bytes = envoy_json::encode(message, value)
        .map_err(|reason| format!("is not a valid {message}: {:.200}", reason.to_string()))?;
    envoy_json::decode(message, &bytes).map_err(|error| error.to_string())
}

impl<O: Copy + Into<Operation>> Modification<O> {
    fn only(&self) -> Result<(&'static str, PatchTarget, &Change<O>), Invalid> {
        let all = [
            ("cluster", PatchTarget::Cluster, &self.cluster),
            ("listener", PatchTarget::Listener, &self.listener),
            ("networkFilter", PatchTarget::NetworkFilter, &self.network_filter),
            ("httpFilter", PatchTarget::HttpFilter, &self.http_filter),
            ("virtualHost", PatchTarget::VirtualHost, &self.virtual_host),
        ];
        let mut set = all
            .into_iter()
            .filter_map(|(name, target, change)| Some((name, target, change.as_ref()?)));
        let reason =
            "must have exactly one of cluster, listener, networkFilter, httpFilter and virtualHost";
        set.next()
            .filter(|_| set.next().is_none())
            .ok_or_else(|| (String::new(), reason.to_owned()))
    }

    /// Validates the list at `field`.
    pub(super) fn validate_all(all: &[Self], at: &Field<'_>, field: &'static str) {
        let values = all.iter().filter_map(|modification| {
            let (_, _, change) = modification.only().ok()?;
            change.value.as_deref()
        });
        if values.map(separators).sum::<usize>() > MAX_SEPARATORS {
            let reason = format!(
                "the values can have at most {MAX_SEPARATORS} of the YAML separators , : - [ and {{ \
                 in total: split the policy"
            );
            return at.field(field).reject(reason);
        }

        for (at, modification) in at.each(field, all) {
            modification.validate(&at);
        }
    }

    fn validate(&self, at: &Field<'_>) {
        let parsed = self.only().and_then(|(name, target, change)| {
            change.parse(target).map_err(|(field, reason)| (path::join(name, &field), reason))
        });
        parsed.err().into_iter().for_each(|(name, reason)| at.field(&name).reject(reason));
    }

    /// Converts the change at the path `field`.
    pub(super) fn to_plan(&self, field: &str, cx: &Apply<'_>) -> Result<Patch, String> {
        let describe = |(name, reason): Invalid| format!("{name} {reason}");
        let (_, target, change) = self.only().map_err(describe)?;
        let Match { origin, name, tags, listener_name, listener_tags, route_configuration_name } =
            &change.r#match;
        Ok(Patch {
            policy: cx.set_by(field).clone(),
            target,
            operation: change.operation.into(),
            origin: origin.clone(),
            name: name.clone(),
            parent: format!("{listener_name}{route_configuration_name}"),
            listener_tags: if tags.is_empty() { listener_tags } else { tags }.clone(),
            change: change.parse(target).map_err(describe)?,
        })
    }
}

impl Conf for MeshProxyPatch {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        Modification::validate_all(&self.append_modifications, at, "appendModifications");
    }
}

impl PolicyType for MeshProxyPatch {
    const NAME: &'static str = "MeshProxyPatch";
    const ABOUT: &'static str = "Changes the Envoy configuration of sidecars directly. Patches depend on the \
        names and layout of resources, which may change between releases.";
    const SHAPE: Shape = Shape::Proxy { top: PROXIES, conf: Section::new::<Self>(&[]) };

    type Outbound = Self;
    type Inbound = Unused;

    fn proxy(conf: &Self, cx: &mut Apply<'_>, settings: &mut ProxySettings) -> Applied {
        let all = conf.append_modifications.iter().enumerate();
        let patches =
            all.map(|(index, it)| it.to_plan(&path::index("appendModifications", index), cx));
        settings.patches = patches.collect::<Result<_, _>>()?;
        Ok(())
    }
}
