//! The changes that put a pod into the mesh. Performs no I/O.

use std::net::IpAddr;

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;
use higuma_api::TERMINATION_FILE_VARIABLE;
use higuma_model::spec::TransparentProxying;
use higuma_model::{DEFAULT_MESH, labels};
use higuma_serve::flags;
use serde_json::{Value, json};

use super::probes;
use super::{cni, reinvocation, revert};
use crate::api::{check_length, items, reachable_backends, split, switch, text};
use crate::dataplane::{
    BUILTIN_DNS_PORT, DIRECT_ACCESS, EXCLUDE_INBOUND_PORTS, GATEWAY, IP_FAMILY_MODE, PROBE_PORT,
    PROBE_PROXY_PORT, PROXY_LABEL, REACHABLE_BACKENDS, REACHABLE_SERVICES, port_range,
};
use crate::objects::INJECTION_LABEL;
use crate::token::AUDIENCE;

pub(crate) const SIDECAR: &str = "kuma-sidecar";
pub(super) const INIT: &str = "kuma-init";
/// An image's user is unknown at admission, so this must be rare. Kuma's, 5678, is also that of a popular Dockerfile template.
pub(super) const PROXY_UID: u32 = 56_780;
/// Injection adds a hook to each container, however small that is.
const MAX_CONTAINERS: usize = 256;
/// The values of a ContainerPatch are JSON within strings, and take up to 500 times their size once parsed.
const MAX_PATCH_BYTES: usize = 128 << 10;
/// The default port of a MeshMetric's Prometheus backend.
const METRICS_PORT: u16 = 5670;
const MOUNT: &str = "/run/higuma";
pub(super) const CA_ANNOTATION: &str = "higuma.io/control-plane-ca";
pub(super) const DATAPLANE_ANNOTATION: &str = "higuma.io/dataplane";

pub(super) const CONTAINER_PATCHES: &str = "kuma.io/container-patches";
const EXCLUDE_OUTBOUND_PORTS: &str = "traffic.kuma.io/exclude-outbound-ports";
const ENV_VARS: &str = "kuma.io/sidecar-env-vars";
const BUILTIN_DNS: &str = "kuma.io/builtin-dns";
const WAIT_FOR_DRAIN: &str = "higuma.io/wait-for-drain";

/// A check of an annotation's value, with a description of valid ones.
type Check = (fn(&str) -> bool, &'static str);
const PORTS: Check = (
    |list| split(list).all(|item| port_range(item).is_some()),
    "ports or ranges such as 80,8000-8080",
);
const NETWORKS: Check = (|list| split(list).all(is_network), "IP addresses or CIDR networks");
const PORT: Check = (is_port, "a port");
const SWITCH: Check = (|value| switch(value).is_some(), "enabled or disabled");
const ANY: Check = (|_| true, "");

/// The supported annotations, each with the containers' variable that takes its value, if any.
const ANNOTATIONS: [(&str, Check, &str); 24] = [
    (GATEWAY, (|it| it == "provided" || switch(it).is_some(), "enabled or provided"), ""),
    (EXCLUDE_INBOUND_PORTS, PORTS, ""),
    (EXCLUDE_OUTBOUND_PORTS, PORTS, "HIGUMA_EXCLUDE_OUTBOUND_PORTS"),
    ("traffic.kuma.io/exclude-inbound-ips", NETWORKS, "HIGUMA_EXCLUDE_INBOUND_NETWORKS"),
    ("traffic.kuma.io/exclude-outbound-ips", NETWORKS, "HIGUMA_EXCLUDE_OUTBOUND_NETWORKS"),
    (
        "traffic.kuma.io/exclude-outbound-ports-for-uids",
        (|uid| uid.parse::<u32>().is_ok(), "one user ID, without a protocol or ports"),
        "HIGUMA_EXCLUDE_USERS",
    ),
    (IP_FAMILY_MODE, (|mode| matches!(mode, "ipv4" | "dualstack"), "ipv4 or dualstack"), ""),
    (DIRECT_ACCESS, ANY, ""),
    (REACHABLE_SERVICES, ANY, ""),
    (REACHABLE_BACKENDS, ANY, ""),
    (CONTAINER_PATCHES, ANY, ""),
    (ENV_VARS, (are_variables, "a list such as A=1;B=2, with at most 64 variables"), ""),
    (PROBE_PROXY_PORT, (is_port, "a port; to keep a probe as it is, make it an exec probe"), ""),
    (BUILTIN_DNS, SWITCH, ""),
    (WAIT_FOR_DRAIN, SWITCH, ""),
    (BUILTIN_DNS_PORT, PORT, "HIGUMA_DNS_PORT"),
    ("kuma.io/envoy-admin-port", PORT, ""),
    (
        "kuma.io/envoy-log-level",
        (|it| LOG_LEVELS.contains(&it), "trace, debug, info, warning, error or critical"),
        "HIGUMA_ENVOY_LOG_LEVEL",
    ),
    (
        "kuma.io/sidecar-drain-time",
        (
            |time| flags::whole_seconds(time, "0s"..="1h").is_ok(),
            "whole seconds up to 1h, such as 30s",
        ),
        "HIGUMA_DRAIN_TIME",
    ),
    (
        "kuma.io/sidecar-proxy-concurrency",
        (
            |count| count.parse().is_ok_and(|n: u16| (1..=256).contains(&n)),
            "a number from 1 to 256",
        ),
        "HIGUMA_CONCURRENCY",
    ),
    // Native sidecars always start first, and are ready before the application starts.
    ("kuma.io/wait-for-dataplane-ready", SWITCH, ""),
    ("kuma.io/init-first", SWITCH, ""),
    ("kuma.io/sidecar-injected", ANY, ""),
    (labels::MESH, ANY, ""),
];
const LOG_LEVELS: [&str; 6] = ["trace", "debug", "info", "warning", "error", "critical"];

pub(super) fn is_set_by_annotation(variable: &str) -> bool {
    ANNOTATIONS.iter().any(|(.., name)| *name == variable)
}

fn is_port(text: &str) -> bool {
    text.parse::<std::num::NonZeroU16>().is_ok()
}

fn is_network(text: &str) -> bool {
    text.parse::<ipnet::IpNet>().is_ok() || text.parse::<IpAddr>().is_ok()
}

fn are_variables(list: &str) -> bool {
    const MAX_VARIABLES: usize = 64;
    variables(list).count() <= MAX_VARIABLES && variables(list).all(|variable| variable.is_some())
}

fn variables(list: &str) -> impl Iterator<Item = Option<(&str, &str)>> {
    list.split(';').filter(|item| !item.trim().is_empty()).map(|item| item.trim().split_once('='))
}

/// The settings of the injected containers.
#[derive(Debug, Clone, Args)]
pub(crate) struct Settings {
    /// Image of the injected containers, with higuma, Envoy and nft
    #[arg(long, env = "HIGUMA_IMAGE", value_name = "IMAGE")]
    pub(crate) image: String,
    /// Pull policy of that image
    #[arg(
        long,
        env = "HIGUMA_IMAGE_PULL_POLICY",
        value_name = "POLICY",
        default_value = "IfNotPresent"
    )]
    pub(crate) image_pull_policy: String,
    /// Secrets with which to pull that image, which each pod's namespace must have
    #[arg(
        long,
        env = "HIGUMA_IMAGE_PULL_SECRETS",
        value_name = "NAME,NAME",
        value_delimiter = ','
    )]
    pub(crate) image_pull_secrets: Vec<String>,
    /// Resource requests and limits of the injected containers
    #[arg(long, env = "HIGUMA_RESOURCES", value_name = "JSON", default_value = "{}")]
    #[arg(value_parser = |text: &str| serde_json::from_str::<Value>(text))]
    pub(crate) resources: Value,
    /// Limits of the injected containers, if the namespace imposes limits and nothing else sets them
    #[arg(long, env = "HIGUMA_QUOTA_LIMITS", value_name = "JSON", default_value = "{}")]
    #[arg(value_parser = |text: &str| serde_json::from_str::<Value>(text))]
    pub(crate) quota_limits: Value,
    /// Add prometheus.io annotations for the sidecar to pods that have none
    #[arg(long, env = "HIGUMA_SCRAPE_ANNOTATIONS")]
    pub(crate) scrape_annotations: bool,
    /// Lifetime of a proxy's token in seconds
    ///
    /// The kubelet replaces it after a day, or after 80% of its lifetime if that is earlier.
    #[arg(long, env = "HIGUMA_TOKEN_SECONDS", value_name = "N", default_value_t = 172_800)]
    pub(crate) token_seconds: u32,
    /// Make sidecars close the connections of denied HTTP callers instead of answering 403
    #[arg(long, env = "HIGUMA_CLOSE_DENIED_CONNECTIONS")]
    pub(crate) close_denied_connections: bool,
    /// Leave the redirection of traffic to the CNI plugin, so that pods need no privileges
    #[arg(long, env = "HIGUMA_CNI")]
    pub(crate) cni: bool,
}

/// Everything that an injection depends on, besides the pod.
pub(crate) struct Injection<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) namespace: &'a str,
    /// The namespace's mesh.
    pub(crate) mesh: Option<String>,
    /// The zone's address, as `HOST:PORT`.
    pub(crate) control_plane: String,
    /// The address of that host, for a pod that [cannot resolve it](has_own_resolver).
    pub(crate) control_plane_ip: Option<IpAddr>,
    pub(crate) ca: String,
    /// The ContainerPatches that the pod names.
    pub(crate) patches: Vec<Value>,
    /// A random string that only those who can read the pod get to know.
    pub(crate) secret: &'a str,
}

fn annotation<'a>(pod: &'a Value, name: &str) -> &'a str {
    text(&pod["metadata"]["annotations"][name])
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["spec"]["initContainers"]).iter().chain(items(&pod["spec"]["containers"]))
}

/// Returns whether a pod may lack the cluster's DNS server or its search domains.
pub(super) fn has_own_resolver(pod: &Value) -> bool {
    matches!(text(&pod["spec"]["dnsPolicy"]), "Default" | "None")
}

/// Rejects a container that declares the user whose traffic is not redirected.
fn check_users(pod: &Value, proxy_uid: u64) -> Result<()> {
    let user_of = |object: &Value| object["securityContext"]["runAsUser"].as_u64();
    for container in containers(pod) {
        ensure!(
            user_of(container).or_else(|| user_of(&pod["spec"])) != Some(proxy_uid),
            "container {} would bypass the mesh: run it as a user other than {proxy_uid}",
            text(&container["name"])
        );
    }
    Ok(())
}

/// Rejects invalid annotations, and returns a warning for each unsupported one.
pub(super) fn check_annotations(pod: &Value) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for (name, value) in pod["metadata"]["annotations"].as_object().into_iter().flatten() {
        match ANNOTATIONS.iter().find(|(known, ..)| known == name) {
            Some((_, (is_valid, expected), _)) => {
                check_length(text(value)).with_context(|| format!("annotation {name}"))?;
                ensure!(is_valid(text(value)), "annotation {name}: expected {expected}");
            }
            None if name == INJECTION_LABEL => warnings.push(format!("{name} must be a label")),
            None if name.contains("kuma.io/") => {
                warnings.push(format!(
                    "annotation {name} is not supported by Higuma and has no effect"
                ));
            }
            None => {}
        }
    }

    let excludes_dns = split(annotation(pod, EXCLUDE_OUTBOUND_PORTS)).any(|port| port == "53");
    ensure!(
        !excludes_dns || switch(annotation(pod, BUILTIN_DNS)) == Some(false),
        "annotation {EXCLUDE_OUTBOUND_PORTS} does not apply to DNS: disable {BUILTIN_DNS} instead"
    );

    let backends = reachable_backends(annotation(pod, REACHABLE_BACKENDS));
    backends.map_err(|reason| anyhow!("annotation {REACHABLE_BACKENDS}: {reason}"))?;
    Ok(warnings)
}

impl Injection<'_> {
    /// Returns the pod with its proxy, and warnings for its author. Replaces an earlier injection.
    ///
    /// # Errors
    /// Fails if the pod cannot work in the mesh as it is declared.
    pub(crate) fn apply(&self, original: &Value) -> Result<(Value, Vec<String>)> {
        let original = &revert::without_injection(original);
        ensure!(
            containers(original).count() <= MAX_CONTAINERS,
            "a pod in the mesh can have at most {MAX_CONTAINERS} containers"
        );

        let mut pod = original.clone();
        if containers(original).any(|container| container["name"] == SIDECAR) {
            return Ok((pod, Vec::new()));
        }
        if pod["spec"]["hostNetwork"] == true {
            return Ok((pod, vec!["a pod on the host's network gets no sidecar".to_owned()]));
        }
        let label = pod["metadata"]["labels"][INJECTION_LABEL].as_str();
        ensure!(
            label.is_none_or(|it| switch(it).is_some()),
            "label {INJECTION_LABEL}: expected {}",
            SWITCH.1
        );
        if label.and_then(switch) == Some(false) {
            return Ok((pod, Vec::new()));
        }
        let warnings = check_annotations(original)?;
        let port = annotation(original, PROBE_PROXY_PORT).parse().unwrap_or(PROBE_PORT);
        let gateway = annotation(original, GATEWAY);
        let is_gateway = gateway == "provided" || switch(gateway) == Some(true);
        let waits = switch(annotation(original, WAIT_FOR_DRAIN)) != Some(false);
        let probes = if is_gateway {
            Vec::new()
        } else {
            probes::rewrite(&mut pod, port, waits, self.secret)?
        };
        let mut added =
            [self.sidecar(original, port, &probes), self.init(original, port, is_gateway)];
        for patch in &self.patches {
            for (container, field) in added.iter_mut().zip(["sidecarPatch", "initPatch"]) {
                let applied = operations(&patch["spec"][field])
                    .and_then(|operations| Ok(json_patch::patch(container, &operations)?));
                let name = text(&patch["metadata"]["name"]);
                applied.with_context(|| format!("{field} of ContainerPatch {name}"))?;
            }
        }
        ensure!(
            added[0]["startupProbe"].is_null(),
            "a ContainerPatch cannot give {SIDECAR} a startupProbe: it becomes ready only after the next container has started"
        );
        let patched_uid = added[0]["securityContext"]["runAsUser"].as_u64();
        let proxy_uid =
            patched_uid.filter(|_| !self.settings.cni).unwrap_or_else(|| PROXY_UID.into());
        check_users(original, proxy_uid)?;
        if self.settings.cni {
            cni::add_settings(&mut pod, &mut added[1])?;
        }
        let own = items(&pod["spec"]["initContainers"]).to_vec();
        pod["spec"]["initContainers"] = added.into_iter().chain(own).collect();
        let volumes = items(&original["spec"]["volumes"]).iter().cloned();
        pod["spec"]["volumes"] = volumes.chain(self.volumes()).collect();
        self.add_pull_secrets(&mut pod["spec"]);
        self.add_host_alias(&mut pod["spec"]);
        self.set_metadata(&mut pod["metadata"]);
        Ok((pod, warnings))
    }

    /// Like [`apply`](Self::apply), for a pod that other webhooks may have changed since its injection. Leaves a pod
    /// without an injection as it is.
    ///
    /// # Errors
    /// Fails if the pod cannot work in the mesh with those changes.
    pub(crate) fn update(&self, earlier: &Value) -> Result<(Value, Vec<String>)> {
        if !revert::is_injected(earlier) {
            return Ok((earlier.clone(), Vec::new()));
        }

        let (mut pod, warnings) = self.apply(earlier)?;
        reinvocation::keep_other_changes(earlier, &mut pod);
        Ok((pod, warnings))
    }

    /// A pod that lists Secrets of its own does not get those of its service account.
    fn add_pull_secrets(&self, spec: &mut Value) {
        for name in &self.settings.image_pull_secrets {
            let mut secrets = items(&spec["imagePullSecrets"]).to_vec();
            if !secrets.iter().any(|secret| secret["name"] == **name) {
                secrets.push(json!({"name": name}));
                spec["imagePullSecrets"] = secrets.into();
            }
        }
    }

    fn add_host_alias(&self, spec: &mut Value) {
        let Some(ip) = self.control_plane_ip else { return };
        let Some((host, _)) = self.control_plane.rsplit_once(':') else { return };

        let mut aliases = items(&spec["hostAliases"]).to_vec();
        aliases.push(json!({"ip": ip, "hostnames": [host]}));
        spec["hostAliases"] = aliases.into();
    }

    fn set_metadata(&self, metadata: &mut Value) {
        let own = ["labels", "annotations"].map(|field| metadata[field][labels::MESH].as_str());
        let mesh = own[0].or(own[1]).or(self.mesh.as_deref()).unwrap_or(DEFAULT_MESH).to_owned();
        // The agent needs its own settings. The zone derives the Dataplane from the pod instead.
        let networking = json!({"address": "{{ POD_IP }}", "transparentProxying": {
            "redirectPortInbound": TransparentProxying::DEFAULT_INBOUND_PORT,
            "redirectPortOutbound": TransparentProxying::DEFAULT_OUTBOUND_PORT,
        }});
        let name = format!("{{{{ POD_NAME }}}}.{}", self.namespace);
        let dataplane =
            json!({"type": "Dataplane", "mesh": mesh, "name": name, "networking": networking});
        metadata["labels"][labels::MESH] = mesh.into();
        metadata["labels"][PROXY_LABEL] = "sidecar".into();
        metadata["annotations"]["kuma.io/sidecar-injected"] = "true".into();
        metadata["annotations"][CA_ANNOTATION] = self.ca.as_str().into();
        metadata["annotations"][DATAPLANE_ANNOTATION] = dataplane.to_string().into();
        if self.settings.scrape_annotations {
            add_scrape_annotations(&mut metadata["annotations"]);
        }
    }

    fn volumes(&self) -> [Value; 2] {
        let file = |path: &str, annotation: &str| json!({"path": path, "fieldRef": {"fieldPath": format!("metadata.annotations['{annotation}']")}});
        let files = [file("ca.pem", CA_ANNOTATION), file("dataplane.json", DATAPLANE_ANNOTATION)];
        let token = json!({"path": "token", "audience": AUDIENCE, "expirationSeconds": self.settings.token_seconds});
        let sources = json!([{"serviceAccountToken": token}, {"downwardAPI": {"items": files}}]);
        [
            json!({"name": "higuma-identity", "projected": {"sources": sources}}),
            json!({"name": "higuma-state", "emptyDir": {"medium": "Memory"}}),
        ]
    }

    fn container(&self, name: &str, command: &str, pod: &Value, own: &[(&str, String)]) -> Value {
        let annotated = ANNOTATIONS.iter().filter(|(.., variable)| !variable.is_empty());
        let annotated = annotated
            .map(|(name, _, variable)| (*variable, annotation(pod, name).replace(' ', "")));
        let all = own.iter().cloned().chain(annotated).filter(|(_, value)| !value.is_empty());
        json!({
            "name": name,
            "image": self.settings.image,
            "imagePullPolicy": self.settings.image_pull_policy,
            "command": ["higuma"],
            "args": Vec::from_iter(command.split(' ')),
            "env": all.map(|(name, value)| variable(name, &value)).collect::<Value>(),
            "resources": self.settings.resources,
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "securityContext": {
                "runAsUser": PROXY_UID,
                "runAsGroup": PROXY_UID,
                "runAsNonRoot": true,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        })
    }

    /// Returns the container that redirects traffic, unless the CNI plugin does, and then waits for the sidecar.
    /// The chart's `pod-security.yaml` repeats its command and variables.
    fn init(&self, pod: &Value, probe_port: u16, is_gateway: bool) -> Value {
        let probe_port = probe_port.to_string();
        let excluded = split(annotation(pod, EXCLUDE_INBOUND_PORTS));
        let mut variables = vec![
            ("HIGUMA_PROXY_USER", PROXY_UID.to_string()),
            (
                "HIGUMA_EXCLUDE_INBOUND_PORTS",
                Vec::from_iter(excluded.chain([&*probe_port])).join(","),
            ),
            ("HIGUMA_NO_INBOUND", is_gateway.to_string()),
            ("HIGUMA_NO_DNS", (switch(annotation(pod, BUILTIN_DNS)) == Some(false)).to_string()),
        ];
        if self.settings.cni {
            return self.container(cni::VALIDATION, "cni wait", pod, &variables);
        }

        variables.push(("HIGUMA_AWAIT_SIDECAR", "true".to_owned()));
        let command = "install transparent-proxy --no-persist --redirect-ssh";
        let mut container = self.container(INIT, command, pod, &variables);
        let context = &mut container["securityContext"];
        (context["runAsUser"], context["runAsNonRoot"]) = (0.into(), false.into());
        context["capabilities"]["add"] = json!(["NET_ADMIN"]);
        container
    }

    fn sidecar(&self, pod: &Value, probe_port: u16, probes: &[Value]) -> Value {
        let admin = annotation(pod, "kuma.io/envoy-admin-port");
        let own = [
            ("HIGUMA_CP", self.control_plane.clone()),
            ("HIGUMA_TLS_CA", format!("{MOUNT}/ca.pem")),
            ("HIGUMA_DATAPLANE_TOKEN_FILE", format!("{MOUNT}/token")),
            ("HIGUMA_DATAPLANE_FILE", format!("{MOUNT}/dataplane.json")),
            ("HIGUMA_DATAPLANE_VAR", "POD_NAME,POD_IP".to_owned()),
            ("HIGUMA_STATE_DIR", "/tmp/state".to_owned()),
            (TERMINATION_FILE_VARIABLE, "/tmp/terminating".to_owned()),
            ("HIGUMA_DIAGNOSTICS", "127.0.0.1:0".to_owned()),
            (
                "HIGUMA_ADMIN",
                if admin.is_empty() { String::new() } else { format!("127.0.0.1:{admin}") },
            ),
            ("HIGUMA_PROBE_PORT", probe_port.to_string()),
            ("HIGUMA_PROBES", json!(probes).to_string()),
        ];
        let mut container = self.container(SIDECAR, "dp run --no-health-checks", pod, &own);
        let field = |name: &str, path: &str| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
        let mut env = vec![
            field("POD_NAME", "metadata.name"),
            field("POD_IP", "status.podIP"),
            field("HOST_IP", "status.hostIP"),
        ];
        env.extend(items(&container["env"]).iter().cloned());
        if self.settings.close_denied_connections {
            env.push(variable("HIGUMA_CLOSE_DENIED_CONNECTIONS", "true"));
        }
        for (name, value) in variables(annotation(pod, ENV_VARS)).flatten() {
            env.retain(|known| known["name"] != name);
            env.push(json!({"name": name, "value": value}));
        }
        container["env"] = env.into();
        container["ports"] = json!([{"name": "mesh-metrics", "containerPort": METRICS_PORT}]);
        container["restartPolicy"] = "Always".into();
        container["volumeMounts"] = json!([
            {"name": "higuma-identity", "mountPath": MOUNT, "readOnly": true},
            {"name": "higuma-state", "mountPath": "/tmp"},
        ]);
        container["lifecycle"] =
            json!({"preStop": {"exec": {"command": ["higuma", "dp", "pre-stop"]}}});
        // Keeps the pod unready while a restarted sidecar starts. A startup probe would delay every pod by a second.
        container["readinessProbe"] = json!({
            "httpGet": {"path": "/started", "port": probe_port},
            "periodSeconds": 2, "timeoutSeconds": 10, "failureThreshold": 100_000,
        });
        container
    }
}

/// Returns an environment variable, escaped against the kubelet's `$(NAME)` expansion.
pub(super) fn variable(name: &str, value: &str) -> Value {
    json!({"name": name, "value": value.replace('$', "$$")})
}

/// The annotations can name only one port, so those of the application take precedence.
fn add_scrape_annotations(annotations: &mut Value) {
    let mut existing = annotations.as_object().into_iter().flatten();
    if existing.any(|(name, _)| name.starts_with("prometheus.io/")) {
        return;
    }

    annotations["prometheus.io/scrape"] = "true".into();
    annotations["prometheus.io/port"] = METRICS_PORT.to_string().into();
}

/// Rejects a mesh label other than the one that the pod was injected with, which its agent keeps using.
pub(super) fn check_mesh_label(pod: &Value) -> Result<()> {
    #[derive(serde::Deserialize)]
    struct Injected {
        mesh: String,
    }

    let Ok(Injected { mesh }) = serde_json::from_str(annotation(pod, DATAPLANE_ANNOTATION)) else {
        return Ok(());
    };
    let label = pod["metadata"]["labels"][labels::MESH].as_str().unwrap_or(DEFAULT_MESH);
    ensure!(
        label == mesh,
        "a running pod cannot leave mesh {mesh:.63}: set the label {} in its template or on its \
         namespace, and replace the pod",
        labels::MESH
    );
    Ok(())
}

/// Rejects a change of the label by which the zone knows a pod's sidecar. Without it, the pod is ready but unreachable.
pub(super) fn check_proxy_label(old: &Value, new: &Value) -> Result<()> {
    let label = |pod: &Value| pod["metadata"]["labels"][PROXY_LABEL].clone();
    let has_sidecar = containers(old).any(|container| container["name"] == SIDECAR);
    ensure!(
        !has_sidecar || label(old) != "sidecar" || label(new) == "sidecar",
        "a running pod must keep the label {PROXY_LABEL}: to take it out of the mesh, disable its \
         injection and replace the pod"
    );
    Ok(())
}

/// Rejects a change that callers would follow, although the pod keeps its rules.
pub(super) fn check_inbound_annotations(old: &Value, new: &Value) -> Result<()> {
    for name in [GATEWAY, EXCLUDE_INBOUND_PORTS] {
        ensure!(
            annotation(old, name) == annotation(new, name),
            "a running pod cannot change the annotation {name}: set it in its template, and replace the pod"
        );
    }
    Ok(())
}

/// Parses the operations of a ContainerPatch, whose values are encoded as JSON strings.
fn operations(list: &Value) -> Result<Vec<json_patch::PatchOperation>> {
    let parse = |(index, operation): (usize, &Value)| {
        let mut operation = operation.clone();
        if let Some(value) = operation["value"].as_str() {
            let context =
                || format!("operation {index}: value must be JSON, with quotes around a string");
            operation["value"] = serde_json::from_str(value).with_context(context)?;
        }
        serde_json::from_value(operation).with_context(|| format!("operation {index}"))
    };
    items(list).iter().enumerate().map(parse).collect()
}

/// Validates a ContainerPatch.
pub(crate) fn check_patch(patch: &Value) -> Result<()> {
    let bytes = patch["spec"].to_string().len();
    ensure!(bytes <= MAX_PATCH_BYTES, "the spec has {bytes} bytes; the limit is {MAX_PATCH_BYTES}");

    ["initPatch", "sidecarPatch"]
        .into_iter()
        .try_for_each(|field| operations(&patch["spec"][field]).context(field).map(drop))
}
