//! `higuma install control-plane`: renders the Helm chart without Helm.

use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::print;

const MAX_VALUES_BYTES: u64 = 1 << 20;

#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  # A standalone zone
  higuma install control-plane | kubectl apply -f -

  # A global control plane of three nodes
  higuma install control-plane --set controlPlane.mode=global | kubectl apply -f -

  # A zone, with the values from `higuma generate zone-credentials`
  higuma install control-plane -f east.yaml | kubectl apply -f -

The values are those of the Helm chart; see deploy/chart/values.yaml.")]
pub(crate) struct ControlPlaneArgs {
    /// Namespace to create and install into
    #[arg(short, long, value_name = "NAME", default_value = "kuma-system")]
    namespace: higuma_model::ClusterName,
    /// YAML file of values; later files take precedence
    #[arg(short = 'f', long, value_name = "FILE")]
    values: Vec<PathBuf>,
    /// A value that overrides the files, with its value in YAML
    #[arg(long, value_name = "PATH=VALUE", value_parser = parse_value)]
    set: Vec<Value>,
}

fn parse_yaml(text: &str) -> Result<Value, String> {
    let options = serde_saphyr::options! { strict_booleans: true };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| error.to_string())
}

/// Turns `a.b=c` into `{a: {b: c}}`. As in Helm, `\.` is a dot within a key.
fn parse_value(text: &str) -> Result<Value, String> {
    let (path, value) = text.split_once('=').ok_or("expected PATH=VALUE")?;
    // As in Helm, a version such as 1.10 is a string.
    let parsed = parse_yaml(value).ok().filter(|parsed| !parsed.is_null() && !parsed.is_f64());
    let mut nested = parsed.unwrap_or_else(|| value.into());
    for key in split_path(path).into_iter().rev() {
        nested = json!({key: nested});
    }
    Ok(nested)
}

fn split_path(path: &str) -> Vec<String> {
    let mut keys = Vec::new();
    let mut key = String::new();
    let mut characters = path.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => key.extend(characters.next()),
            '.' => keys.push(std::mem::take(&mut key)),
            _ => key.push(character),
        }
    }
    keys.push(key);
    keys
}

pub(crate) fn control_plane(args: &ControlPlaneArgs) -> Result<(), Failure> {
    let files = args.values.iter().map(|path| {
        let text =
            higuma_files::read_text(path, MAX_VALUES_BYTES).map_err(|error| error.to_string());
        let values = text.and_then(|text| parse_yaml(&text));
        values.map_err(|reason| Failure::error(format!("{}: {reason}", path.display())))
    });
    let values: Vec<_> = files.chain(args.set.iter().cloned().map(Ok)).collect::<Result<_, _>>()?;
    let namespace = args.namespace.to_string();
    let objects = higuma_kubernetes::render(&namespace, &values);
    let objects = objects.map_err(|error| Failure::error(error.to_string()))?;
    let header = format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: {namespace:?}}}");
    print(format!("{header}\n{}{}", higuma_kubernetes::crds(), objects.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaped_dot_is_part_of_a_key() {
        let value = parse_value(r"commonLabels.example\.com/team=shop");
        assert_eq!(value, Ok(json!({"commonLabels": {"example.com/team": "shop"}})));
    }
}
