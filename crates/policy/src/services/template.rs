//! The subset of Go's `text/template` that host names and SPIFFE IDs need: `{{ .Field }}` and `{{ label "key" }}`.

use crate::violation::excerpt;

/// How much text is parsed or copied in one [step](higuma_meter::charge).
const BYTES_PER_STEP: usize = 8;

/// A value that a template refers to.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Variable<'a> {
    Field(&'a str),
    Label(&'a str),
}

/// Replaces each action of `template` with its value.
///
/// # Errors
/// Fails if an action is malformed or has no value.
pub(crate) fn render<'a>(
    template: &str,
    value_of: impl Fn(Variable<'_>) -> Option<&'a str>,
) -> Result<String, String> {
    higuma_meter::charge(template.len() / BYTES_PER_STEP);
    let (mut text, mut rest) = (String::new(), template);
    while let Some((literal, after)) = rest.split_once("{{") {
        higuma_meter::checkpoint();
        let (action, after) = after.split_once("}}").ok_or("has {{ without a closing }}")?;
        let (trims_before, trims_after) = (action.strip_prefix("- "), action.ends_with(" -"));
        text.push_str(if trims_before.is_some() { literal.trim_end() } else { literal });
        rest = if trims_after { after.trim_start() } else { after };
        let action = trims_before.unwrap_or(action);
        let variable = parse(action.strip_suffix(" -").unwrap_or(action).trim())?;
        text.push_str(value_of(variable).ok_or_else(|| match variable {
            Variable::Field(name) => format!("refers to .{}, which is not defined", excerpt(name)),
            Variable::Label(key) => format!("refers to the missing label {}", excerpt(key)),
        })?);
    }
    higuma_meter::charge(text.len() / BYTES_PER_STEP);
    Ok(text + rest)
}

fn parse(action: &str) -> Result<Variable<'_>, String> {
    let field = action.strip_prefix('.').filter(|name| is_identifier(name));
    let label = || {
        let key = action.strip_prefix("label ")?.trim_start().strip_prefix('"')?;
        key.strip_suffix('"').filter(|key| !key.contains('"')).map(Variable::Label)
    };
    field.map(Variable::Field).or_else(label).ok_or_else(|| {
        let action = excerpt(action);
        format!("has the unsupported action {action:?}: use .Field or label \"key\"")
    })
}

pub(super) fn is_identifier(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_fields_and_labels() {
        let render = |template| {
            render(template, |variable| match variable {
                Variable::Field("Name") => Some("api"),
                Variable::Label("a/b") => Some("v1"),
                _ => None,
            })
        };
        assert_eq!(render(r#"{{.Name}}.{{ label "a/b" }}.lan"#).unwrap(), "api.v1.lan");
        assert_eq!(render("x {{- .Name -}} .lan").unwrap(), "xapi.lan");
        for (template, reason) in [
            ("{{ .Name", "closing"),
            ("{{ .Zone }}", "not defined"),
            (r#"{{ label "c" }}"#, "missing label c"),
            ("{{ .Name | upper }}", "unsupported action"),
        ] {
            assert!(render(template).unwrap_err().contains(reason), "{template}");
        }
    }
}
