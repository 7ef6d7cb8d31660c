//! `higuma validate` and `higuma explain`, which need no control plane.

use higuma_e2e::*;

use crate::support::*;

const INVALID: &str = "\
type: MeshTimeout
name: slow
spec:
  to:
  - targetRef: {kind: Mesh}
    default: {idleTimeout: -1s, colour: red}
---
type: Dataplane
name: web
networking: {address: 10.0.0.1, outbound: [{tags: {kuma.io/service: db}}]}
---
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata: {name: shop}
spec: {mtls: {enabledBackend: missing}}
---
type: Mesh
name: shop
---
type: Secret
name: key
data: hunter2!
---
type: ZoneInsight
name: east
---
name: [
";

#[tokio::test]
async fn validate_accepts_the_examples() -> Result<()> {
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples");
    let output = higuma("validate -f").args([examples]).prints(" documents, 0 errors").await?;
    assert_contains(&output.stderr, "Not checked offline");
    Ok(())
}

#[tokio::test]
async fn validate_reads_go_durations_in_patches() -> Result<()> {
    let validate = |value: &str| {
        let change = json!({"cluster": {"operation": "Patch", "value": value}});
        let patch = json!({"type": "MeshProxyPatch", "name": "a", "spec": {"default": {"appendModifications": [change]}}});
        higuma("validate -f -").stdin(&patch.to_string())
    };

    for value in [
        "connectTimeout: 2m",
        "health_checks: [{interval: 1h30m, timeout: 1.5s}]",
        "typedExtensionProtocolOptions: {a: {commonHttpProtocolOptions: {idleTimeout: 250ms}, \
         '@type': type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions}}",
    ] {
        validate(value).ok().await?;
    }

    let output = validate("healthChecks: [{interval: soon}]").exits(1).await?;
    assert_contains(&output.stdout, "healthChecks[0].interval must be a duration");
    Ok(())
}

#[tokio::test]
async fn validate_warns_about_the_mesh_of_a_global_kind() -> Result<()> {
    let spec = json!({"selector": {"meshService": {}}, "template": "{{ .DisplayName }}.test"});
    let metadata =
        json!({"name": "a", "namespace": "kuma-system", "labels": {"kuma.io/mesh": "default"}});
    for document in [
        json!({"type": "HostnameGenerator", "name": "a", "mesh": "default", "spec": spec}),
        json!({"apiVersion": "kuma.io/v1alpha1", "kind": "HostnameGenerator", "metadata": metadata, "spec": spec}),
    ] {
        higuma("validate -f -").stdin(&document.to_string()).prints("mesh: has no effect").await?;
    }
    Ok(())
}

#[tokio::test]
async fn validate_checks_container_patches() -> Result<()> {
    let patch = |operation: &str| {
        format!(
            "apiVersion: kuma.io/v1alpha1\nkind: ContainerPatch\nmetadata: {{name: a}}\nspec: {{sidecarPatch: [{operation}]}}"
        )
    };

    let valid = patch("{op: add, path: /tty, value: 'true'}");
    higuma("validate -f -").stdin(&valid).prints("1 document, 0 errors").await?;
    higuma("apply -f - --server 127.0.0.1:1").stdin(&valid).fails(1, "with kubectl").await?;

    for (operation, error) in [
        ("{op: test, path: /tty, value: 'true'}", "sidecarPatch[0].op: must be one of"),
        ("{op: add, path: /tty, value: true}", "must be a string"),
        ("{op: add, path: /image, value: envoy}", "value must be JSON"),
        ("{op: remove, paht: /tty}", "paht: is not a field"),
    ] {
        let output = higuma("validate -f -").stdin(&patch(operation)).exits(1).await?;
        assert_contains(&output.stdout, error);
    }
    Ok(())
}

#[tokio::test]
async fn validate_reports_every_error_of_every_document() -> Result<()> {
    let validate =
        |args: &str| higuma(&format!("validate -f - -f gone.yaml {args}")).stdin(INVALID);
    let output = validate("").fails(1, "validation failed: 7 documents, 9 errors").await?;
    for line in [
        "input:6:28: error: MeshTimeout slow: spec.to[0].default.idleTimeout: ",
        "input:6:33: error: MeshTimeout slow: spec.to[0].default.colour: is not a field",
        "error: Dataplane web: networking.outbound[0].port: ",
        "input:15:31: error: Mesh shop: spec.mtls.enabledBackend: ",
        "input:18:7: error: Mesh shop: name: Mesh shop is already defined at standard input:12:1",
        "error: Secret key: data: must be base64",
        "error: ZoneInsight east: type: ZoneInsight is managed by the control plane",
        "input:27:7: error: invalid YAML",
        "error: failed to read gone.yaml",
    ] {
        assert_contains(&output.stdout, line);
    }
    assert_omits(&output.stdout, "hunter2");

    let report: Value = serde_json::from_str(&validate("-o json").exits(1).await?.stdout)?;
    let expected = json!({"file": "standard input", "line": 22, "column": 7,
        "resource": "Secret key", "field": "data", "message": "must be base64"});
    assert_eq!((&report["valid"], &report["errors"][5]), (&json!(false), &expected));
    Ok(())
}

#[tokio::test]
async fn validate_exit_code_fits_a_pipeline() -> Result<()> {
    let warning = "type: Mesh\nname: a\nmtls: {skipValidation: true}\n";
    let unknown = "type: Mesh\nname: a\ncolour: red\n";
    let no_role = "type: MeshTimeout\nname: a\nlabels: {kuma.io/policy-role: producer}\n\
        spec: {to: [{targetRef: {kind: Mesh}, default: {idleTimeout: 1s}}]}\n";
    for (flags, input, code, text) in [
        ("", warning, 0, ":3:24: warning: Mesh a: mtls.skipValidation: has no effect"),
        ("--fail-on-warnings", warning, 1, "warning: Mesh a"),
        ("", unknown, 1, "error: Mesh a: colour"),
        ("--lenient", unknown, 0, "warning: Mesh a: colour"),
        ("", no_role, 1, "role producer requires the label"),
        ("", "", 1, "no documents"),
        ("", "apiVersion: v1\nkind: Pod\n", 1, "note: Pod (v1) is not a Kuma resource"),
        ("-o xml", warning, 2, ""),
    ] {
        let command = higuma(&format!("validate -f - {flags}"));
        // A usage error exits without reading its input.
        let command = if code == 2 { command } else { command.stdin(input) };
        assert_contains(&command.exits(code).await?.stdout, text);
    }
    Ok(())
}

#[tokio::test]
async fn explain_describes_kinds_and_fields() -> Result<()> {
    for (args, text) in [
        ("", "\nMeshRetry "),
        ("meshes", "  mtls <object>\n    Mutual TLS between"),
        ("MESH.mtls.backends[0]", "  name <string> -required-"),
        ("mesh.mtls.backends.mode", "Values: `STRICT`, `PERMISSIVE`."),
        ("mesh.mtls.backends", "rootChain <object> -unsupported-"),
        ("meshtimeouts.spec.to.default", "  idleTimeout <duration>"),
        ("traffic-routes.conf", "  split <[]object>"),
        (
            "dataplane.networking --recursive",
            "\n  inbound <[]object>\n    tags <map[string]string>",
        ),
    ] {
        higuma(&format!("explain {args}")).prints(text).await?;
    }
    for (args, error) in [
        ("MeshTimeot", "did you mean MeshTimeout?"),
        ("mesh.mtls.bakends", "did you mean backends?"),
        ("meshtimeout.to", "did you mean MeshTimeout.spec.to?"),
        ("mesh.name.first", "Mesh.name has no fields"),
        ("OPAPolicy", "Kong Mesh type"),
        ("ZoneInsight", "managed by the control plane"),
    ] {
        higuma(&format!("explain {args}")).fails(1, error).await?;
    }
    let printed = higuma("explain mesh -o json").ok().await?.stdout;
    let published = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/schemas/mesh.json");
    assert_eq!(printed, std::fs::read_to_string(published)?);
    Ok(())
}
