//! Injection together with another mutating webhook, which the API server calls before and after it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_e2e::kubernetes::{Cluster, IMAGE, without_net_raw};
use higuma_e2e::*;

/// Answers with the JSON patch in `first.json`, or with that in `second.json` once the pod has its container.
const WEBHOOK: &str = r#"
import base64, http.server, json, ssl

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        request = review.pop("request")
        file = "second.json" if len(request["object"]["spec"]["containers"]) > 1 else "first.json"
        patch = base64.b64encode(open(file, "rb").read()).decode()
        review["response"] = {"uid": request["uid"], "allowed": True, "patchType": "JSONPatch", "patch": patch}
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(review).encode())

context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("webhook.pem")
server = http.server.ThreadingHTTPServer(("", 9443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"#;

/// The other webhook adds a container and a hook, and restores both when it is reinvoked, as a policy engine does. It
/// then also changes the sidecar, and adds a first init container. The probe and that container need the sidecar,
/// because mTLS is strict.
pub(super) async fn check_other_webhook(cluster: &Cluster) -> Result<()> {
    let mut agent = cluster.pod("agent")["spec"]["containers"][0].take();
    agent["name"] = "agent".into();
    let setup = json!({
        "name": "setup", "image": IMAGE, "command": ["wget", "-qO-", "api"],
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}},
        "securityContext": without_net_raw(),
    });
    let hook = json!({"sleep": {"seconds": 1}});

    let first = json!([
        {"op": "add", "path": "/spec/containers/-", "value": agent},
        {"op": "add", "path": "/spec/containers/0/lifecycle", "value": {"preStop": hook}},
    ]);
    let second = json!([
        {"op": "add", "path": "/spec/containers/1/readinessProbe", "value": agent["readinessProbe"]},
        {"op": "add", "path": "/spec/containers/0/lifecycle/preStop/sleep", "value": hook["sleep"]},
        {"op": "add", "path": "/spec/initContainers/0/imagePullPolicy", "value": "Never"},
        {"op": "add", "path": "/spec/initContainers/0", "value": setup},
    ]);
    cluster.write("first.json", &first.to_string())?;
    cluster.write("second.json", &second.to_string())?;
    start_webhook(cluster).await?;

    let app = json!({"name": "app", "image": IMAGE, "securityContext": without_net_raw()});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "extended", "labels": {"role": "client", "agent": "enabled"}},
        "spec": {"containers": [app]},
    });
    cluster.write("extended.json", &pod.to_string())?;

    let create = "kubectl -n shop create -f extended.json";
    let names = "-o jsonpath='{.spec.containers[*].name}'";
    cluster.wait_for(&format!("{create} --dry-run=server {names}"), "app agent").await?;
    cluster.run(create).await?;
    cluster.run("kubectl -n shop wait --for=condition=Ready --timeout=100s pod/extended").await?;

    let created: Value = cluster.run("kubectl -n shop get pod extended -o json").await?.parse()?;
    let sidecar = &created["spec"]["initContainers"][0];
    ensure!(sidecar["name"] == "kuma-sidecar", "{sidecar}");
    ensure!(sidecar["imagePullPolicy"] == "Never", "{sidecar}");
    assert_eq!(created["spec"]["containers"][0]["lifecycle"]["preStop"], hook);

    cluster.run("kubectl delete mutatingwebhookconfiguration other").await?;
    cluster.run("kubectl -n shop delete pod extended --wait=false").await?;
    Ok(())
}

/// Starts the webhook for the pods with the label `agent`.
async fn start_webhook(cluster: &Cluster) -> Result<()> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let parameters = rcgen::CertificateParams::new([cluster.vm.to_string()])?;
    let certificate = parameters.self_signed(&key)?.pem();

    cluster.write("webhook.pem", &format!("{certificate}{}", key.serialize_pem()))?;
    cluster.write("webhook.py", WEBHOOK)?;
    cluster.spawn("webhook", "python3 webhook.py")?;

    let url = format!("https://{}:9443", cluster.vm);
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "other"},
        "webhooks": [{
            "name": "agent.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "reinvocationPolicy": "IfNeeded",
            "clientConfig": {"url": url, "caBundle": STANDARD.encode(certificate)},
            "objectSelector": {"matchLabels": {"agent": "enabled"}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}],
        }],
    });
    cluster.sh("kubectl apply -f -").stdin(&configuration.to_string()).ok().await?;
    Ok(())
}
