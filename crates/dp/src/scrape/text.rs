//! Validation and merging of the Prometheus text format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::LazyLock;

use regex::Regex;

use super::APPLICATION_LABEL;

const NAME: &str = "[a-zA-Z_:][a-zA-Z0-9_:]*";
const LABEL: &str = r#"[ \t]*([a-zA-Z_][a-zA-Z0-9_]*)[ \t]*=[ \t]*"(?:[^"\\]|\\.)*"[ \t]*"#;

/// A sample line, one of its labels, and a line of metadata.
static SYNTAX: LazyLock<[Regex; 3]> = LazyLock::new(|| {
    let labels = format!(r"[ \t]*\{{(?P<labels>{LABEL}(,{LABEL})*,?)?[ \t]*\}}");
    let sample =
        format!(r"^{NAME}({labels}|[ \t])[ \t]*(?P<value>[^ \t]+)([ \t]+(?P<time>[0-9]+))?$");
    let types = "counter|gauge|histogram|summary|untyped";
    let metadata =
        format!(r"^#[ \t]*((HELP|UNIT)[ \t]+{NAME}([ \t].*)?|TYPE[ \t]+{NAME}[ \t]+({types}))$");
    [&*sample, LABEL, &metadata].map(|it| Regex::new(it).expect("invariant: the regex is valid"))
});

/// Invalid metrics text, which would make Prometheus reject the proxy's entire scrape.
#[derive(Debug, thiserror::Error)]
#[error("invalid metric on line {0}")]
pub(super) struct InvalidMetrics(usize);

/// Checks that every line is a sample, a comment or blank.
pub(super) fn validate(text: &str) -> Result<(), InvalidMetrics> {
    let is_valid = |line: &str| match line.trim_end() {
        "" => true,
        line if line.contains('\0') => false,
        line => match line.strip_prefix('#').map(|comment| comment.split_whitespace().next()) {
            Some(Some("HELP" | "TYPE" | "UNIT")) => SYNTAX[2].is_match(line),
            Some(_) => true,
            None => is_sample(line),
        },
    };
    match text.lines().position(|line| !is_valid(line)) {
        Some(index) => Err(InvalidMetrics(index + 1)),
        None => Ok(()),
    }
}

fn is_sample(line: &str) -> bool {
    let [sample, label, _] = &*SYNTAX;
    let Some(parts) = sample.captures(line) else { return false };
    let (value, labels) = (&parts["value"], parts.name("labels").map_or("", |it| it.as_str()));
    let is_special = ["nan", "inf", "+inf", "-inf"].iter().any(|it| value.eq_ignore_ascii_case(it));
    let mut names = BTreeSet::from(["__name__", APPLICATION_LABEL]);
    (is_special || value.parse().is_ok_and(f64::is_finite))
        && parts.name("time").is_none_or(|time| time.as_str().parse::<i64>().is_ok())
        && label.captures_iter(labels).all(|it| names.insert(it.extract::<1>().1[0]))
}

/// Escapes a label value.
pub(super) fn escape_label(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// Metrics grouped by family. Prometheus requires contiguous samples and no repeated metadata.
#[derive(Default)]
pub(super) struct Families {
    /// Family names in insertion order.
    order: Vec<String>,
    by_name: BTreeMap<String, Family>,
}

#[derive(Default)]
struct Family {
    metadata: Vec<String>,
    samples: String,
}

impl Families {
    /// Returns Envoy's `lines`, moving in the samples of any family that Envoy also declares.
    pub(super) fn interleave(&mut self, lines: &str) -> String {
        let mut text = String::with_capacity(lines.len());
        for line in lines.lines().filter(|line| !line.is_empty()) {
            text.extend([line, "\n"]);
            let name = line.strip_prefix("# TYPE ").and_then(|rest| rest.split(' ').next());
            if let Some(family) = name.and_then(|name| self.by_name.get_mut(name)) {
                text.push_str(&std::mem::take(family).samples);
            }
        }
        text
    }

    /// Adds metrics text, labeling each series with `application` if given.
    pub(super) fn add(&mut self, text: &str, application: Option<&str>) {
        let mut current = String::new();
        for line in text.lines().map(str::trim_end).filter(|line| !line.is_empty()) {
            if let Some(metadata) = line.strip_prefix('#') {
                let mut tokens = metadata.split_whitespace();
                if let (Some("HELP" | "TYPE" | "UNIT"), Some(name)) = (tokens.next(), tokens.next())
                {
                    name.clone_into(&mut current);
                    let metadata = &mut self.family(name).metadata;
                    let kind = &line[..line.find(name).unwrap_or(0)];
                    if !metadata.iter().any(|known| known.starts_with(kind)) {
                        metadata.push(line.to_owned());
                    }
                }
                continue;
            }
            let name = line.split(['{', ' ', '\t']).next().unwrap_or_default();
            if current.is_empty() || !name.starts_with(&current) {
                name.clone_into(&mut current);
            }
            let rest = &line[name.len()..];
            let samples = &mut self.family(&current).samples;
            let written = match (application, rest.trim_start().strip_prefix('{')) {
                (None, _) => writeln!(samples, "{line}"),
                (Some(application), Some(labels)) => {
                    let comma = if labels.trim_start().starts_with('}') { "" } else { "," };
                    writeln!(
                        samples,
                        "{name}{{{APPLICATION_LABEL}=\"{application}\"{comma}{labels}"
                    )
                }
                (Some(application), None) => {
                    writeln!(samples, "{name}{{{APPLICATION_LABEL}=\"{application}\"}}{rest}")
                }
            };
            written.expect("invariant: writing to a String cannot fail");
        }
    }

    fn family(&mut self, name: &str) -> &mut Family {
        if !self.by_name.contains_key(name) {
            self.order.push(name.to_owned());
        }
        self.by_name.entry(name.to_owned()).or_default()
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for family in self.order.iter().filter_map(|name| self.by_name.get(name)) {
            family.metadata.iter().for_each(|line| text.extend([line, "\n"]));
            text.push_str(&family.samples);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declares_family_shared_with_envoy_once() {
        let mut families = Families::default();
        families.add("# TYPE shared counter\nshared{a=\"1\"} 1\nown 2\n", None);
        let merged = families.interleave("# TYPE shared counter\nshared{} 3\n") + &families.text();
        assert_eq!(merged, "# TYPE shared counter\nshared{a=\"1\"} 1\nshared{} 3\nown 2\n");
    }

    #[test]
    fn validates_text_format() {
        let valid = "# HELP a A\n# TYPE a counter\n\na 1\na{} 1\na{x=\"1\",y=\"}\\\"\"} 2.5e3 1700000000000\n\
                    a_sum{le=\"+Inf\",} NaN\nb:c {x=\"\"} +Inf\n";
        assert!(validate(valid).is_ok(), "{:?}", validate(valid));
        for text in [
            "{\"version\": 1}",
            "<html>",
            "a",
            "a b",
            "a1",
            "a{,} 1",
            "a 1e999",
            "a 1 99999999999999999999999",
            "a{x=\"1\",x=\"2\"} 1",
            "a{higuma_application=\"b\"} 1",
            "# TYPE a bogus",
            "# TYPE a",
            "# HELP 1-a b",
            "1a 2",
            "a{x=1} 2",
            "a{x=\"1\" 2",
            "a 1 2 3",
            "a 1\nno metric at all",
            "authorization: Bearer x",
        ] {
            assert!(validate(text).is_err(), "{text}");
        }
    }

    #[test]
    fn merges_multiple_sources() {
        let mut families = Families::default();
        families.add("# TYPE envoy_a counter\nenvoy_a{x=\"1\"} 1\n", None);
        let go = "# HELP go_threads Threads\n# TYPE go_threads gauge\ngo_threads 7\n\
                  # TYPE took histogram\ntook_bucket{le=\"1\"} 1\ntook_sum 2\n# EOF\n";
        families.add(go, Some("a"));
        families.add(go, Some("b"));
        families.add("bare{} 1\n", Some("a"));
        let a = "{higuma_application=\"a\"";
        let b = "{higuma_application=\"b\"";
        assert_eq!(
            families.text(),
            format!(
                "# TYPE envoy_a counter\nenvoy_a{{x=\"1\"}} 1\n# HELP go_threads Threads\n\
                 # TYPE go_threads gauge\ngo_threads{a}}} 7\ngo_threads{b}}} 7\n\
                 # TYPE took histogram\ntook_bucket{a},le=\"1\"}} 1\ntook_sum{a}}} 2\n\
                 took_bucket{b},le=\"1\"}} 1\ntook_sum{b}}} 2\nbare{a}}} 1\n"
            )
        );
    }
}
