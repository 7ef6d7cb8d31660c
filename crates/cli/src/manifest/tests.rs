use super::*;

const READING: Reading<'static> =
    Reading { mesh_flag: None, default_mesh: "default", strict: true };

fn source(name: &str, text: &str) -> Source {
    Source { name: name.to_owned(), text: text.to_owned() }
}

/// The documents of a text, for other tests.
pub(crate) fn loaded(text: &str, reading: Reading<'_>) -> Vec<Loaded> {
    load_sources(vec![source("m.yaml", text)], reading).expect("documents").documents
}

fn wrong(text: &str) -> Vec<String> {
    load_sources(vec![source("m.yaml", text)], READING).expect_err("findings")
}

#[test]
fn all_documents_are_read_in_order() {
    let text = "type: Mesh\nname: default\n---\n# nothing\n---\n\
                {type: TrafficPermission, name: no, sources: [{match: {kuma.io/service: web}}], \
                destinations: [{match: {kuma.io/service: '*'}}]}\n";
    let loaded = loaded(text, READING);
    let keys: Vec<_> = loaded.iter().map(|d| (d.key.mesh(), d.key.name())).collect();
    // `no` is a name, not a boolean.
    assert_eq!(keys, [("", "default"), ("default", "no")]);
    assert_eq!(loaded[1].body["mesh"], "default");
    assert_eq!(loaded[1].shown(), "m.yaml:6:1");

    let json = "{\"type\":\"Mesh\",\"name\":\"a\"} {\"type\":\"Mesh\",\n\t\"name\":\"b\"}";
    let loaded = load_sources(vec![source("m.json", json)], READING).expect("documents").documents;
    assert_eq!(loaded[1].shown(), "m.json:1:28");
    assert_eq!(loaded[1].body["name"], "b");
}

#[test]
fn every_document_is_checked_before_anything_is_said() {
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
    let wrong = wrong(text);
    let heads: Vec<_> = wrong.iter().map(|finding| finding.lines().next().unwrap()).collect();
    for (head, expected) in heads.iter().zip([
        "m.yaml:2:7: name: ",
        "m.yaml:4:19: mtls.enabledBackend: ",
        "m.yaml:11:1: colour: is no field of Mesh",
        "m.yaml:14:7: this is not YAML: unclosed",
        "m.yaml:19:7: type: unknown type \"Pod\"",
    ]) {
        assert!(head.starts_with(expected), "{expected:?} is not the start of {heads:#?}");
    }
    assert_eq!(wrong.len(), 5, "{heads:#?}");
    assert!(wrong[2].ends_with("\n 11 | colour: red\n    | ^^^^^^"), "{}", wrong[2]);
}

#[test]
fn what_nobody_means_is_refused() {
    for (text, expected) in [
        ("", "there is no document to apply"),
        ("- a\n", "m.yaml:1:1: a resource is a JSON object"),
        ("type: Mesh\ntype: Mesh\nname: a\n", "m.yaml:2:1: this is not YAML: duplicate"),
        (
            "type: Mesh\nname: a\n---\ntype: Mesh\nname: a\n",
            "m.yaml:5:7: name: Mesh a stands at m.yaml:1:1 too",
        ),
        ("apiVersion: v1\nkind: Pod\n", "m.yaml:1:1: Pod of v1 is no resource of Kuma; skipped"),
        (
            "type: Mesh\nname: {{ name }}\n",
            "m.yaml:2:8: variables are for `higuma dp run` alone: write the value itself",
        ),
    ] {
        let wrong = wrong(text);
        assert!(wrong[0].starts_with(expected), "{expected:?} is not the start of {wrong:#?}");
    }
    // With tabs, which YAML doesn't take, and nested.
    for (json, expected) in [
        (r#"{"type":"Mesh","name":"a","name":"b"}"#, "m.json:1:32: this is not JSON: key \"name\""),
        (
            "{\t\"type\":\"Mesh\",\n\"mtls\":{\"a\":1,\"a\":2}}",
            "m.json:2:17: this is not JSON: key \"a\"",
        ),
    ] {
        let wrong = load_sources(vec![source("m.json", json)], READING).unwrap_err();
        assert!(wrong[0].starts_with(&format!("{expected} stands twice")), "{wrong:?}");
    }
}

#[test]
fn a_list_is_its_items() {
    let items = r#"[{"type": "Mesh", "name": "a", "creationTime": "2026-01-31T14:00:00.000Z"},
        {"type": "Mesh", "name": "b"}]"#;
    for list in [
        format!(r#"{{"total": 2, "items": {items}}}"#),
        format!(r#"{{"total": 2, "items": {items}, "next": null}}"#),
        format!(r#"{{"apiVersion": "v1", "kind": "List", "items": {items}}}"#),
    ] {
        let loaded = loaded(&list, READING);
        let keys: Vec<_> = loaded.iter().map(|document| document.key.name()).collect();
        assert_eq!(keys, ["a", "b"], "{list}");
        assert_eq!(loaded[1].shown(), "m.yaml:2:9");
    }
    let wrong = wrong(&format!(r#"{{"items": {}}}"#, items.replace("\"b\"", "\"B\"")));
    assert!(wrong[0].starts_with("m.yaml:2:34: name: invalid characters"), "{wrong:?}");
    assert!(self::wrong(r#"{"items": []}"#)[0].starts_with("there is no document"));
}

#[test]
fn kubernetes_form_is_taken_and_what_is_not_kumas_is_skipped() {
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
    let read = load_sources(vec![source("m.yaml", text)], READING).expect("documents");
    assert_eq!(read.skipped, ["m.yaml:1:1: Namespace of v1 is no resource of Kuma; skipped"]);
    assert_eq!(read.documents[0].key, Key::mesh_resource("default"));
    assert_eq!(read.documents[0].body["mtls"]["enabledBackend"], "ca-1");
    for (from, to, expected) in [
        ("builtin", "vault", "m.yaml:15:13: spec.mtls.backends[0].type: \"vault\""),
        ("name: default", "name: A", "m.yaml:9:9: metadata.name: invalid"),
        ("kind: Mesh", "kind: OPAPolicy", "m.yaml:7:7: kind: OPAPolicy is a type of Kong"),
    ] {
        let wrong = wrong(&text.replace(from, to));
        assert!(wrong[0].starts_with(expected), "{expected:?} is not the start of {wrong:#?}");
    }
}

#[test]
fn where_a_dataplane_is_taken_is_for_the_server_to_say_before_its_fields() {
    assert_eq!(loaded("type: Dataplane\nname: web\nnetworking: 1\n", READING).len(), 1);
}

#[test]
fn the_mesh_flag_fills_in_and_must_agree() {
    let text = "type: TrafficPermission\nname: a\nmesh: shop\nsources: [{match: {kuma.io/service: '*'}}]\n\
                destinations: [{match: {kuma.io/service: '*'}}]\n";
    let with = |flag, text: &str| {
        let reading = Reading { mesh_flag: flag, ..READING };
        load_sources(vec![source("m.yaml", text)], reading).map(|read| read.documents)
    };
    assert_eq!(with(Some("shop"), text).unwrap()[0].key.mesh(), "shop");
    assert_eq!(with(Some("x"), &text.replace("mesh: shop\n", "")).unwrap()[0].key.mesh(), "x");
    let wrong = with(Some("x"), text).unwrap_err();
    assert!(
        wrong[0].starts_with("m.yaml:3:7: mesh: is \"shop\", but --mesh says \"x\""),
        "{wrong:?}"
    );
}

#[test]
fn folders_are_read_by_name_and_unreadable_files_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
    write("2.yaml", "type: Mesh\nname: two\n");
    write("1.json", "{\"type\": \"Mesh\", \"name\": \"one\"}");
    write("notes.txt", "x");
    let loaded = load(vec![Input::Path(folder.path().into())], READING).unwrap().documents;
    assert_eq!(loaded.iter().map(|d| d.key.name()).collect::<Vec<_>>(), ["one", "two"]);

    std::fs::write(folder.path().join("3.yml"), b"type: \xff").unwrap();
    let missing = folder.path().join("gone.yaml");
    let wrong =
        load([folder.path(), &missing].map(|p| Input::Path(p.into())).into(), READING).unwrap_err();
    assert!(wrong[0].ends_with("3.yml is not UTF-8 text (byte 6)"), "{wrong:?}");
    assert!(wrong[1].contains("gone.yaml: No such file"), "{wrong:?}");
    let empty = tempfile::tempdir().unwrap();
    assert!(
        load(vec![Input::Path(empty.path().into())], READING).unwrap_err()[0]
            .ends_with("or .json file")
    );
}

#[test]
fn an_empty_spec_is_accepted() {
    let reading = Reading { mesh_flag: None, default_mesh: "default", strict: true };
    let text = "apiVersion: kuma.io/v1alpha1\nkind: Mesh\nmetadata: {name: a}\nspec:\n";
    assert_eq!(loaded(text, reading)[0].key, Key::mesh_resource("a"));
}
