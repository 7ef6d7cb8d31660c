//! Lists of documents, as produced by `get -o json`, the REST API and `kubectl`.

use serde_json::Value;

use super::tree::{Content, Node};

/// Returns the items of a list, or the document itself, each with its source locations.
pub(super) fn documents(value: Value, tree: Option<Node>) -> Vec<(Value, Option<Node>)> {
    let kind = value.get("kind").map(|kind| kind.as_str().unwrap_or_default());
    let typed = value.get("type").is_some() || kind.is_some_and(|kind| !kind.ends_with("List"));
    let items = match value {
        Value::Object(mut fields) if !typed && fields.get("items").is_some_and(Value::is_array) => {
            fields.remove("items")
        }
        value => return vec![(value, tree)],
    };
    let Some(Value::Array(items)) = items else { return Vec::new() };
    let mut nodes = tree.map(|tree| item_nodes(tree.content)).unwrap_or_default().into_iter();
    items.into_iter().map(|item| (item, nodes.next())).collect()
}

fn item_nodes(list: Content) -> Vec<Node> {
    let Content::Map(entries) = list else { return Vec::new() };
    let items = entries.into_iter().find(|(key, ..)| key == "items");
    match items.map(|(.., items)| items.content) {
        Some(Content::List(items)) => items,
        _ => Vec::new(),
    }
}
