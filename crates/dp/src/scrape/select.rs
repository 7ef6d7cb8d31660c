//! Selection and labeling of Envoy's metrics.

use std::borrow::Cow;
use std::collections::BTreeMap;

use regex::RegexSet;
use serde::Deserialize;

use super::text::escape_label;

/// Patterns for any part of a Prometheus name.
#[derive(Clone, Debug, Deserialize)]
pub(super) struct Names {
    profile: String,
    exclude: Vec<String>,
    /// Takes precedence over the other two.
    include: Vec<String>,
}

pub(super) struct Selection {
    /// The profile, the exclusions and the inclusions.
    names: Option<[RegexSet; 3]>,
    /// Formatted as `a="1",b="2"`.
    labels: String,
}

impl Selection {
    pub(super) fn new(
        names: Option<&Names>,
        labels: &BTreeMap<String, String>,
    ) -> Result<Self, regex::Error> {
        let compile = |Names { profile, exclude, include }: &Names| {
            Ok([RegexSet::new([profile])?, RegexSet::new(exclude)?, RegexSet::new(include)?])
        };
        let labels: Vec<_> = labels
            .iter()
            .map(|(name, value)| format!("{name}=\"{}\"", escape_label(value)))
            .collect();
        Ok(Self { names: names.map(compile).transpose()?, labels: labels.join(",") })
    }

    /// Filters and labels complete lines of Envoy's output, in which every sample has braces.
    pub(super) fn apply<'a>(&self, lines: &'a str) -> Cow<'a, str> {
        let Some([profile, exclude, include]) = &self.names else { return lines.into() };
        let mut text = String::with_capacity(lines.len());
        for line in lines.lines() {
            let name = line
                .strip_prefix("# TYPE ")
                .unwrap_or(line)
                .split([' ', '{'])
                .next()
                .unwrap_or_default();
            // The series of a histogram stay together.
            let family = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|it| name.strip_suffix(it))
                .unwrap_or(name);
            let has = |set: &RegexSet| set.is_match(name) || set.is_match(family);
            if !has(include) && (!has(profile) || has(exclude)) {
                continue;
            }
            match line.split_once('{').filter(|_| !self.labels.is_empty()) {
                Some((name, rest)) => text.extend([
                    name,
                    "{",
                    &self.labels,
                    if rest.starts_with('}') { "" } else { "," },
                    rest,
                ]),
                None => text.push_str(line),
            }
            text.push('\n');
        }
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inclusion_wins_over_profile_and_exclusion() {
        let names = Names {
            profile: "^a".into(),
            exclude: vec!["x".into()],
            include: vec!["^ax_time$".into(), "^b1".into()],
        };
        let selection =
            Selection::new(Some(&names), &[("mesh".into(), "m".into())].into()).unwrap();
        let lines = "# TYPE a counter\na{} 1\n# TYPE ax gauge\nax{} 2\nax_time_sum{c=\"d\"} 3\nb1{} 4\nb2{} 5\n";
        let expected = "# TYPE a counter\na{mesh=\"m\"} 1\nax_time_sum{mesh=\"m\",c=\"d\"} 3\nb1{mesh=\"m\"} 4\n";
        assert_eq!(selection.apply(lines), expected);
    }
}
