//! Which objects of a cluster belong to a control plane, and the resources that they define.

use std::sync::Arc;

use clap::Args;
use higuma_model::{
    Capabilities, Document, Kind, Principal, Quotas, Rejection, Role, SYSTEM_NAMESPACES, labels,
};
use serde_json::Value;

use crate::api::{GROUP, VERSION, text};
use crate::lenient::TOO_LARGE;
use crate::manifest::{self, Form};

/// The Kubernetes flags of a control plane.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Kubernetes (set by the Helm chart)")]
pub struct KubernetesFlags {
    /// Watch the cluster, with this as the system namespace
    #[arg(long, env = "HIGUMA_KUBERNETES_NAMESPACE", value_name = "NAME", hide_short_help = true)]
    pub kubernetes_namespace: Option<String>,
    /// Do not create the Mesh `default` if there is no mesh
    #[arg(long, env = "HIGUMA_SKIP_MESH_CREATION", hide_short_help = true)]
    pub skip_mesh_creation: bool,
    /// Index of this pod in its StatefulSet, instead of --node-id
    ///
    /// The node ID is the index plus one. A pod that has lost its volume takes a new ID, and the
    /// leader replaces the old node with it.
    #[arg(long, env = "HIGUMA_POD_INDEX", value_name = "N", hide_short_help = true)]
    #[arg(requires = "members", conflicts_with_all = ["node_id", "join"])]
    pub pod_index: Option<u16>,
    /// Name of this pod, which a zone annotates to find out whether its watches are current
    #[arg(long, env = "HIGUMA_POD_NAME", value_name = "NAME", hide_short_help = true)]
    pub pod_name: Option<String>,
    #[command(flatten)]
    pub namespaces: NamespaceFlags,
}

/// The rights of namespaces. The control plane and its injector must agree on them.
#[derive(Debug, Clone, Default, Args)]
pub struct NamespaceFlags {
    /// Further namespaces whose objects have an administrator's rights, comma-separated
    #[arg(long, env = "HIGUMA_SYSTEM_NAMESPACES", value_name = "NAME,…", value_delimiter = ',')]
    #[arg(hide_short_help = true)]
    pub system_namespaces: Vec<String>,
    /// What an application's namespace may make its own proxies do, comma-separated, or `none`
    #[arg(long, env = "HIGUMA_NAMESPACE_CAPABILITIES", value_name = "LIST")]
    #[arg(default_value = "addresses,local-addresses", hide_short_help = true)]
    pub namespace_capabilities: Capabilities,
}

impl KubernetesFlags {
    /// Returns `None` outside Kubernetes. `global` lists the KDS addresses of a zone's global.
    pub fn placement(
        &self,
        role: Role,
        global: &[String],
        quotas: Arc<Quotas>,
    ) -> Option<Placement> {
        Some(Placement {
            pod_name: self.pod_name.clone(),
            creates_mesh: !self.skip_mesh_creation,
            namespaces: self.namespaces.clone(),
            quotas,
            ..Placement::new(role, self.kubernetes_namespace.clone()?, global)
        })
    }
}

/// A control plane's place in its cluster.
#[derive(Debug, Clone)]
pub struct Placement {
    pub(crate) role: Role,
    /// The namespace that it runs in.
    pub(crate) namespace: String,
    /// For a zone, the namespace of its global control plane, if that runs in the same cluster.
    pub(crate) global_namespace: Option<String>,
    /// The control plane's own pod in `namespace`, if it is known.
    pub(crate) pod_name: Option<String>,
    pub(crate) creates_mesh: bool,
    pub(crate) namespaces: NamespaceFlags,
    pub(crate) quotas: Arc<Quotas>,
}

impl Placement {
    pub(crate) fn new(role: Role, namespace: String, global: &[String]) -> Self {
        let global_namespace = global.iter().find_map(|address| local_namespace(address));
        Self {
            role,
            namespace,
            global_namespace,
            pod_name: None,
            creates_mesh: false,
            namespaces: NamespaceFlags::default(),
            quotas: Arc::default(),
        }
    }

    pub(crate) fn is_system(&self, namespace: &str) -> bool {
        let others = &self.namespaces.system_namespaces;
        namespace == self.namespace || others.iter().any(|other| other == namespace)
    }

    /// Returns whether quotas apply to the objects of a namespace, which is empty for cluster-scoped ones.
    pub(crate) fn is_tenant(&self, namespace: &str) -> bool {
        let is_global_namespace = self.global_namespace.as_deref() == Some(namespace);
        !namespace.is_empty() && !is_global_namespace && !self.is_system(namespace)
    }

    /// Returns the author of a document from this cluster.
    pub(crate) fn principal(&self, document: &Document) -> Principal {
        Principal::of_imported(document, self.namespaces.namespace_capabilities)
    }

    /// Returns the resource that an object defines, or `None` if another control plane may own it.
    ///
    /// # Errors
    /// Fails if the object cannot take effect where it is, or has invalid metadata.
    pub(crate) fn resource(&self, kind: Kind, object: &Value) -> Option<Result<Document, String>> {
        let (metadata, namespace) = (&object["metadata"], text(&object["metadata"]["namespace"]));
        let is_system = !self.is_tenant(namespace);
        // Resources take these names to mean the system namespace, so no application can use them.
        let is_usual_name = SYSTEM_NAMESPACES.contains(&namespace);
        let is_application = !is_system && !is_usual_name;

        let is_zonal = kind == Kind::MeshService
            || kind.info().is_target_ref_policy()
                && (is_application || metadata["labels"][labels::ORIGIN] == "zone");
        let is_with_global = self.global_namespace.is_some()
            && (is_usual_name || is_system && namespace != self.namespace);

        let misplaced = match &self.role {
            Role::Global if is_zonal || is_application => return None,
            Role::Zone(_) if is_with_global && !is_zonal => return None,
            _ if is_usual_name && !is_system => Some(format!(
                "namespace {namespace} is not a system namespace of this release: move the object \
                 to {}, or add the namespace to the chart value controlPlane.systemNamespaces",
                self.namespace
            )),
            _ if !is_system && !is_zonal => {
                Some(format!("a {kind} must be in the namespace {}", self.namespace))
            }
            Role::Zone(zone) if !is_zonal && kind.info().is_target_ref_policy() => Some(format!(
                "apply this {kind} in the cluster of the global control plane, or add the label \
                 {}: zone to limit it to zone {zone}",
                labels::ORIGIN
            )),
            role => role.check_writable(kind).err().map(|reason| reason.to_string()),
        };
        Some(misplaced.map_or_else(|| convert(kind, object, is_system), Err))
    }
}

/// Returns the namespace in the address of a Service of this cluster: `NAME.NAMESPACE.svc:PORT`, or the
/// same with the default cluster domain. Any other domain may be another cluster's, and a tenant could
/// then create that namespace here.
fn local_namespace(address: &str) -> Option<String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_end_matches('.');
    let service = host.strip_suffix(".cluster.local").unwrap_or(host).strip_suffix(".svc")?;
    let (_, namespace) = service.rsplit_once('.')?;
    Some(namespace.to_owned())
}

fn convert(kind: Kind, object: &Value, is_system: bool) -> Result<Document, String> {
    if object["spec"] == TOO_LARGE {
        return Err("the spec has too many values: split the object".to_owned());
    }

    // The conversion moves a legacy spec to the top, where these fields would replace what Kubernetes has
    // authorized.
    for field in ["type", "name", "labels"] {
        let is_in_spec = !kind.info().has_envelope() && object["spec"].get(field).is_some();
        if kind != Kind::Secret && (is_in_spec || object.get(field).is_some()) {
            return Err(format!("{field} is not a field of a {kind}: use kind or metadata"));
        }
    }

    let namespace = text(&object["metadata"]["namespace"]);
    let mut object = object.clone();
    // The items of a list do not name their type.
    object["kind"] = kind.name().into();
    object["apiVersion"] =
        if kind == Kind::Secret { "v1".into() } else { format!("{GROUP}/{VERSION}").into() };
    if is_system {
        object["metadata"]["namespace"] = Value::Null;
    } else if let Some(selector) = object.pointer_mut("/spec/selector") {
        confine(selector, namespace)?;
    }
    let takes_over = object["metadata"]["labels"][labels::TAKE_OVER].as_str().map(str::to_owned);
    if let Some(own) = object["metadata"]["labels"].as_object_mut() {
        // A tenant must not widen a policy's reach with these.
        let computed = [labels::NAMESPACE, labels::POLICY_ROLE, labels::DISPLAY_NAME];
        own.retain(|label, _| {
            !label.starts_with("higuma.io/") && (is_system || !computed.contains(&label.as_str()))
        });
    }
    let Form::Kubernetes(value) = manifest::read(object) else {
        return Err(format!("the object is not a {kind}"));
    };
    let mut document = Document::parse(value).map_err(|all| describe(Rejection::Invalid(all)))?;
    let source = Some(namespace.to_owned()).filter(|namespace| !namespace.is_empty());
    document.labels.extend(source.map(|source| (labels::SOURCE_NAMESPACE.to_owned(), source)));
    document.labels.extend(takes_over.map(|value| (labels::TAKE_OVER.to_owned(), value)));
    Ok(document)
}

/// Limits the selector of a tenant's MeshService to its namespace. Otherwise the tenant's routes could
/// send its callers, with their identities, to any workload.
fn confine(selector: &mut Value, namespace: &str) -> Result<(), String> {
    let name = selector["dataplaneRef"]["name"].as_str();
    let mut is_own = name.is_none_or(|name| name.ends_with(&format!(".{namespace}")));
    for pointer in ["/dataplaneTags", "/dataplaneLabels/matchLabels"] {
        let required = selector.pointer_mut(pointer).and_then(Value::as_object_mut);
        // An empty selector matches nothing.
        if let Some(required) = required.filter(|required| !required.is_empty()) {
            is_own &= *required.entry(labels::NAMESPACE).or_insert(namespace.into()) == namespace;
        }
    }
    let reason = || {
        format!("spec.selector: can select only proxies of its namespace, named POD.{namespace}")
    };
    is_own.then_some(()).ok_or_else(reason)
}

/// Formats a rejection with the field paths of the Kubernetes format.
pub(crate) fn describe(rejection: Rejection) -> String {
    let (Rejection::Invalid(violations) | Rejection::Forbidden(violations)) = rejection else {
        return rejection.to_string();
    };
    let lines = violations.iter().map(|violation| match &*violation.field {
        "" => violation.reason.clone(),
        field => format!("{}: {}", manifest::kubernetes_path(field), violation.reason),
    });
    lines.collect::<Vec<_>>().join("; ")
}
