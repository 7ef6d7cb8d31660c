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
