use super::*;

const OPTIONS: LoadOptions<'static> =
    LoadOptions { mesh_flag: None, default_mesh: "default", strict: true };

fn source(name: &str, text: &str) -> Source {
    Source { name: name.to_owned(), text: text.to_owned() }
}

/// Loads the documents in `text`. Shared with other test modules.
pub(crate) fn load_text(text: &str, options: LoadOptions<'_>) -> Vec<Manifest> {
    load_sources(vec![source("m.yaml", text)], options).expect("documents").documents
}

fn load_errors(text: &str) -> Vec<String> {
    load_sources(vec![source("m.yaml", text)], OPTIONS).expect_err("errors")
}

#[test]
fn loads_documents_in_order() {
    let text = "type: Mesh\nname: default\n---\n# nothing\n---\n{type: TrafficPermission, name: \
        no, sources: [{match: {kuma.io/service: web}}], destinations: [{match: {kuma.io/service: \
        '*'}}]}\n";
    let loaded = load_text(text, OPTIONS);
    let keys: Vec<_> = loaded.iter().map(|d| (d.key.mesh(), d.key.name())).collect();
    // `no` is a name, not a boolean.
    assert_eq!(keys, [("", "default"), ("default", "no")]);
    assert_eq!(loaded[1].body["mesh"], "default");
    assert_eq!(loaded[1].location(), "m.yaml:6:1");

    let json = "{\"type\":\"Mesh\",\"name\":\"a\"} {\"type\":\"Mesh\",\n\t\"name\":\"b\"}";
    let loaded = load_sources(vec![source("m.json", json)], OPTIONS).expect("documents").documents;
    assert_eq!(loaded[1].location(), "m.json:1:28");
    assert_eq!(loaded[1].body["name"], "b");
}

#[test]
fn reports_errors_of_all_documents() {
    let text = "\
type: Mesh
name: Default
mtls:
  enabledBackend: ca-2
  backends:
  - name: ca-1
    type: builtin
---
type: Mesh
name: ok
colour: red
---
type: Mesh
name: [
---
type: Mesh
name: ok
---
type: Pod
";
    let errors = load_errors(text);
    let heads: Vec<_> = errors.iter().map(|error| error.lines().next().unwrap()).collect();
    for (head, expected) in heads.iter().zip([
        "m.yaml:2:7: name: ",
        "m.yaml:4:19: mtls.enabledBackend: ",
        "m.yaml:11:1: colour: is not a field of Mesh",
        "m.yaml:14:7: invalid YAML: unclosed",
        "m.yaml:17:7: name: Mesh ok is already defined at m.yaml:9:1",
        "m.yaml:19:7: type: unknown type \"Pod\"",
    ]) {
        assert!(head.starts_with(expected), "{expected:?} is not the start of {heads:#?}");
    }
    assert_eq!(errors.len(), 6, "{heads:#?}");
    assert!(errors[2].ends_with("\n 11 | colour: red\n    | ^^^^^^"), "{}", errors[2]);
}

#[test]
fn rejects_empty_duplicate_and_malformed_input() {
    for (text, expected) in [
        ("", "no documents to apply"),
        ("- a\n", "m.yaml:1:1: a resource must be a JSON object"),
        ("type: Mesh\ntype: Mesh\nname: a\n", "m.yaml:2:1: invalid YAML: duplicate"),
        (
            "type: Mesh\nname: a\n---\ntype: Mesh\nname: a\n",
            "m.yaml:5:7: name: Mesh a is already defined at m.yaml:1:1",
        ),
        ("apiVersion: v1\nkind: Pod\n", "m.yaml:1:1: Pod (v1) is not a Kuma resource; skipped"),
        (
            "type: Mesh\nname: {{ name }}\n",
            "m.yaml:2:8: template variables are only supported by `higuma dp run`; use a \
             literal value",
        ),
    ] {
        let errors = load_errors(text);
        assert!(errors[0].starts_with(expected), "{expected:?} is not the start of {errors:#?}");
    }
    // Includes a nested duplicate in JSON with tabs, which is not valid YAML.
    for (json, expected) in [
        (
            r#"{"type":"Mesh","name":"a","name":"b"}"#,
            "m.json:1:32: invalid JSON: duplicate key \"name\"",
        ),
        (
            "{\t\"type\":\"Mesh\",\n\"mtls\":{\"a\":1,\"a\":2}}",
            "m.json:2:17: invalid JSON: duplicate key \"a\"",
        ),
    ] {
        let errors = load_sources(vec![source("m.json", json)], OPTIONS).unwrap_err();
        assert!(errors[0].starts_with(&format!("{expected}\n")), "{errors:?}");
    }
}

#[test]
fn expands_lists() {
    let items = r#"[{"type": "Mesh", "name": "a", "creationTime": "2026-01-31T14:00:00.000Z"},
        {"type": "Mesh", "name": "b"}]"#;
    for list in [
        format!(r#"{{"total": 2, "items": {items}}}"#),
        format!(r#"{{"total": 2, "items": {items}, "next": null}}"#),
        format!(r#"{{"apiVersion": "v1", "kind": "List", "items": {items}}}"#),
    ] {
        let loaded = load_text(&list, OPTIONS);
        let keys: Vec<_> = loaded.iter().map(|document| document.key.name()).collect();
        assert_eq!(keys, ["a", "b"], "{list}");
        assert_eq!(loaded[1].location(), "m.yaml:2:9");
    }
    let errors = load_errors(&format!(r#"{{"items": {}}}"#, items.replace("\"b\"", "\"B\"")));
    assert!(errors[0].starts_with("m.yaml:2:34: name: invalid characters"), "{errors:?}");
    assert!(load_errors(r#"{"items": []}"#)[0].starts_with("no documents"));
}

#[test]
fn accepts_kubernetes_format_and_skips_other_resources() {
    let text = "\
apiVersion: v1
kind: Namespace
metadata:
  name: shop
---
apiVersion: kuma.io/v1alpha1
kind: Mesh
metadata:
  name: default
spec:
  mtls:
    enabledBackend: ca-1
    backends:
    - name: ca-1
      type: builtin
";
    let manifests = load_sources(vec![source("m.yaml", text)], OPTIONS).expect("documents");
    assert_eq!(manifests.skipped, ["m.yaml:1:1: Namespace (v1) is not a Kuma resource; skipped"]);
    assert_eq!(manifests.documents[0].key, Key::mesh_resource("default"));
    assert_eq!(manifests.documents[0].body["mtls"]["enabledBackend"], "ca-1");
    for (from, to, expected) in [
        ("builtin", "vault", "m.yaml:15:13: spec.mtls.backends[0].type: \"vault\""),
        ("name: default", "name: A", "m.yaml:9:9: metadata.name: invalid"),
        ("kind: Mesh", "kind: OPAPolicy", "m.yaml:7:7: kind: OPAPolicy is a Kong Mesh type"),
    ] {
        let errors = load_errors(&text.replace(from, to));
        assert!(errors[0].starts_with(expected), "{expected:?} is not the start of {errors:#?}");
    }
}

#[test]
fn dataplane_validation_is_left_to_server() {
    assert_eq!(load_text("type: Dataplane\nname: web\nnetworking: 1\n", OPTIONS).len(), 1);
}

#[test]
fn mesh_flag_sets_default_and_must_match() {
    let text = "type: TrafficPermission\nname: a\nmesh: shop\n\
        sources: [{match: {kuma.io/service: '*'}}]\n\
        destinations: [{match: {kuma.io/service: '*'}}]\n";
    let load_with = |flag, text: &str| {
        let options = LoadOptions { mesh_flag: flag, ..OPTIONS };
        load_sources(vec![source("m.yaml", text)], options).map(|manifests| manifests.documents)
    };
    assert_eq!(load_with(Some("shop"), text).unwrap()[0].key.mesh(), "shop");
    assert_eq!(load_with(Some("x"), &text.replace("mesh: shop\n", "")).unwrap()[0].key.mesh(), "x");
    let errors = load_with(Some("x"), text).unwrap_err();
    assert!(
        errors[0].starts_with("m.yaml:3:7: mesh: \"shop\" does not match --mesh \"x\""),
        "{errors:?}"
    );
}

#[test]
fn loads_directory_and_reports_unreadable_files() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("2.yaml", "type: Mesh\nname: two\n");
    write("1.json", "{\"type\": \"Mesh\", \"name\": \"one\"}");
    write("notes.txt", "x");
    let loaded = load(vec![Input::Path(dir.path().into())], OPTIONS).unwrap().documents;
    assert_eq!(loaded.iter().map(|d| d.key.name()).collect::<Vec<_>>(), ["one", "two"]);

    std::fs::write(dir.path().join("3.yml"), b"type: \xff").unwrap();
    let missing = dir.path().join("gone.yaml");
    let errors =
        load([dir.path(), &missing].map(|p| Input::Path(p.into())).into(), OPTIONS).unwrap_err();
    assert!(errors[0].ends_with("3.yml is not UTF-8 text (byte 6)"), "{errors:?}");
    assert!(errors[1].contains("gone.yaml: No such file"), "{errors:?}");
    let empty = tempfile::tempdir().unwrap();
    assert!(
        load(vec![Input::Path(empty.path().into())], OPTIONS).unwrap_err()[0]
            .ends_with("or .json file")
    );
}

#[test]
fn accepts_empty_spec() {
    let options = LoadOptions { mesh_flag: None, default_mesh: "default", strict: true };
    let text = "apiVersion: kuma.io/v1alpha1\nkind: Mesh\nmetadata: {name: a}\nspec:\n";
    assert_eq!(load_text(text, options)[0].key, Key::mesh_resource("a"));
}
