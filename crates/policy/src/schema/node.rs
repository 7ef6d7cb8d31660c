//! A JSON Schema whose most frequently read keywords are extracted once, instead of for each value.

use serde_json::Value;

/// A schema or one of its subschemas.
#[derive(Debug)]
pub(crate) struct Node {
    /// The schema itself, for all other keywords.
    pub(crate) json: &'static Value,
    /// The `type`. `None` if the schema allows several types.
    pub(super) type_name: Option<&'static str>,
    pub(super) format: Option<&'static str>,
    /// The reason in `x-unsupported`.
    pub(super) unsupported: Option<&'static str>,
    /// The `enum`.
    pub(super) allowed_values: Option<&'static [Value]>,
    /// The `minLength`, in bytes.
    pub(super) min_length: Option<u64>,
    /// The `maxLength`, in bytes.
    pub(super) max_length: Option<u64>,
    pub(super) children: Children,
}

/// The subschemas of a schema.
#[derive(Debug)]
pub(super) enum Children {
    None,
    /// The `properties` of an object with fixed fields, in schema order.
    Properties(Vec<Property>),
    /// The `additionalProperties` of an object with arbitrary keys.
    Entries(Box<Node>),
    /// The `items` of an array.
    Items(Box<Node>),
}

/// A field of an object.
#[derive(Debug)]
pub(super) struct Property {
    pub(super) name: &'static str,
    /// The name in `snake_case`, if that differs. Proto3 JSON accepts it too.
    pub(super) proto_name: Option<String>,
    pub(super) is_required: bool,
    /// The `default`, or null. A field with this value is omitted from the stored spec.
    pub(super) default: &'static Value,
    pub(super) schema: Node,
}

impl Node {
    pub(super) fn new(json: &'static Value) -> Self {
        Self {
            json,
            type_name: json["type"].as_str(),
            format: json["format"].as_str(),
            unsupported: json["x-unsupported"].as_str(),
            allowed_values: json["enum"].as_array().map(Vec::as_slice),
            min_length: json["minLength"].as_u64(),
            max_length: json["maxLength"].as_u64(),
            children: Children::new(json),
        }
    }
}

impl Children {
    fn new(json: &'static Value) -> Self {
        if json["type"] == "array" {
            return Self::Items(Box::new(Node::new(&json["items"])));
        }
        if json["type"] != "object" {
            return Self::None;
        }
        let Some(schemas) = json["properties"].as_object() else {
            return Self::Entries(Box::new(Node::new(&json["additionalProperties"])));
        };

        let required = json["required"].as_array().map_or(&[][..], Vec::as_slice);
        let mut properties = Vec::new();
        for (name, schema) in schemas {
            properties.push(Property {
                name,
                proto_name: Some(snake_case(name)).filter(|proto_name| proto_name != name),
                is_required: required.iter().any(|required| required == name),
                default: &schema["default"],
                schema: Node::new(schema),
            });
        }
        Self::Properties(properties)
    }
}

fn snake_case(name: &str) -> String {
    let mut snake = String::with_capacity(name.len());
    for character in name.chars() {
        if character.is_ascii_uppercase() {
            snake.push('_');
        }
        snake.push(character.to_ascii_lowercase());
    }
    snake
}
