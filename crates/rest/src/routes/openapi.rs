//! Generates the OpenAPI 3.1 document from the routes and their types.

use std::sync::LazyLock;

use axum::response::{IntoResponse, Response};
use higuma_api::ErrorResponse;
use higuma_model::{Author, Kind};
use higuma_store::has_history;
use http::{Method, header};
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use super::{Content, ROUTES, Route};
use crate::path::read_only_reason;
use crate::permission::Rule;

const SCHEMAS: &str = "/components/schemas";

pub(super) async fn document() -> Response {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| generate().to_string());
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

fn generate() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = SCHEMAS.into());
    let (mut types, mut paths) = (settings.into_generator(), json!({}));
    for route in ROUTES.iter().filter(|route| !route.summary.is_empty()) {
        let kinds = match route.path.contains("{type}") {
            true => {
                Kind::ALL.into_iter().filter(|kind| is_served(route, *kind)).map(Some).collect()
            }
            false => vec![None],
        };
        for kind in kinds {
            let path = route.path.replace("{type}", kind.map_or("", Kind::path));
            // The history of a mesh has the same path as that of its Mesh.
            if path != "/meshes/{name}/_history" {
                paths[&path][route.method.as_str().to_lowercase()] =
                    operation(route, (&path, kind), &mut types);
            }
        }
    }
    let mut schemas: Map<_, _> = types.take_definitions(true);
    for (kind, mut schema) in Kind::ALL.into_iter().filter_map(|kind| Some((kind, kind.schema()?)))
    {
        schema.as_object_mut().map(|fields| fields.shift_remove("$schema"));
        schemas.insert(format!("{kind}Manifest"), schema);
    }
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Higuma", "version": env!("CARGO_PKG_VERSION"),
            "description": "The REST API of the global and zone control planes."},
        "security": [{"token": []}],
        "paths": paths,
        "components": {"schemas": schemas, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    })
}

/// Returns false for the kinds whose operation always fails, and for internal ones.
fn is_served(route: &Route, kind: Kind) -> bool {
    (route.kinds)(kind)
        && kind.info().author != Author::ControlPlane
        && (route.method == Method::GET || read_only_reason(kind).is_none())
        && (!matches!(route.rule, Rule::History) || has_history(kind))
}

fn operation(
    route: &Route,
    (path, kind): (&str, Option<Kind>),
    types: &mut SchemaGenerator,
) -> Value {
    let placeholders = path.split('/').filter_map(|it| it.strip_prefix('{')?.strip_suffix('}'));
    let placeholders = placeholders.map(|name| {
        let examples = if name == "mesh" { json!(["default"]) } else { json!([]) };
        json!({"name": name, "in": "path", "required": true, "schema": {"type": "string", "examples": examples}})
    });
    let error = content(Content::of::<ErrorResponse>(), None, types);
    let mut operation = json!({
        "summary": kind.map_or_else(|| route.summary.to_owned(), |kind| format!("{kind}: {}", route.summary)),
        "description": format!("Requires {}.", route.rule.describe()),
        "parameters": placeholders.chain(route.query.iter().map(|name| parameter(name))).collect::<Value>(),
        "responses": {
            "2XX": {"description": "Success.", "content": content(route.response, kind, types)},
            "default": {"description": "Failure. After status 504, a write may have been applied.", "content": error},
        },
    });
    if let Some(request) = route.request {
        operation["requestBody"] =
            json!({"required": true, "content": content(request, kind, types)});
    }
    if matches!(route.rule, Rule::Public) {
        operation["security"] = json!([]);
    }
    operation
}

fn content(content: Content, kind: Option<Kind>, types: &mut SchemaGenerator) -> Value {
    let manifest =
        || json!({"$ref": format!("#{SCHEMAS}/{}Manifest", kind.map_or("", Kind::name))});
    let schema = match content {
        Content::Other(media_type) => return json!({media_type: {}}),
        Content::Json(schema) => schema(types).to_value(),
        Content::Object => json!({"type": "object"}),
        Content::Resource => manifest(),
        Content::ResourceList => {
            json!({"type": "object", "required": ["total", "items"], "properties": {
                "total": {"type": "integer"}, "items": {"type": "array", "items": manifest()}, "next": {"type": ["string", "null"]},
            }})
        }
    };
    json!({"application/json": {"schema": schema}})
}

fn parameter(name: &str) -> Value {
    let [text, flag] = ["string", "boolean"].map(|kind| json!({"type": kind}));
    let (number, texts) =
        (json!({"type": "integer", "minimum": 0}), json!({"type": "array", "items": text}));
    let (schema, description) = match name {
        "consistency" => {
            (json!({"enum": ["linearizable", "stale"]}), "A stale read needs no leader.")
        }
        "min-version" => (number, "Read at least this version."),
        "size" => (
            json!({"type": "integer", "minimum": 1, "maximum": 1000}),
            "The length of a page, by default 100.",
        ),
        "offset" => (number, "The number of items to skip."),
        "after" => {
            (text, "Start after the resource `MESH/NAME`, as `next` does. It overrides `offset`.")
        }
        "before" => (number, "List only earlier versions."),
        "name" => (text, "Select by name. A list of resources matches substrings."),
        "mesh" => (text, "Select by mesh."),
        "type" => (text, "Select by resource type."),
        "tag" => (texts, "Select Dataplanes by `KEY:VALUE`. The value matches as a substring."),
        "service" => (text, "Select the Dataplanes of a service."),
        "gateway" => (flag, "Select gateways, or the other Dataplanes."),
        "at" | "from" | "to" => (
            text,
            "A version. Except in a watch, it can be an RFC 3339 time or an age such as `2h`.",
        ),
        "dry-run" => (flag, "Validate without writing."),
        "probe" => (flag, "First test the disks of the members and the links between them."),
        "strict" => (flag, "Reject unknown fields."),
        "disable-mtls" => (flag, "Allow a change that disables a mesh's mTLS."),
        "bulk" => (flag, "Allow up to 2,048 operations. Requires an administrator."),
        "cascade" => (flag, "Also delete the resources that a zone owns."),
        "prune" => (flag, "Also remove other zones' resources that the global lacks."),
        "shadow" => (text, "Treat the stored shadow policies of this mesh as enforced."),
        "ready" => (text, "Also report whether the instance `[MESH/]NAME` is ready."),
        "include_eds" => (flag, "Include the endpoints."),
        "source" => (text, "The calling service or Dataplane."),
        "destination" => (text, "A service, `HOST[:PORT]` or a URL."),
        "zone" => (text, "The zone of the caller."),
        "method" => (text, "The HTTP method, by default GET."),
        "path" => (text, "The HTTP path and query."),
        "header" => (texts, "An HTTP header, as `NAME: VALUE`."),
        _ => unreachable!("invariant: query parameter {name} is described"),
    };
    let required = matches!(name, "source" | "destination");
    json!({"name": name, "in": "query", "required": required, "description": description, "schema": schema})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reference_resolves() {
        let document = generate();
        let text = document.to_string();
        for reference in
            text.split("\"$ref\":\"#").skip(1).filter_map(|rest| rest.split('"').next())
        {
            assert!(document.pointer(reference).is_some(), "{reference}");
        }
        assert!(document["paths"]["/meshes/{mesh}/meshtimeouts/{name}"]["put"].is_object());
    }
}
