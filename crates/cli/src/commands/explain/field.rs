//! A view of a JSON Schema as a tree of documented fields.

use serde_json::Value;

const UNSUPPORTED: &str = "Higuma does not support this field";

/// A field of a manifest, or the manifest itself.
#[derive(Debug, Clone)]
pub(super) struct Field<'a> {
    pub(super) name: &'a str,
    /// The dotted path from the root, without list indexes. Empty for the manifest.
    pub(super) path: String,
    pub(super) depth: usize,
    pub(super) schema: &'a Value,
    required: bool,
}

impl<'a> Field<'a> {
    pub(super) fn root(schema: &'a Value) -> Self {
        Self { name: "", path: String::new(), depth: 0, schema, required: false }
    }

    /// Returns the schema of a list's or map's elements, or else that of the field.
    pub(super) fn element(&self) -> &'a Value {
        let mut schema = self.schema;
        while let Some(inner) = contained(schema) {
            schema = inner;
        }
        schema
    }

    pub(super) fn children(&self) -> Vec<Self> {
        let object = self.element();
        let fields = object["properties"].as_object().filter(|_| self.unsupported().is_none());
        let required = object["required"].as_array().map_or(&[][..], Vec::as_slice);
        let child = |(name, schema): (&'a String, &'a Value)| Self {
            name,
            path: if self.path.is_empty() { name.clone() } else { format!("{}.{name}", self.path) },
            depth: self.depth + 1,
            schema,
            required: required.iter().any(|required| required == name),
        };
        fields.into_iter().flatten().map(child).collect()
    }

    /// Returns all nested fields, depth first.
    pub(super) fn descendants(&self) -> Vec<Self> {
        let subtree = |child: Self| [vec![child.clone()], child.descendants()].concat();
        self.children().into_iter().flat_map(subtree).collect()
    }

    /// Returns the reason if Higuma rejects the field.
    pub(super) fn unsupported(&self) -> Option<&'a str> {
        self.schema["x-unsupported"].as_str()
    }

    pub(super) fn status(&self) -> Option<&'static str> {
        match self.unsupported() {
            Some(_) => Some("unsupported"),
            None if self.schema["readOnly"] == true => Some("read-only"),
            None => self.required.then_some("required"),
        }
    }

    /// Returns a type such as `duration`, `[]object` or `map[string]string`.
    pub(super) fn type_name(&self) -> String {
        type_name(self.schema)
    }

    pub(super) fn description(&self) -> &'a str {
        self.schema["description"].as_str().unwrap_or_default()
    }

    /// Returns the first sentence of the description.
    pub(super) fn summary(&self) -> String {
        let text = self.paragraphs().into_iter().next().unwrap_or_default();
        text.split_inclusive(". ").next().unwrap_or_default().trim_end().to_owned()
    }

    /// Returns the description and the constraints, each paragraph on one line.
    pub(super) fn paragraphs(&self) -> Vec<String> {
        if let Some(reason) = self.unsupported() {
            let lead = if reason.starts_with(UNSUPPORTED) {
                String::new()
            } else {
                format!("{UNSUPPORTED}. ")
            };
            return vec![format!("{lead}{}.", reason.trim_end_matches('.'))];
        }
        let unwrap = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut paragraphs: Vec<_> = self.description().split("\n\n").map(unwrap).collect();
        paragraphs.push(self.constraints().join(" "));
        paragraphs.retain(|text| !text.is_empty());
        paragraphs
    }

    fn constraints(&self) -> Vec<String> {
        let (field, element) = (self.schema, self.element());
        // The limits of the integer type are not worth mentioning.
        let minimum = element.get("minimum").filter(|_| element["minimum"] != 0);
        let maximum = element.get("maximum").filter(|_| element["maximum"] != u32::MAX);
        let default =
            field.get("default").filter(|value| value.as_str().is_some_and(|s| !s.is_empty()));
        let constraints = [
            ("Values", element.get("enum")),
            ("Default", default),
            ("Minimum", minimum),
            ("Maximum", maximum),
            ("Minimum items", field.get("minItems")),
            ("Maximum items", field.get("maxItems")),
            ("Example", element["examples"].get(0)),
        ];
        let sentence =
            |(label, value): (&str, Option<&Value>)| Some(format!("{label}: {}.", literal(value?)));
        let mut sentences: Vec<_> = constraints.into_iter().filter_map(sentence).collect();
        if field["x-positive"] == true {
            sentences.push("Must be greater than zero.".to_owned());
        }
        if let Some(values) = element["x-unsupported-values"].as_object() {
            let values: Vec<_> = values.keys().map(|value| format!("`{value}`")).collect();
            sentences.push(format!("Unsupported values: {}.", values.join(", ")));
        }
        sentences
    }
}

/// Returns the schema of the elements if `schema` is a list or a map.
fn contained(schema: &Value) -> Option<&Value> {
    schema.get("items").or_else(|| schema.get("additionalProperties")).filter(|s| s.is_object())
}

fn type_name(schema: &Value) -> String {
    match (contained(schema), &schema["type"], schema["format"].as_str()) {
        (Some(element), kind, _) if kind == "array" => format!("[]{}", type_name(element)),
        (Some(element), ..) => format!("map[string]{}", type_name(element)),
        (None, _, Some("go-duration")) => "duration".to_owned(),
        (None, _, Some("regex")) => "regex".to_owned(),
        (None, Value::String(kind), _) => kind.clone(),
        (None, Value::Array(kinds), _) => {
            kinds.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" or ")
        }
        (None, ..) => "any".to_owned(),
    }
}

fn literal(value: &Value) -> String {
    match value {
        Value::String(text) => format!("`{text}`"),
        Value::Array(values) => values.iter().map(literal).collect::<Vec<_>>().join(", "),
        other => format!("`{other}`"),
    }
}
