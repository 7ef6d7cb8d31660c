//! The effect of one patch on one resource, in JSON.

use higuma_policy::envoy_json;
use higuma_policy::plan::{Operation, Patch, PatchChange, PatchTarget};
use serde_json::Value;

/// Returns the changed resource, or `None` to remove it.
pub(super) fn apply(patch: &Patch, mut resource: Value) -> Result<Option<Value>, String> {
    match patch.target {
        PatchTarget::Cluster | PatchTarget::Listener if patch.operation == Operation::Remove => {
            return Ok(None);
        }
        PatchTarget::Cluster | PatchTarget::Listener => {
            let name = resource["name"].clone();
            change(patch, &mut resource)?;
            if resource["name"] != name {
                return Err("the name cannot be changed".to_owned());
            }
        }
        PatchTarget::VirtualHost => edit_list(patch, resource.get_mut("virtualHosts"))?,
        PatchTarget::NetworkFilter => {
            each(resource.get_mut("filterChains"))
                .try_for_each(|chain| edit_list(patch, chain.get_mut("filters")))?;
        }
        PatchTarget::HttpFilter => {
            let filters = each(resource.get_mut("filterChains"))
                .flat_map(|chain| each(chain.get_mut("filters")));
            filters
                .map(|filter| filter.pointer_mut("/typedConfig/httpFilters"))
                .try_for_each(|list| edit_list(patch, list))?;
        }
    }
    Ok(Some(resource))
}

fn each(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}

fn edit_list(patch: &Patch, list: Option<&mut Value>) -> Result<(), String> {
    let Some(list) = list.and_then(Value::as_array_mut) else { return Ok(()) };
    let matches = |item: &Value| patch.name.is_empty() || item["name"] == patch.name;
    let position = match patch.operation {
        Operation::Patch => {
            return list
                .iter_mut()
                .filter(|item| matches(item))
                .try_for_each(|item| change(patch, item));
        }
        Operation::Remove => {
            list.retain(|item| !matches(item));
            None
        }
        Operation::AddFirst => Some(0),
        Operation::Add | Operation::AddLast => Some(list.len()),
        Operation::AddBefore => list.iter().position(matches),
        Operation::AddAfter => list.iter().position(matches).map(|index| index + 1),
    };
    if let (Some(position), PatchChange::Value(value)) = (position, &patch.change) {
        list.insert(position, value.clone());
    }
    Ok(())
}

fn change(patch: &Patch, item: &mut Value) -> Result<(), String> {
    match &patch.change {
        PatchChange::Value(value) => {
            envoy_json::merge(patch.target.message(), item, value);
            Ok(())
        }
        PatchChange::Json(operations) => {
            let is_filter =
                matches!(patch.target, PatchTarget::NetworkFilter | PatchTarget::HttpFilter);
            let target = if is_filter { &mut item["typedConfig"] } else { item };
            json_patch::patch(target, operations).map_err(|error| error.to_string())
        }
    }
}
