//! The injector: the admission webhooks, and the issuer of a release's certificates. It is stateless
//! and does not depend on the control plane, so pods can be created while that is down.

mod certificates;
mod cni;
mod limits;
pub(crate) mod pod;
pub(crate) mod probes;
mod quota;
mod reinvocation;
mod revert;

use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use higuma_model::{
    ClusterName, DEFAULT_MESH, DEFAULT_QUOTA_BYTES, Kind, Principal, QuotaSetting, Quotas, Role,
    labels,
};
use higuma_serve::axum::body::Bytes;
use higuma_serve::axum::extract::{DefaultBodyLimit, State};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::routing::{get, post};
use higuma_serve::axum::{Router, middleware};
use higuma_serve::{ClientAuth, HttpServer, Json, Tasks, Transport, flags, listen};
use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, PatchOperation};
use kube::Client;
use kube::api::DynamicObject;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::api::{self, Type, split, text};
use crate::collection::Collection;
use crate::objects::{ALLOWED_SERVICES, DISABLE_MTLS, Namespace, Retained as _};
use crate::placement::{NamespaceFlags, Placement, describe};
use crate::{CONTROL_PLANE_SERVICE, crd, desired};
use certificates::Issuer;
use pod::{CONTAINER_PATCHES, Injection};

/// A review has two versions of an object, each of at most 3 MiB.
const MAX_REVIEW_BYTES: usize = 7 << 20;
/// Each patch costs a request to the API server.
const MAX_PATCHES: usize = 16;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Run the admission webhooks on Kubernetes.
#[derive(Debug, Clone, Args)]
#[command(
    after_long_help = "Examples:\n  higuma injector run --namespace kuma-system --image higuma-proxy:0.1.0"
)]
pub struct RunArgs {
    /// Namespace of the control plane
    #[arg(long, env = "HIGUMA_KUBERNETES_NAMESPACE", value_name = "NAME")]
    namespace: String,
    /// Name of the control plane's zone; omit it for a global control plane
    #[arg(long, env = "HIGUMA_ZONE", value_name = "NAME")]
    zone: Option<String>,
    /// KDS addresses of the zone's global control plane
    #[arg(long, env = "HIGUMA_GLOBAL", value_name = "HOST:PORT,…", value_delimiter = ',')]
    #[arg(requires = "zone")]
    global: Vec<String>,
    /// Cluster name in the control plane's certificate
    #[arg(long, env = "HIGUMA_CLUSTER_NAME", value_name = "NAME", default_value = "default")]
    cluster_name: ClusterName,
    /// Further addresses and DNS names for the control plane's certificate
    #[arg(long, env = "HIGUMA_EXTRA_NAMES", value_name = "ADDR,…", value_delimiter = ',')]
    extra_names: Vec<String>,
    /// Lifetime of certificates, which are renewed after two thirds of it
    #[arg(
        long,
        env = "HIGUMA_CERTIFICATE_LIFETIME",
        value_name = "DURATION",
        default_value = "365d"
    )]
    #[arg(value_parser = |text: &str| flags::duration(text, "3m"..="3650d"))]
    certificate_lifetime: Duration,
    /// Directory for the webhooks' own certificate
    #[arg(long, env = "HIGUMA_WORK_DIR", value_name = "DIR", default_value = "/tmp")]
    work_dir: PathBuf,
    /// HTTPS port of the webhooks
    #[arg(long, env = "HIGUMA_WEBHOOK_PORT", value_name = "PORT", default_value_t = 5443)]
    port: u16,
    /// The control plane's limits, comma-separated
    #[arg(
        long,
        env = "HIGUMA_QUOTA",
        value_name = "SCOPE[/NAME].METRIC=LIMIT",
        value_delimiter = ','
    )]
    quota: Vec<QuotaSetting>,
    #[command(flatten)]
    namespaces: NamespaceFlags,
    #[command(flatten)]
    sidecar: pod::Settings,
}

struct Injector {
    client: Client,
    placement: Placement,
    sidecar: pod::Settings,
    /// The CA of the control plane's certificate, in PEM.
    ca: watch::Receiver<String>,
}

/// Serves the webhooks and renews the certificates until a signal.
///
/// # Errors
/// Fails if the process has no Kubernetes credentials or cannot listen.
pub async fn run(args: RunArgs) -> anyhow::Result<()> {
    let role = match (&args.zone, args.global.is_empty()) {
        (None, _) => Role::Global,
        (Some(zone), true) => Role::Standalone(zone.as_str().into()),
        (Some(zone), false) => Role::Zone(zone.as_str().into()),
    };
    let (client, mut tasks) = (api::client().await?, Tasks::new());
    let (mut issuer, mut ca) = Issuer::new(client.clone(), args.clone());
    let (paths, stop) = (issuer.paths(), tasks.token());
    tasks.spawn("certificates", async move {
        stop.run_until_cancelled(issuer.run()).await;
        Ok(())
    });
    if tasks.unless_stopped(ca.changed()).await?.is_some() {
        let transport = Transport::load(&paths)?;
        let placement = Placement {
            namespaces: args.namespaces,
            quotas: Arc::new(Quotas::new(DEFAULT_QUOTA_BYTES, args.quota)),
            ..Placement::new(role, args.namespace, &args.global)
        };
        let injector = Arc::new(Injector { client, placement, sidecar: args.sidecar, ca });
        let routes = Router::new()
            .route("/inject", post(inject))
            .route("/update-injection", post(update_injection))
            .route("/validate", post(validate))
            .route("/labels", post(increment_generation))
            .route("/allowed-services", post(deny_service_names))
            .route("/pod-mesh", post(check_pod_update))
            .route("/nesting", post(check_nesting))
            .route("/workload", post(check_workload))
            .layer(middleware::from_fn_with_state(limits::Limits::new(), limits::enforce))
            .route("/ready", get(async || "ready\n"))
            .layer(DefaultBodyLimit::max(MAX_REVIEW_BYTES))
            .with_state(injector);
        let address = SocketAddr::new(any_address(), args.port);
        let listener = listen::bind(address, "the webhooks", "--port").await?;
        let server =
            HttpServer::new(listener, routes).tls(transport.rustls_server(ClientAuth::None));
        let server = server.small_buffers().turns_by_address();
        tasks.spawn("webhooks", server.run(tasks.token()));
        tasks.spawn("TLS files", transport.watch_files(tasks.token()));
    }
    tasks.run_until_signal(SHUTDOWN_TIMEOUT).await
}

type Review = Json<AdmissionReview<DynamicObject>>;
type Request = AdmissionRequest<DynamicObject>;

/// Answers a review with a patch and warnings, or with the error as the reason for a denial.
async fn respond(
    Json(review): Review,
    admit: impl AsyncFnOnce(&Request, Value) -> anyhow::Result<(json_patch::Patch, Vec<String>)>,
) -> Review {
    let request: Request = match review.try_into() {
        Ok(request) => request,
        Err(error) => return Json(AdmissionResponse::invalid(error).into_review()),
    };
    let admitted = async {
        let (patch, warnings) = admit(&request, serde_json::to_value(&request.object)?).await?;
        let mut response = AdmissionResponse::from(&request);
        response.warnings = Some(warnings);
        if patch.is_empty() {
            return anyhow::Ok(response);
        }

        // kube has the patch type of an older release of json-patch.
        let patch = serde_json::from_value(serde_json::to_value(patch)?)?;
        Ok(response.with_patch(patch)?)
    };
    let denied = |error| AdmissionResponse::from(&request).deny(format!("{error:#}"));
    Json(admitted.await.unwrap_or_else(denied).into_review())
}

impl Injector {
    /// Reads the namespace afresh. A cache could miss the mesh label of one that was just created.
    async fn namespace(&self, name: &str) -> anyhow::Result<Namespace> {
        // Anyone can send a review, and the name becomes part of a path.
        ensure!(higuma_model::is_dns_label(name), "the review names an invalid namespace");

        let namespace = Type::core("Namespace").api(&self.client, "").get(name).await;
        Ok(Namespace::parse(namespace.context("failed to get the namespace")?).unwrap_or_default())
    }

    /// Gathers what the injection of a pod depends on.
    async fn injection<'a>(
        &'a self,
        request: &'a Request,
        pod: &Value,
    ) -> anyhow::Result<Injection<'a>> {
        ensure!(pod["spec"].is_object(), "the review has no pod");

        let control_plane =
            format!("{CONTROL_PLANE_SERVICE}.{}.svc:5678", self.placement.namespace);
        let mut control_plane_ip = None;
        if pod::has_own_resolver(pod) {
            let addresses = tokio::net::lookup_host(&control_plane).await;
            let mut addresses = addresses.context("failed to resolve the control plane")?;
            control_plane_ip = addresses.next().map(|address| address.ip());
        }

        let namespace = request.namespace.as_deref().unwrap_or_default();
        let mesh = self.namespace(namespace).await?.mesh;
        let patches = self.container_patches(pod).await?;
        Ok(Injection {
            settings: &self.sidecar,
            namespace,
            mesh,
            control_plane,
            control_plane_ip,
            ca: self.ca.borrow().clone(),
            patches,
            // The API server makes it a random UUID.
            secret: &request.uid,
        })
    }

    /// Returns the ContainerPatches that a pod names.
    async fn container_patches(&self, pod: &Value) -> anyhow::Result<Vec<Value>> {
        let names: Vec<_> =
            split(text(&pod["metadata"]["annotations"][CONTAINER_PATCHES])).collect();
        ensure!(
            names.len() <= MAX_PATCHES,
            "{CONTAINER_PATCHES}: at most {MAX_PATCHES} are allowed"
        );

        let kind = Type::custom(crd::CONTAINER_PATCH.0, crd::CONTAINER_PATCH.1);
        let home = &self.placement.namespace;
        let mut patches = Vec::new();
        for name in names {
            // The name becomes part of a URL.
            let is_name = name.bytes().all(|c| c.is_ascii_alphanumeric() || b"-.".contains(&c));
            let patch = if is_name { kind.get(&self.client, home, name).await? } else { None };
            patches.push(
                patch.with_context(|| format!("namespace {home} has no ContainerPatch {name}"))?,
            );
        }
        Ok(patches)
    }

    /// Returns a warning if a resource names no mesh, while the pods of its namespace are not in the default one.
    async fn check_implied_mesh(&self, namespace: &str, object: &Value) -> Option<String> {
        let names_mesh = object["metadata"]["labels"][labels::MESH].is_string();
        if names_mesh || namespace.is_empty() {
            return None;
        }

        let mesh = self.namespace(namespace).await.ok()?.mesh?;
        (mesh != DEFAULT_MESH).then(|| {
            format!(
                "this resource is in mesh {DEFAULT_MESH}, but the pods of namespace {namespace} are \
                 in mesh {mesh}: add the label {}: {mesh}",
                labels::MESH
            )
        })
    }

    /// Returns a warning if a policy needs mTLS and its Mesh has none. The Meshes of a zone with a global
    /// control plane are not objects, so only the control plane can report that there.
    async fn check_mtls(&self, kind: Kind, policy: &Value) -> Option<String> {
        let needs_mtls =
            matches!(kind, Kind::MeshTrafficPermission | Kind::TrafficPermission | Kind::MeshTLS);
        if !needs_mtls || matches!(self.placement.role, Role::Zone(_)) {
            return None;
        }

        let name = self.mesh_of(kind, policy)?;
        let mesh = Type::of(Kind::Mesh).get(&self.client, "", &name).await.ok()??;
        if has_mtls(&mesh) || self.has_identity(&name).await? {
            return None;
        }
        Some(format!(
            "this {kind} is not enforced, because mesh {name} has no mTLS: set mtls.enabledBackend in the Mesh"
        ))
    }

    /// Returns the mesh of a valid object.
    fn mesh_of(&self, kind: Kind, object: &Value) -> Option<String> {
        let document = self.placement.resource(kind, object)?.ok()?;
        Some(document.key().mesh().to_owned())
    }

    /// Returns whether a MeshIdentity gives a mesh mTLS, or `None` if the API server does not tell.
    async fn has_identity(&self, mesh: &str) -> Option<bool> {
        let kind = Kind::MeshIdentity;
        let identities = Collection::new(&self.client, Type::of(kind), &self.placement.namespace);

        let mut is_found = false;
        let listed = identities.list(|identity| {
            let identity = serde_json::to_value(identity).unwrap_or_default();
            let spec = &identity["spec"];
            let issues_certificates =
                spec["provider"].is_object() && spec["selector"]["dataplane"].is_object();
            is_found |= issues_certificates
                && self.mesh_of(kind, &identity).is_some_and(|name| name == mesh);
        });
        listed.await.ok()?;
        Some(is_found)
    }
}

async fn inject(State(injector): State<Arc<Injector>>, review: Review) -> Review {
    respond(review, async |request, pod| {
        let injection = injector.injection(request, &pod).await?;
        let (mut injected, mut warnings) = injection.apply(&pod)?;

        let limits = &injector.sidecar.quota_limits;
        let adapted =
            quota::adapt_resources(&injector.client, injection.namespace, limits, &mut injected);
        match adapted.await {
            Ok(warning) => warnings.extend(warning),
            Err(error) => warnings
                .push(format!("the sidecar may lack the limits that a quota requires: {error}")),
        }

        Ok((replace_changed_fields(&pod, &injected), warnings))
    })
    .await
}

/// The API server calls it after [`inject`], and again if another webhook has changed the pod since then.
async fn update_injection(State(injector): State<Arc<Injector>>, review: Review) -> Review {
    respond(review, async |request, pod| {
        let injection = injector.injection(request, &pod).await?;
        let (updated, warnings) = injection.update(&pod)?;
        Ok((replace_changed_fields(&pod, &updated), warnings))
    })
    .await
}

/// Returns a patch that replaces whole fields of a pod's metadata and spec, and so is about as large as the pod.
/// A full diff would repeat a key in the path of every value below it.
pub(crate) fn replace_changed_fields(pod: &Value, injected: &Value) -> json_patch::Patch {
    let mut operations = Vec::new();
    for section in ["metadata", "spec"] {
        for (field, value) in injected[section].as_object().into_iter().flatten() {
            if pod[section].get(field) != Some(value) {
                let path = PointerBuf::from_tokens([section, field.as_str()]);
                operations.push(PatchOperation::Add(AddOperation { path, value: value.clone() }));
            }
        }
    }
    json_patch::Patch(operations)
}

/// Checks the pod template of a Deployment or similar. Only its controller would see the warnings and
/// errors for its pods.
async fn check_workload(review: Review) -> Review {
    respond(review, async |_, workload| {
        let spec =
            workload["spec"].pointer("/jobTemplate/spec").unwrap_or_else(|| &workload["spec"]);
        let warnings = pod::check_annotations(&spec["template"]);
        let warnings =
            warnings.unwrap_or_else(|error| vec![format!("pods will be rejected: {error:#}")]);
        Ok((Default::default(), warnings))
    })
    .await
}

/// The API server calls it when an injected pod changes its mesh, or which of its ports bypass the proxy.
async fn check_pod_update(review: Review) -> Review {
    respond(review, async |request, pod| {
        let old = serde_json::to_value(&request.old_object)?;
        pod::check_proxy_label(&old, &pod)?;
        pod::check_mesh_label(&pod)?;
        pod::check_inbound_annotations(&old, &pod)?;
        Ok((Default::default(), Vec::new()))
    })
    .await
}

/// Admits any object that can be parsed, which fails beyond 128 levels of nesting.
async fn check_nesting(body: Bytes) -> Result<Json<Value>, StatusCode> {
    /// The rest of a review is skipped, at any depth.
    #[derive(Deserialize)]
    struct Envelope {
        request: RequestId,
    }

    #[derive(Deserialize)]
    struct RequestId {
        uid: String,
    }

    let Envelope { request } =
        serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    let response = match serde_json::from_slice::<Value>(&body) {
        Ok(_) => json!({"uid": request.uid, "allowed": true}),
        Err(error) => {
            let message = format!(
                "the object must be valid JSON with fewer than 128 levels of nesting, in spec, status and \
                 metadata.managedFields; this limit cannot be raised: {error}"
            );
            json!({"uid": request.uid, "allowed": false, "status": {"message": message}})
        }
    };
    Ok(Json(
        json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}),
    ))
}

/// Marks the conditions of an object as outdated. The API server calls it when the labels change.
async fn increment_generation(review: Review) -> Review {
    respond(review, async |request, _| {
        let old = request.old_object.as_ref().context("expected an update")?;
        let next = old.data[crd::LABELS_GENERATION].as_i64().unwrap_or_default().wrapping_add(1);
        let patch = json_patch::diff(&json!({}), &json!({crd::LABELS_GENERATION: next}));
        Ok((patch, Vec::new()))
    })
    .await
}

/// The API server calls it only for users who may not grant service names. A RoleBinding can let a tenant edit its own
/// Namespace.
async fn deny_service_names(review: Review) -> Review {
    respond(review, async |_, _| {
        Err(anyhow!("only a user who may patch all namespaces can set {ALLOWED_SERVICES}: ask a cluster administrator"))
    })
    .await
}

async fn validate(State(injector): State<Arc<Injector>>, review: Review) -> Review {
    respond(review, async |request, object| {
        let (placement, name) = (&injector.placement, &request.kind.kind);
        let namespace = request.namespace.as_deref().unwrap_or_default();
        let Ok(kind) = name.parse::<Kind>() else {
            // A tenant's patch is never used, so it is not parsed either.
            if namespace == placement.namespace || placement.is_system(namespace) {
                pod::check_patch(&object)?;
            }
            let is_used = namespace == placement.namespace || placement.role == Role::Global;
            let warning =
                format!("a {name} takes effect only in namespace {}", placement.namespace);
            return Ok((Default::default(), Vec::from_iter((!is_used).then_some(warning))));
        };
        let old = serde_json::to_value(&request.old_object)?;
        if object.is_null() {
            return Ok((Default::default(), check_mesh_deletion(&old)?));
        }
        let warnings = match check(placement, kind, &object, &old) {
            Some(result) => {
                let mut warnings = result.map_err(|reason| anyhow!("invalid {kind}: {reason}"))?;
                warnings.extend(injector.check_implied_mesh(namespace, &object).await);
                warnings.extend(injector.check_mtls(kind, &object).await);
                warnings
            }
            None if placement.role != Role::Global || placement.is_system(namespace) => Vec::new(),
            None if injector.namespace(namespace).await?.is_meshed => Vec::new(),
            None => vec![format!(
                "the global control plane reads only namespace {}; this {kind} needs a zone in \
                 the same cluster",
                placement.namespace
            )],
        };
        Ok((Default::default(), warnings))
    })
    .await
}

fn has_mtls(mesh: &Value) -> bool {
    !text(&mesh["spec"]["mtls"]["enabledBackend"]).is_empty()
}

/// Returns the warnings. A mesh that is created again, as `default` is, has no mTLS.
fn check_mesh_deletion(mesh: &Value) -> anyhow::Result<Vec<String>> {
    ensure!(
        !has_mtls(mesh) || desired::disables_mtls(mesh),
        "this would delete the mesh's CA, and turn off mTLS if the mesh is created again. To confirm, \
         first add the annotation {DISABLE_MTLS}: \"true\""
    );

    let warning = "the mesh stays in effect while it has proxies, or zones own policies in it; \
        `higuma check` fails until then";
    Ok(vec![warning.to_owned()])
}

/// Validates an object that replaces `old`, and returns its warnings. Returns `None` if it belongs
/// to another control plane.
pub(crate) fn check(
    placement: &Placement,
    kind: Kind,
    object: &Value,
    old: &Value,
) -> Option<Result<Vec<String>, String>> {
    let document = placement.resource(kind, object)?;
    if kind == Kind::Mesh && has_mtls(old) && !has_mtls(object) && !desired::disables_mtls(object) {
        return Some(Err(format!(
            "this would turn off mTLS, and with it all permissions. To confirm, add the annotation \
             {DISABLE_MTLS}: \"true\""
        )));
    }

    // An object that predates a capability must stay deletable, which may need a change of its metadata.
    let is_unchanged = !old.is_null() && old["spec"] == object["spec"];
    Some(document.and_then(|document| {
        let principal =
            if is_unchanged { Principal::Administrator } else { placement.principal(&document) };
        placement.role.validate(&document, principal, &placement.quotas).map_err(describe)
    }))
}

/// Returns the wildcard address that covers all of a pod's address families.
fn any_address() -> std::net::IpAddr {
    match std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => std::net::Ipv4Addr::UNSPECIFIED.into(),
    }
}
