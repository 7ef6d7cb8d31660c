//! The effect of one patch on one resource, in JSON.

use higuma_policy::envoy_json::{self, InvalidMessage};
use higuma_policy::plan::{Operation, Patch, PatchChange, PatchTarget};
use json_patch::PatchOperation;
use serde_json::Value;

use super::budget::{Budget, LimitExceeded};
use super::dns::OwnResolver;
use super::hashing::InvalidHashTable;
use crate::names::INVALID_HOST_ROUTE;

/// The reason that a patch does not fit a resource.
#[derive(Debug, thiserror::Error)]
pub(super) enum EditError {
    #[error("the name cannot be changed")]
    Renamed,
    #[error(transparent)]
    Limit(#[from] LimitExceeded),
    #[error(transparent)]
    JsonPatch(#[from] json_patch::PatchError),
    #[error(transparent)]
    Message(#[from] InvalidMessage),
    #[error(transparent)]
    HashTable(#[from] InvalidHashTable),
    #[error(transparent)]
    Resolver(#[from] OwnResolver),
}

/// Returns the changed resource, or `None` to remove it.
pub(super) fn apply(
    patch: &Patch,
    mut resource: Value,
    budget: &mut Budget,
) -> Result<Option<Value>, EditError> {
    match patch.target {
        PatchTarget::Cluster | PatchTarget::Listener if patch.operation == Operation::Remove => {
            return Ok(None);
        }
        PatchTarget::Cluster | PatchTarget::Listener => {
            let name = resource["name"].clone();
            change(patch, &mut resource, budget)?;
            if resource["name"] != name {
                return Err(EditError::Renamed);
            }
        }
        PatchTarget::VirtualHost => edit_hosts(patch, &mut resource, budget)?,
        PatchTarget::NetworkFilter => {
            for chain in each(resource.get_mut("filterChains")) {
                edit_list(patch, chain.get_mut("filters"), budget)?;
            }
        }
        PatchTarget::HttpFilter => {
            for chain in each(resource.get_mut("filterChains")) {
                for filter in each(chain.get_mut("filters")) {
                    edit_list(patch, filter.pointer_mut("/typedConfig/httpFilters"), budget)?;
                }
            }
        }
    }
    Ok(Some(resource))
}

/// Hides the route for invalid hosts from the patch, so that `/routes/0` is the first route of a policy, as in Kuma.
fn edit_hosts(patch: &Patch, table: &mut Value, budget: &mut Budget) -> Result<(), EditError> {
    const FIRST_ROUTES: &str = "/virtualHosts/0/routes";

    let mut hidden = None;
    if let Some(Value::Array(routes)) = table.pointer_mut(FIRST_ROUTES)
        && routes.first().is_some_and(|route| route["name"] == INVALID_HOST_ROUTE)
    {
        hidden = Some(routes.remove(0));
    }

    edit_list(patch, table.get_mut("virtualHosts"), budget)?;

    if let Some(route) = hidden
        && let Some(Value::Array(routes)) = table.pointer_mut(FIRST_ROUTES)
    {
        routes.insert(0, route);
    }
    Ok(())
}

fn each(list: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    list.and_then(Value::as_array_mut).into_iter().flatten()
}

fn edit_list(
    patch: &Patch,
    list: Option<&mut Value>,
    budget: &mut Budget,
) -> Result<(), EditError> {
    let Some(list) = list.and_then(Value::as_array_mut) else { return Ok(()) };
    let matches = |item: &Value| patch.name.is_empty() || item["name"] == patch.name;
    let position = match patch.operation {
        Operation::Patch => {
            for item in list.iter_mut().filter(|item| matches(item)) {
                change(patch, item, budget)?;
            }
            None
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
        budget.charge(value, 0)?;
        list.insert(position, value.clone());
    }
    Ok(())
}

fn change(patch: &Patch, item: &mut Value, budget: &mut Budget) -> Result<(), EditError> {
    match &patch.change {
        PatchChange::Value(value) => {
            budget.charge(value, 0)?;
            envoy_json::merge(patch.target.message(), item, value);
            Ok(())
        }
        PatchChange::Json(operations) => {
            let is_filter =
                matches!(patch.target, PatchTarget::NetworkFilter | PatchTarget::HttpFilter);
            let target = if is_filter { &mut item["typedConfig"] } else { item };
            apply_operations(operations, target, budget)
        }
    }
}

/// Applies RFC 6902 operations one at a time. After an error, `target` must be discarded.
fn apply_operations(
    operations: &[PatchOperation],
    target: &mut Value,
    budget: &mut Budget,
) -> Result<(), EditError> {
    for (index, operation) in operations.iter().enumerate() {
        let placed = match operation {
            PatchOperation::Add(add) => Some(&add.value),
            PatchOperation::Replace(replace) => Some(&replace.value),
            PatchOperation::Copy(copy) => target.pointer(copy.from.as_str()),
            PatchOperation::Move(moved) => target.pointer(moved.from.as_str()),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => None,
        };
        let path = operation.path();
        budget.charge_bytes(path.as_str().len())?;
        budget.charge(placed.unwrap_or(&Value::Null), path.count())?;

        if let Err(mut error) = json_patch::patch_unsafe(target, std::slice::from_ref(operation)) {
            error.operation = index;
            return Err(error.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn exceeded_limit(operations: Vec<Value>) -> LimitExceeded {
        let operations: json_patch::Patch = serde_json::from_value(operations.into()).unwrap();
        let mut target = json!({"x": {}, "list": ["item"]});
        match apply_operations(&operations, &mut target, &mut Budget::new(usize::MAX)) {
            Err(EditError::Limit(limit)) => limit,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn copies_cannot_double_the_depth() {
        let copy =
            |step: u32| json!({"op": "copy", "from": "/x", "path": "/x".repeat((1 << step) + 1)});
        assert_eq!(exceeded_limit((0..14).map(copy).collect()), LimitExceeded::Depth);
    }

    #[test]
    fn copies_cannot_double_the_size() {
        let copy = json!({"op": "copy", "from": "/list", "path": "/list/-"});
        assert_eq!(exceeded_limit(vec![copy; 40]), LimitExceeded::Size(4 << 20));
    }

    #[test]
    fn moves_cannot_increase_the_depth_without_limit() {
        let wrap = [
            json!({"op": "add", "path": "/outer", "value": {}}),
            json!({"op": "move", "from": "/x", "path": "/outer/x"}),
            json!({"op": "move", "from": "/outer", "path": "/x"}),
        ];
        let operations = wrap.into_iter().cycle().take(15_000).collect();
        assert_eq!(exceeded_limit(operations), LimitExceeded::Depth);
    }
}
