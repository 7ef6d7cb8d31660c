//! The chart and custom resources.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use higuma_e2e::kubernetes::Cluster;
use higuma_e2e::*;

use super::HIGUMA;

fn timeout(name: &str, value: &str) -> Value {
    let spec =
        json!({"to": [{"targetRef": {"kind": "Mesh"}, "default": {"connectionTimeout": value}}]});
    let metadata = json!({"name": name, "namespace": "kuma-system"});
    json!({"apiVersion": "kuma.io/v1alpha1", "kind": "MeshTimeout", "metadata": metadata, "spec": spec})
}

/// `higuma install control-plane` prints the same objects as Helm, and rejects the same values.
pub(super) async fn check_rendering(cluster: &Cluster) -> Result<()> {
    let render = async |script: String| {
        let mut objects: Vec<Value> = serde_saphyr::from_multiple(&cluster.run(&script).await?)?;
        objects.retain(|object| !object.is_null() && object["kind"] != "Namespace");
        objects.sort_by_key(|object| format!("{} {}", object["kind"], object["metadata"]["name"]));
        anyhow::Ok(objects)
    };
    let zone = json!({"podSecurity": {"enabled": true}, "egress": {"enabled": true}, "ingress": {"enabled": true, "publicPort": 443, "publicAddress": "a.test"}, "controlPlane": {
        "replicas": 3, "kdsGlobalAddress": "g:1", "tls": {"join": {"ca": "a\nb", "cert": "c", "key": "k"}},
        "quotas": ["zone.services=9", "mesh.subsets=8"], "namespaceCapabilities": [], "systemNamespaces": ["a"],
        "envVars": {"HIGUMA_LOG": "debug", "LARGE": 10_000_000}, "tolerations": [{"operator": "Exists"}]}});
    let global = json!({"controlPlane": {"mode": "global", "tls": {"extraNames": ["a", "b"]}}});
    let [helm, own] =
        ["helm template higuma deploy/chart --include-crds", "higuma install control-plane"];
    let mut optional: Value = serde_saphyr::from_str(super::OPTIONAL_VALUES)?;
    optional["image"]["digest"] = format!("sha256:{}", "0".repeat(64)).into();
    optional["metrics"]["podMonitor"] = json!({"enabled": true, "labels": {"release": "a"}});
    optional["controlPlane"]["maintenance"] = true.into();

    for values in [json!({}), json!({"cni": {"enabled": true}}), zone, global, optional] {
        cluster.write("values.json", &values.to_string())?;
        let expected = render(format!("{helm} -n other -f values.json")).await?;
        let actual = render(format!("{own} -n other -f values.json")).await?;
        ensure!(expected.len() == actual.len(), "the objects differ with {values}");
        if let Some((expected, actual)) = expected.iter().zip(&actual).find(|(a, b)| a != b) {
            bail!("expected {expected}, got {actual}");
        }
    }
    for (value, error) in [
        ("cni.chained=false", "chained"),
        ("controlPlane.kdsGlobalAddress=g:1", "zone-credentials"),
    ] {
        for command in [helm, own] {
            cluster.sh(&format!("{command} --set {value}")).exits(1).await?.assert_stderr(error);
        }
    }
    Ok(())
}

pub(super) async fn check_validation(cluster: &Cluster) -> Result<()> {
    let mut unknown = timeout("a", "1s");
    unknown["spec"]["to"][0]["default"]["conectionTimeout"] = "1s".into();
    let generator = json!({"apiVersion": "kuma.io/v1alpha1", "kind": "HostnameGenerator",
        "metadata": {"name": "a", "namespace": "shop"}, "spec": {"template": "a.test"}});
    let plaintext =
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": "Mesh", "metadata": {"name": "default"}});
    for (object, error) in [
        (timeout("a", "soon"), "spec.to[0].default.connectionTimeout"),
        (unknown, "spec.to[0].default.conectionTimeout"),
        (generator, "must be in the namespace kuma-system"),
        (plaintext, "higuma.io/disable-mtls"),
    ] {
        cluster
            .sh("kubectl apply -f -")
            .stdin(&object.to_string())
            .exits(1)
            .await?
            .assert_stderr(error);
    }
    check_nesting_limit(cluster).await?;
    cluster.sh("kubectl delete mesh default").exits(1).await?.assert_stderr("disable-mtls");
    let upgrade = "helm upgrade higuma deploy/chart -n kuma-system --reuse-values";
    let resize = format!("{upgrade} --set controlPlane.replicas=3,podSecurity.sharedNodes=true");
    cluster.sh(&resize).exits(1).await?.assert_stderr("cannot become zone default with replicas=3");
    let rename = format!("{resize},controlPlane.maintenance=true,controlPlane.zone=other");
    cluster.sh(&rename).exits(1).await?.assert_stderr("undo that change");
    // As after an upgrade of the CRDs. A later release applies them on the server, and must find no conflict.
    let reapply = "higuma install crds | kubectl apply -f - && \
        kubectl apply --server-side --field-manager helm -f deploy/chart/crds";
    cluster.run(reapply).await?;
    let mut orphan = timeout("orphan", "1s");
    orphan["metadata"]["labels"] = json!({"kuma.io/mesh": "absent"});
    cluster.sh("kubectl apply -f -").stdin(&orphan.to_string()).ok().await?;
    cluster
        .wait_for("kubectl -n kuma-system get meshtimeout orphan -o yaml", "absent does not exist")
        .await?;
    Ok(())
}

/// The API server would store this object, and then fail every list of permissions.
async fn check_nesting_limit(cluster: &Cluster) -> Result<()> {
    let permission = json!({
        "apiVersion": "kuma.io/v1alpha1",
        "kind": "MeshTrafficPermission",
        "metadata": {"name": "deep"},
        "spec": {"x": "VALUE"},
    });
    let create =
        "kubectl create --raw /apis/kuma.io/v1alpha1/namespaces/shop/meshtrafficpermissions -f -";

    // The API server cannot even encode the review of the deepest.
    for (depth, error) in [(200, "fewer than 128 levels"), (9996, "nesting.higuma.io")] {
        let nested = format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
        let permission = permission.to_string().replace(r#""VALUE""#, &nested);
        cluster.sh(create).stdin(&permission).exits(1).await?.assert_stderr(error);
    }
    Ok(())
}

/// Encodes a length-delimited protobuf field.
fn field(number: u32, content: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &content.as_ref().to_vec(), &mut encoded);
    encoded
}

/// Creates a pod and a Service that the API server cannot list as JSON. The later checks must pass despite them.
pub(super) async fn create_unlistable_objects(cluster: &Cluster) -> Result<()> {
    let nested = format!("{}null{}", r#"{"f:a":"#.repeat(10_000), "}".repeat(10_000));
    let managed_fields = [
        field(1, "tenant"),
        field(2, "Update"),
        field(3, "v1"),
        field(6, "FieldsV1"),
        field(7, field(1, nested)),
    ];
    let label = [field(1, "higuma.io/proxy"), field(2, "sidecar")];
    let metadata =
        [field(1, "unlistable"), field(11, label.concat()), field(17, managed_fields.concat())];

    // The pod names a scheduler that does not exist, and the Service has the port 80.
    let container = [field(1, "app"), field(2, "none")].concat();
    let pod_spec = [field(2, container), field(19, "none")].concat();
    let service_spec = field(1, [0x18, 80]);

    cluster.run("kubectl create namespace unlistable").await?;
    cluster.wait_for("kubectl -n unlistable get serviceaccounts", "default").await?;
    cluster.spawn("proxy", "kubectl proxy --unix-socket proxy.sock")?;
    cluster.wait_for("curl -s --unix-socket proxy.sock localhost/livez", "ok").await?;

    for (kind, plural, spec) in [("Pod", "pods", pod_spec), ("Service", "services", service_spec)] {
        let types = field(1, [field(1, "v1"), field(2, kind)].concat());
        let object = field(2, [field(1, metadata.concat()), field(2, spec)].concat());
        let body = STANDARD.encode([b"k8s\0".to_vec(), types, object].concat());

        let media_type = "application/vnd.kubernetes.protobuf";
        let create = format!(
            "base64 -d | curl -sSf -o /dev/null --unix-socket proxy.sock --data-binary @- \
             -H 'Content-Type: {media_type}' -H 'Accept: {media_type}' \
             localhost/api/v1/namespaces/unlistable/{plural}"
        );
        cluster.sh(&create).stdin(&body).ok().await?;
        cluster.run(&format!("! kubectl -n unlistable get {plural} -o json")).await?;
    }
    Ok(())
}

/// Anyone in the cluster can keep the injectors busy, which must not hold up a denial.
pub(super) async fn check_denial_without_injectors(cluster: &Cluster) -> Result<()> {
    let permission = |action: &str| {
        let from = json!({"targetRef": {"kind": "MeshService", "name": "evil"}, "default": {"action": action}});
        let object = json!({
            "apiVersion": "kuma.io/v1alpha1",
            "kind": "MeshTrafficPermission",
            "metadata": {"name": "urgent", "namespace": "kuma-system"},
            "spec": {"from": [from]},
        });
        cluster.sh("kubectl apply -f -").stdin(&object.to_string())
    };
    permission("Maybe").exits(1).await?.assert_stderr("spec.from[0].default.action");

    let scale = "kubectl -n kuma-system scale deployment higuma-injector --replicas";
    let injectors =
        "kubectl -n kuma-system get pods -l app.kubernetes.io/component=injector -o name";
    cluster.run(&format!("{scale} 0")).await?;
    cluster.wait_for(&format!("echo \"[$({injectors})]\""), "[]").await?;

    let other = timeout("other", "1s").to_string();
    cluster
        .sh("kubectl apply -f -")
        .stdin(&other)
        .exits(1)
        .await?
        .assert_stderr("failed calling webhook");
    permission("Deny").ok().await?;
    let target = json!({"kind": "MeshService", "name": "api"});
    let patch = json!({"metadata": {"labels": {"chart": "2"}}, "spec": {"targetRef": target}});
    cluster
        .run(&format!(
            "kubectl -n kuma-system patch meshtrafficpermission urgent --type merge -p '{patch}'"
        ))
        .await?;
    cluster.wait_for("kubectl -n kuma-system get meshtrafficpermission urgent", "True").await?;
    cluster.run("kubectl -n kuma-system delete meshtrafficpermission urgent").await?;

    cluster.run(&format!("{scale} 2")).await?;
    cluster.run("kubectl -n kuma-system rollout status deployment higuma-injector").await?;
    cluster
        .wait_for(&format!("echo '{other}' | kubectl apply --dry-run=server -f -"), "created")
        .await?;
    Ok(())
}

/// REST and kubectl never overwrite each other.
pub(super) async fn check_sources(cluster: &Cluster) -> Result<()> {
    let by_rest = |object: &Value| {
        cluster.sh(&format!("{HIGUMA} apply --yes -f -")).stdin(&object.to_string())
    };
    let stored = |name: &str| format!("{HIGUMA} get meshtimeout {name} -o yaml");
    cluster.apply("first.json", &timeout("first", "11s").to_string()).await?;
    by_rest(&timeout("first", "12s"))
        .exits(1)
        .await?
        .assert_stderr("Kubernetes object in namespace kuma-system");
    let delete = format!("{HIGUMA} delete meshtimeout first");
    cluster.sh(&delete).exits(1).await?.assert_stderr("change it there");

    by_rest(&timeout("second", "13s")).ok().await?;
    let mut second = timeout("second", "14s");
    cluster.sh("kubectl apply -f -").stdin(&second.to_string()).ok().await?;
    cluster
        .wait_for("kubectl -n kuma-system get meshtimeout second -o yaml", "the REST API")
        .await?;
    cluster.run("kubectl -n kuma-system delete meshtimeout second first").await?;
    eventually("first is deleted", || cluster.sh(&stored("first")).exits(1)).await?;
    cluster.sh(&stored("second")).ok().await?.assert_stdout("13s");

    second["metadata"]["labels"] = json!({"higuma.io/take-over": "true"});
    cluster.apply("second.json", &second.to_string()).await?;
    cluster.sh(&stored("second")).ok().await?.assert_stdout("14s");

    let secret = "secret generic key --type system.kuma.io/secret --from-literal value=a";
    cluster.run(&format!("kubectl -n kuma-system create {secret}")).await?;
    cluster.wait_for(&format!("{HIGUMA} get secrets"), "key").await.map(drop)
}

/// Deletes the Mesh while it still has proxies.
pub(super) async fn check_pending_mesh_deletion(cluster: &Cluster) -> Result<()> {
    const FINDING: &str = "mesh default is deleted on Kubernetes";

    let check = format!("{HIGUMA} check || true");
    ensure!(!cluster.run(&check).await?.contains(FINDING), "the mesh is not deleted yet");

    cluster.run("kubectl annotate mesh default higuma.io/disable-mtls=true").await?;
    cluster.run("kubectl delete mesh default").await?;
    cluster.wait_for(&check, FINDING).await.map(drop)
}

/// An application's namespace can reach neither the hosts nor the quotas of the others.
pub(super) async fn check_tenants(cluster: &Cluster) -> Result<()> {
    cluster.run("kubectl create namespace evil; kubectl create namespace higuma-system").await?;
    let object = |kind: &str, name: &str, namespace: &str, spec: Value| {
        let metadata = json!({"name": name, "namespace": namespace});
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})
    };
    let to = |target: Value, conf: Value| json!({"to": [{"targetRef": target, "default": conf}]});

    let ring = json!({"type": "RingHash", "ringHash": {"minRingSize": 8_000_000}});
    let ring = to(json!({"kind": "MeshService", "name": "evil"}), json!({"loadBalancer": ring}));
    let file = json!({"backends": [{"type": "File", "file": {"path": "/etc/profile"}}]});
    let file = to(json!({"kind": "Mesh"}), file);
    let timeouts = timeout("a", "1s")["spec"].take();
    for (object, error) in [
        (object("MeshLoadBalancingStrategy", "a", "evil", ring), "proxy-memory quota"),
        (object("MeshAccessLog", "a", "evil", file), "controlPlane.namespaceCapabilities"),
        (object("MeshTimeout", "a", "higuma-system", timeouts.clone()), "not a system namespace"),
    ] {
        let apply = cluster.sh("kubectl apply -f -").stdin(&object.to_string());
        apply.exits(1).await?.assert_stderr(error);
    }

    // Each of these has about 80 kB. The last ones exceed even what the control plane holds of rejected objects.
    let deny = |number: usize| {
        let client =
            json!({"kind": "MeshService", "name": format!("{number}-{}", "a".repeat(240))});
        json!({"targetRef": client, "default": {"action": "Deny"}})
    };
    for number in 0..16 {
        let spec = json!({"from": Value::from_iter((0..256).map(deny))});
        let permission = object("MeshTrafficPermission", &format!("large-{number}"), "evil", spec);
        cluster.sh("kubectl create -f -").stdin(&permission.to_string()).ok().await?;
    }
    let statuses = "kubectl -n evil get meshtrafficpermissions -o jsonpath='{.items[*].status}'";
    cluster.wait_for(statuses, "--quota namespace/evil.policies=LIMIT").await?;
    let check = format!("{HIGUMA} check || true");
    cluster.wait_for(&check, "(owner: namespace evil): its Kubernetes object is rejected").await?;
    cluster.apply("own.json", &object("MeshTimeout", "own", "shop", timeouts).to_string()).await?;
    cluster.wait_for(&format!("{HIGUMA} inspect quotas evil"), "policies").await?;

    let delete =
        "kubectl -n evil delete meshtrafficpermissions --field-selector 'metadata.name!=large-15'";
    cluster.run(delete).await?;
    cluster.wait_for(statuses, "Stored").await?;

    cluster.run("kubectl -n evil delete meshtrafficpermissions --all").await?;
    cluster.run("kubectl -n shop delete meshtimeout own").await.map(drop)
}
