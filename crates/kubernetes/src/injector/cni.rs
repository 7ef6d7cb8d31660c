//! A pod's settings for the CNI plugin, which `crates/dp/src/redirect/pod.rs` reads.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::pod::{PROXY_UID, variable};
use crate::api::{items, text};

pub(super) const ANNOTATION: &str = "higuma.io/redirect";
/// The init container that waits for the plugin's rules.
pub(super) const VALIDATION: &str = "kuma-validation";

/// Derives the settings from the variables of the init container, so that a ContainerPatch has the
/// same effect as without the plugin. Adds them to that container and to the pod's annotations.
pub(super) fn add_settings(pod: &mut Value, init: &mut Value) -> Result<()> {
    let variables = init.get_mut("env").and_then(Value::as_array_mut);
    let variables = variables.context("a ContainerPatch removed the init container's variables")?;

    let mut settings = json!({"local-resolver": has_local_resolver(pod)});
    for entry in variables.iter() {
        let name = text(&entry["name"]);
        let Some(flag) = name.strip_prefix("HIGUMA_") else { continue };
        let flag = flag.to_lowercase().replace('_', "-");
        let value = || entry["value"].as_str().with_context(|| format!("{name} needs a value"));
        let invalid = || format!("invalid {name}");

        match flag.as_str() {
            "no-inbound" | "no-dns" => {
                settings[&flag] = value()?.parse::<bool>().with_context(invalid)?.into();
            }
            "dns-port" => settings[&flag] = value()?.parse::<u16>().with_context(invalid)?.into(),
            "proxy-user" => {
                ensure!(
                    value()?.parse() == Ok(PROXY_UID),
                    "the CNI plugin needs {name}={PROXY_UID}"
                );
            }
            _ if flag.starts_with("exclude-") => settings[&flag] = value()?.into(),
            _ => {}
        }
    }

    let settings = settings.to_string();
    variables.push(variable("HIGUMA_REDIRECT", &settings));
    pod["metadata"]["annotations"][ANNOTATION] = settings.into();
    Ok(())
}

fn has_local_resolver(pod: &Value) -> bool {
    let servers = items(&pod["spec"]["dnsConfig"]["nameservers"]);
    servers.iter().any(|server| text(server).parse().is_ok_and(|ip: IpAddr| ip.is_loopback()))
}
