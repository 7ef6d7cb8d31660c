use super::*;
use crate::injector::pod::{Injection, Settings, check_patch};

/// Injects a pod with one container, after merging `changes` into both.
fn inject(changes: &Value, container: &Value) -> anyhow::Result<(Value, Vec<String>)> {
    let mut pod = pod();
    json_patch::merge(&mut pod, &json!({"spec": {"initContainers": null}}));
    json_patch::merge(&mut pod, changes);
    json_patch::merge(&mut pod["spec"]["containers"][0], container);
    injection(&settings()).apply(&pod)
}

fn settings() -> Settings {
    Settings {
        image: "higuma".to_owned(),
        image_pull_policy: "Never".to_owned(),
        image_pull_secrets: Vec::new(),
        resources: json!({}),
        quota_limits: json!({}),
        scrape_annotations: false,
        token_seconds: 600,
        close_denied_connections: true,
        cni: false,
    }
}

fn injection(settings: &Settings) -> Injection<'_> {
    Injection {
        settings,
        namespace: "shop",
        mesh: None,
        control_plane: String::new(),
        control_plane_ip: None,
        ca: String::new(),
        patches: Vec::new(),
        secret: "secret",
    }
}

fn annotated(name: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {name: value}}})
}

#[test]
fn sidecar_starts_before_other_init_containers_and_is_added_once() {
    let (pod, warnings) =
        inject(&json!({"spec": {"initContainers": [{"name": "migrate"}]}}), &json!({})).unwrap();
    let names = [0, 1, 2].map(|index| &pod["spec"]["initContainers"][index]["name"]);
    assert_eq!(names, ["kuma-sidecar", "kuma-init", "migrate"]);
    assert!(warnings.is_empty());
    assert_eq!(inject(&pod, &json!({})).unwrap().0, pod);
}

#[test]
fn pull_secrets_are_added_once_after_those_of_the_pod() {
    let settings = Settings { image_pull_secrets: vec!["mesh".to_owned()], ..settings() };
    let mut original = pod();
    original["spec"]["initContainers"] = json!([]);
    original["spec"]["imagePullSecrets"] = json!([{"name": "own"}]);

    let (pod, _) = injection(&settings).apply(&original).unwrap();
    assert_eq!(pod["spec"]["imagePullSecrets"], json!([{"name": "own"}, {"name": "mesh"}]));
    assert_eq!(injection(&settings).apply(&pod).unwrap().0, pod);
}

#[test]
fn drain_hook_takes_nothing_from_the_grace_period() {
    for (own, expected) in [(1, 1), (5, 7), (30, 45), (600, 617)] {
        let changes = json!({"spec": {"terminationGracePeriodSeconds": own}});
        let (pod, _) = inject(&changes, &json!({})).unwrap();
        assert_eq!(pod["spec"]["terminationGracePeriodSeconds"], expected);
        assert_eq!(inject(&pod, &json!({})).unwrap().0, pod);
    }
}

/// Returns a container with every kind of probe, in the form that is restored.
fn container_with_probes() -> Value {
    let headers = json!([{"name": "a", "value": "$$b"}]);
    let https = json!({"scheme": "HTTPS", "port": 8443, "path": "/$(A)", "httpHeaders": headers});
    json!({
        "startupProbe": {"tcpSocket": {"port": 81}},
        "readinessProbe": {"grpc": {"port": 82, "service": "a"}, "timeoutSeconds": 2},
        "lifecycle": {"postStart": {"httpGet": https}},
    })
}

#[test]
fn copy_is_injected_like_its_original() {
    let (expected, _) = inject(&json!({}), &container_with_probes()).unwrap();
    let other_port = annotated("kuma.io/application-probe-proxy-port", "9002");
    let (mut earlier, _) = inject(&other_port, &container_with_probes()).unwrap();
    earlier["spec"]["initContainers"][0]["image"] = "outdated".into();

    let (copy, _) = inject(&json!({"spec": earlier["spec"]}), &json!({})).unwrap();
    assert_eq!(copy, expected);
}

/// Applies a JSON patch as another webhook would, and then updates the injection.
fn update(pod: &Value, patch: &Value) -> anyhow::Result<Value> {
    let mut pod = pod.clone();
    let patch: json_patch::Patch = serde_json::from_value(patch.clone())?;
    json_patch::patch(&mut pod, &patch)?;

    let (updated, _) = injection(&settings()).update(&pod)?;
    Ok(updated)
}

#[test]
fn update_covers_what_a_later_webhook_adds() {
    let (injected, _) = inject(&json!({}), &container_with_probes()).unwrap();
    let mut agent = container_with_probes();
    agent["name"] = "agent".into();
    let annotations = json!({
        "kuma.io/application-probe-proxy-port": "9002",
        "traffic.kuma.io/exclude-outbound-ports": "8200",
    });

    let mut patch = vec![
        json!({"op": "add", "path": "/spec/containers/-", "value": agent}),
        json!({"op": "add", "path": "/spec/initContainers/0", "value": {"name": "setup"}}),
    ];
    for (name, value) in annotations.as_object().unwrap() {
        let path = format!("/metadata/annotations/{}", name.replace('/', "~1"));
        patch.push(json!({"op": "add", "path": path, "value": value}));
    }
    let updated = update(&injected, &json!(patch)).unwrap();

    let mut containers = pod()["spec"]["containers"].take();
    containers.as_array_mut().unwrap().push(agent);
    let earlier_changes = json!({
        "metadata": {"annotations": annotations},
        "spec": {"containers": containers, "initContainers": [{"name": "setup"}]},
    });
    let (expected, _) = inject(&earlier_changes, &container_with_probes()).unwrap();
    assert_eq!(updated, expected);
}

#[test]
fn update_keeps_changes_of_the_injected_containers_and_volumes() {
    let (mut injected, _) = inject(&json!({}), &container_with_probes()).unwrap();
    let spec = &mut injected["spec"];
    spec["initContainers"][0]["image"] = "mirror/higuma".into();
    spec["initContainers"][1]["resources"] = json!({"limits": {"cpu": "1"}});
    spec["volumes"][1]["emptyDir"]["sizeLimit"] = "1Gi".into();
    let variables = spec["initContainers"][0]["env"].as_array_mut().unwrap();
    variables.push(json!({"name": "REGION", "value": "east"}));

    assert_eq!(update(&injected, &json!([])).unwrap(), injected);
}

#[test]
fn update_follows_the_removal_of_an_annotation() {
    let exclusion = annotated("traffic.kuma.io/exclude-outbound-ports", "8200");
    let (injected, _) = inject(&exclusion, &container_with_probes()).unwrap();

    let path = "/metadata/annotations/traffic.kuma.io~1exclude-outbound-ports";
    let updated = update(&injected, &json!([{"op": "remove", "path": path}])).unwrap();

    let (expected, _) = inject(&json!({}), &container_with_probes()).unwrap();
    assert_eq!(updated, expected);
}

#[test]
fn update_rejects_a_container_that_would_bypass_the_mesh() {
    let (injected, _) = inject(&json!({}), &json!({})).unwrap();
    let agent = json!({"name": "agent", "securityContext": {"runAsUser": 56780}});

    let patch = json!([{"op": "add", "path": "/spec/containers/-", "value": agent}]);
    let error = update(&injected, &patch).unwrap_err().to_string();
    assert!(error.contains("container agent would bypass the mesh"), "{error}");
}

#[test]
fn update_injects_no_other_pod() {
    let mut pod = pod();
    pod["spec"]["initContainers"] = json!([]);

    assert_eq!(update(&pod, &json!([])).unwrap(), pod);
}

#[test]
fn copy_that_opts_out_gets_its_probes_back() {
    let (mut copy, _) = inject(&json!({}), &container_with_probes()).unwrap();
    copy["metadata"]["labels"]["kuma.io/sidecar-injection"] = "disabled".into();
    let (copy, _) = inject(&copy, &json!({})).unwrap();

    assert_eq!(copy["spec"]["initContainers"], json!([]));
    assert_eq!(copy["metadata"]["labels"].get("higuma.io/proxy"), None);
    for (field, expected) in container_with_probes().as_object().unwrap() {
        assert_eq!(&copy["spec"]["containers"][0][field], expected);
    }
}

#[test]
fn patch_is_not_much_larger_than_the_pod() {
    let container = |value: u8| json!({"k".repeat(1000): vec![value; 1000]});
    let changes = json!({"spec": {"initContainers": [container(0), {}, container(1)]}});
    let probe = json!({"livenessProbe": {"httpGet": {"port": "http"}}});
    let (injected, _) = inject(&changes, &probe).unwrap();

    let mut original = pod();
    json_patch::merge(&mut original, &changes);
    json_patch::merge(&mut original["spec"]["containers"][0], &probe);
    let patch = crate::injector::replace_changed_fields(&original, &injected);
    assert!(serde_json::to_vec(&patch).unwrap().len() < 2 * injected.to_string().len());

    json_patch::patch(&mut original, &patch).unwrap();
    assert_eq!(original, injected);
    assert!(crate::injector::replace_changed_fields(&injected, &injected).is_empty());
}

#[test]
fn probes_go_through_the_agent_and_keep_their_settings() {
    let probe = json!({"httpGet": {"port": "http", "path": "/$(A)"}, "timeoutSeconds": 2});
    let hook = json!({"preStop": {"exec": {"command": ["true"]}}});
    let (pod, _) = inject(&json!({}), &json!({"livenessProbe": probe, "lifecycle": hook})).unwrap();
    let container = &pod["spec"]["containers"][0];
    assert_eq!(
        container["livenessProbe"],
        json!({"httpGet": {"port": 15020, "path": "/probes/9RmYlo3pRX6yOCArMwNsTh7L"}, "timeoutSeconds": 2})
    );
    assert_eq!(container["lifecycle"], hook);
    assert!(pod["spec"]["initContainers"][0]["env"].to_string().contains("/$$(A)"));
}

#[test]
fn probe_of_an_excluded_port_stays_as_it_is() {
    let probe = json!({"httpGet": {"port": 8081, "path": "/"}});
    let changes = annotated("traffic.kuma.io/exclude-inbound-ports", "8081-8082");
    let (pod, _) = inject(&changes, &json!({"livenessProbe": probe})).unwrap();
    assert_eq!(pod["spec"]["containers"][0]["livenessProbe"], probe);
}

#[test]
fn pod_that_cannot_work_in_the_mesh_is_rejected() {
    let none = json!({});
    for (changes, container, error) in [
        (&none, &json!({"securityContext": {"runAsUser": 56780}}), "would bypass the mesh"),
        (&none, &json!({"ports": [{"containerPort": 15020}]}), "needs port 15020"),
        (&none, &json!({"readinessProbe": {"tcpSocket": {"port": "grpc"}}}), "has no port"),
        (&annotated("traffic.kuma.io/exclude-inbound-ports", "9-1"), &none, "expected ports"),
        (&annotated("kuma.io/reachable-backends", "refs: [{kind: Pod}]"), &none, "kind"),
        (
            &annotated("kuma.io/reachable-backends", &" ".repeat(40_000)),
            &none,
            "the limit is 32768",
        ),
        (&annotated("kuma.io/sidecar-env-vars", &"A=1;".repeat(65)), &none, "at most 64"),
        (&json!({"spec": {"containers": vec![json!({}); 257]}}), &none, "at most 256 containers"),
    ] {
        let actual = format!("{:#}", inject(changes, container).unwrap_err());
        assert!(actual.contains(error), "{actual}");
    }
}

#[test]
fn large_container_patch_is_not_parsed() {
    let patch = |items: usize| {
        let value = json!(vec![[0]; items]).to_string();
        json!({"spec": {"sidecarPatch": [{"op": "add", "path": "/args", "value": value}]}})
    };

    check_patch(&patch(100)).unwrap();
    let error = check_patch(&patch(100_000)).unwrap_err().to_string();
    assert!(error.contains("the limit is 131072"), "{error}");
}

#[test]
fn unsupported_annotation_is_a_warning() {
    let (_, warnings) =
        inject(&annotated("kuma.io/virtual-probes", "enabled"), &json!({})).unwrap();
    assert_eq!(
        warnings,
        ["annotation kuma.io/virtual-probes is not supported by Higuma and has no effect"]
    );
}

#[test]
fn hooks_cannot_be_called_by_guessing() {
    let request = json!({"httpGet": {"port": 8080, "path": "/quit"}});
    let hooks = json!({"lifecycle": {"postStart": request, "preStop": request}});
    let (pod, _) = inject(&json!({}), &hooks).unwrap();
    let hooks = &pod["spec"]["containers"][0]["lifecycle"];
    let paths = ["postStart", "preStop"].map(|hook| &hooks[hook]["httpGet"]["path"]);
    assert_eq!(paths, ["/probes/9RmYlo3pRX6yOCArMwNsTh7L", "/probes/SXEtehSxJQO2XIxLl_gnGLIt"]);
}

#[test]
fn drain_hook_times_out_after_half_of_the_grace_period() {
    for (grace, path) in [
        (None, Some("/drained?timeout=15")),
        (Some(5), Some("/drained?timeout=2")),
        (Some(1), None),
    ] {
        let changes = json!({"spec": {"terminationGracePeriodSeconds": grace}});
        let (pod, _) = inject(&changes, &json!({})).unwrap();
        let hook = &pod["spec"]["containers"][0]["lifecycle"]["preStop"];
        assert_eq!(hook["httpGet"]["path"].as_str(), path, "{grace:?}");
    }
}

#[test]
fn drain_hook_names_the_liveness_probe_of_its_container() {
    let probe = json!({"tcpSocket": {"port": 81}});
    let probes = json!({"readinessProbe": probe, "livenessProbe": probe});
    let (pod, _) = inject(&json!({}), &probes).unwrap();

    let hook = &pod["spec"]["containers"][0]["lifecycle"]["preStop"];
    assert_eq!(hook["httpGet"]["path"], "/drained?timeout=15&liveness=1");
    assert_eq!(inject(&pod, &json!({})).unwrap().0, pod);
}

#[test]
fn pod_overrides_the_default_for_denied_connections() {
    const NAME: &str = "HIGUMA_CLOSE_DENIED_CONNECTIONS";
    let opt_out =
        json!({"metadata": {"annotations": {"kuma.io/sidecar-env-vars": format!("{NAME}=false")}}});
    for (changes, expected) in [(json!({}), "true"), (opt_out, "false")] {
        let (pod, _) = inject(&changes, &json!({})).unwrap();
        let variables = pod["spec"]["initContainers"][0]["env"].as_array().unwrap();
        let matching: Vec<_> =
            variables.iter().filter(|variable| variable["name"] == NAME).collect();
        assert_eq!(matching, [&json!({"name": NAME, "value": expected})]);
    }
}
