//! The update of an injection after other mutating webhooks have changed the pod. Performs no I/O.
//!
//! They may have added containers, probes or annotations, which the injection must cover. They may also have changed the
//! injected containers, for example to use a registry mirror, and those changes must stay.

use serde_json::Value;

use super::cni::VALIDATION;
use super::pod::{INIT, SIDECAR, is_set_by_annotation};
use super::revert::{IDENTITY_VOLUME, STATE_VOLUME};
use crate::api::{items, text};

/// Gives `injected`, a new injection of `earlier`, the containers and volumes that were added the first time. Only
/// their settings for the agent are new.
pub(super) fn keep_other_changes(earlier: &Value, injected: &mut Value) {
    for name in [SIDECAR, INIT, VALIDATION] {
        let Some(previous) = find(earlier, "initContainers", name) else { continue };
        let Some(container) = find_mut(injected, "initContainers", name) else { continue };
        *container = with_settings(previous, container);
    }

    for name in [IDENTITY_VOLUME, STATE_VOLUME] {
        let Some(previous) = find(earlier, "volumes", name) else { continue };
        let Some(volume) = find_mut(injected, "volumes", name) else { continue };
        volume.clone_from(previous);
    }
}

/// Returns the container `previous` with the variables and the probe port of `current`. It keeps its other variables,
/// except those of annotations that have been removed.
fn with_settings(previous: &Value, current: &Value) -> Value {
    const PROBE_PORT: &str = "/readinessProbe/httpGet/port";

    let mut variables = items(&current["env"]).to_vec();
    for variable in items(&previous["env"]) {
        let name = text(&variable["name"]);
        let is_replaced = items(&current["env"]).iter().any(|other| other["name"] == name);
        if !is_replaced && !is_set_by_annotation(name) {
            variables.push(variable.clone());
        }
    }

    let mut container = previous.clone();
    container["env"] = variables.into();
    if let Some(port) = current.pointer(PROBE_PORT)
        && let Some(previous_port) = container.pointer_mut(PROBE_PORT)
    {
        previous_port.clone_from(port);
    }
    container
}

fn find<'a>(pod: &'a Value, list: &str, name: &str) -> Option<&'a Value> {
    items(&pod["spec"][list]).iter().find(|item| item["name"] == name)
}

fn find_mut<'a>(pod: &'a mut Value, list: &str, name: &str) -> Option<&'a mut Value> {
    let items = pod.get_mut("spec")?.get_mut(list)?.as_array_mut()?;
    items.iter_mut().find(|item| item["name"] == name)
}
