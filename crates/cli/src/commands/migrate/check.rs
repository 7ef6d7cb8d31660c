//! `higuma migrate check`: what an import would reject, and what would behave differently.

use std::collections::{BTreeMap, BTreeSet};

use higuma_migrate::is_mirror_in_kuma;
use higuma_model::{
    Document, Kind, Loopback, MAX_BULK_OPERATIONS, MAX_TRANSACTION_BYTES, MIRROR_PREFIX,
    advertise_error, advertised_addresses, labels,
};
use higuma_serve::pki::{InvalidCa, ProvidedCa};
use serde::Serialize;
use serde_json::Value;
use time::OffsetDateTime;

use super::differences;
use crate::args::KumaFlags;
use crate::commands::import::{Entry, Options, Outcome, Plan, Source, ZonePolicies};
use crate::failure::Failure;
use crate::output::{Format, count, indent, note, report};

/// The number of resources that the text of a finding names.
const MAX_NAMED: usize = 5;
/// The limit for the name of a resource, on both sides.
const MAX_NAME_BYTES: usize = 253;

const KUBERNETES: &str = "runs on Kubernetes, where mirroring is not supported. Import Kuma's resources, \
    and move all services that call each other together: see \"Kuma on Kubernetes\" in \
    docs/guides/migrate-from-kuma.md";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// It must be changed in Kuma before the migration.
    Error,
    /// It works, but not as in Kuma.
    Warning,
}

#[derive(Serialize)]
struct Finding {
    level: Level,
    message: String,
    resources: BTreeSet<String>,
}

#[derive(Serialize)]
struct Report {
    findings: Vec<Finding>,
}

/// The resources that each message is about.
#[derive(Default)]
struct Findings(BTreeMap<(Level, String), BTreeSet<String>>);

pub(super) async fn check(from: &str, kuma: &KumaFlags, output: Format) -> Result<(), Failure> {
    let findings = Findings::new(Source::read(from, kuma).await?).0.into_iter();
    let findings =
        findings.map(|((level, message), resources)| Finding { level, message, resources });
    let result = Report { findings: findings.collect() };
    report(&result, output, render)?;
    let errors = result.findings.iter().filter(|finding| finding.level == Level::Error).count();
    let summary = format!(
        "{}, {}",
        count(errors, "error", "errors"),
        count(result.findings.len() - errors, "warning", "warnings")
    );
    if errors > 0 {
        return Err(Failure::error(format!("Kuma is not ready to migrate: {summary}")));
    }
    note(format!("\n{summary}\nnext: import Kuma's resources with `higuma import`"));
    Ok(())
}

fn render(report: &Report) -> String {
    let paragraphs = report.findings.iter().map(|Finding { level, message, resources }| {
        let mut names: Vec<_> = resources.iter().take(MAX_NAMED).cloned().collect();
        names.extend(
            (resources.len() > MAX_NAMED)
                .then(|| format!("and {} more", resources.len() - MAX_NAMED)),
        );
        let level = if *level == Level::Error { "error" } else { "warning" };
        format!("{level}: {message}\n{}", indent(&names.join("\n"))).trim_end().to_owned()
    });
    paragraphs.collect::<Vec<_>>().join("\n")
}

impl Findings {
    fn new(Source { documents, is_export }: Source) -> Self {
        let mut findings = Self::default();
        let plan = |zones| {
            Plan::new(documents.clone(), Options { zones, check_export: is_export, new_ca: false })
        };
        let merged = plan(ZonePolicies::Merge);
        let level = if merged.truncated { Level::Error } else { Level::Warning };
        merged.warnings.iter().for_each(|warning| findings.note(level, warning));
        if !merged.entries().any(|entry| entry.is(Kind::Mesh)) {
            findings.note(Level::Error, "found no meshes: check the file or URL");
        }
        if !merged.entries().any(|entry| entry.is(Kind::Dataplane)) {
            findings.note(Level::Warning, "the source has no Dataplanes, so no proxy was checked");
        }
        let zones = documents.iter().filter_map(|it| it["labels"][labels::ZONE].as_str());
        let plans = match merged.is_standalone {
            true => vec![merged],
            false => {
                let own = zones.collect::<BTreeSet<_>>().into_iter().map(ZonePolicies::Only);
                [ZonePolicies::Skip].into_iter().chain(own).map(plan).collect()
            }
        };
        for entries in plans[0].meshes.values() {
            findings.check_mesh(entries);
            entries.iter().for_each(|entry| findings.check_proxy(entry));
        }
        for (index, plan) in plans.iter().enumerate() {
            for entry in plan.entries().filter(|entry| entry.outcome != Outcome::Skipped) {
                findings.check_resource(entry, &plans[0].meshes[entry.mesh()]);
                if index > 0 {
                    let message = "was created in a zone: import with --skip-zone-policies, and then into \
                        that zone with --zone";
                    findings.add(Level::Warning, entry, message);
                }
            }
        }
        findings
    }

    fn note(&mut self, level: Level, message: &str) {
        self.0.entry((level, message.to_owned())).or_default();
    }

    fn add(&mut self, level: Level, entry: &Entry, message: &str) {
        let name = match entry.text("mesh") {
            "" => entry.to_string(),
            mesh => format!("{entry} in mesh {mesh}"),
        };
        self.0.entry((level, message.to_owned())).or_default().insert(name);
    }

    fn check_resource(&mut self, entry: &Entry, mesh: &[Entry]) {
        let level = match entry.outcome {
            Outcome::Rejected => Some(Level::Error),
            // The only change to a Secret is the name of a CA's.
            Outcome::Changed if !entry.is(Kind::Secret) => Some(Level::Warning),
            _ => None,
        };
        level
            .iter()
            .for_each(|level| entry.reasons.iter().for_each(|it| self.add(*level, entry, it)));
        differences::find(entry, mesh).for_each(|message| self.add(Level::Warning, entry, message));
    }

    fn check_mesh(&mut self, entries: &[Entry]) {
        let Some(mesh) = entries.first().filter(|entry| entry.is(Kind::Mesh)) else { return };
        side_by_side_blockers(entries)
            .for_each(|(entry, reason)| self.add(Level::Error, entry, reason));
        match enabled_ca(entries).filter(|_| mesh.outcome != Outcome::Rejected) {
            Some(Err(error)) => self.add(Level::Error, mesh, &error.to_string()),
            Some(Ok(ca)) if !ca.allows_zone_cas => {
                let message = "its CA has a path length of 0. Under a global control plane, each Higuma \
                    zone signs with an intermediate CA, which Envoy accepts but other verifiers may not";
                self.add(Level::Warning, mesh, message);
            }
            _ => {}
        }
        let written = || entries.iter().filter(|entry| entry.outcome <= Outcome::Withheld);
        let bytes: usize = written().map(|entry| entry.operation().to_string().len()).sum();
        if written().count() > MAX_BULK_OPERATIONS || bytes > MAX_TRANSACTION_BYTES {
            self.add(
                Level::Warning,
                mesh,
                "exceeds one transaction, and must be imported in parts",
            );
        }
    }

    /// Checks that a proxy could start with the same file.
    fn check_proxy(&mut self, entry: &Entry) {
        if entry.label(labels::ENV) == Some("kubernetes") && entry.is_proxy() {
            return self.add(Level::Error, entry, KUBERNETES);
        }
        let mirror_of = entry.label(labels::MIRROR_OF);
        let name = entry.label(labels::DISPLAY_NAME).unwrap_or_else(|| entry.name());
        if !entry.is(Kind::Dataplane) || mirror_of.is_some_and(|it| is_mirror_in_kuma(name, it)) {
            return;
        }
        if mirror_of.is_some() {
            return self.add(
                Level::Error,
                entry,
                "has the label higuma.io/mirror-of, which is reserved",
            );
        }
        if MIRROR_PREFIX.len() + name.len() > MAX_NAME_BYTES {
            self.add(Level::Error, entry, "its name is too long for the prefix of a mirror");
        }
        let checked =
            Document::parse(entry.body.clone()).and_then(|it| higuma_model::check(&it, true));
        match checked {
            Ok(checked) => {
                checked.warnings.iter().for_each(|it| self.add(Level::Warning, entry, it));
                for (field, ip) in advertised_addresses(Kind::Dataplane, &checked.spec) {
                    if let Some(reason) = advertise_error(ip, Loopback::Denied) {
                        self.add(Level::Warning, entry, &format!("{field} {reason}"));
                    }
                }
            }
            Err(violations) => {
                violations.iter().for_each(|it| self.add(Level::Error, entry, &it.to_string()))
            }
        }
        differences::find(entry, &[]).for_each(|message| self.add(Level::Warning, entry, message));
    }
}

fn enabled_backend(mesh: &Entry) -> Option<&Value> {
    let mtls = &mesh.body["mtls"];
    mtls["backends"].as_array()?.iter().find(|backend| backend["name"] == mtls["enabledBackend"])
}

/// Returns the CA that signs for a planned mesh, or `None` if it has no mTLS.
pub(super) fn enabled_ca(entries: &[Entry]) -> Option<Result<ProvidedCa, InvalidCa>> {
    let conf = &enabled_backend(entries.first()?)?["conf"];
    let [certificate, key] = ["cert", "key"].map(|part| {
        let secret =
            entries.iter().find(|it| it.is(Kind::Secret) && conf[part]["secret"] == it.name());
        secret.and_then(Entry::secret).unwrap_or_default()
    });
    let now = OffsetDateTime::now_utc().unix_timestamp();
    Some(ProvidedCa::new(certificate.as_bytes(), key.as_bytes(), now))
}

/// Returns the resources with which the proxies of both sides cannot call each other safely.
pub(super) fn side_by_side_blockers<'a>(
    entries: impl IntoIterator<Item = &'a Entry>,
) -> impl Iterator<Item = (&'a Entry, &'static str)> {
    entries.into_iter().filter_map(|entry| {
        let is_permissive = enabled_backend(entry).is_some_and(|it| it["mode"] == "PERMISSIVE");
        let reason = match entry.kind() {
            "Mesh" if is_permissive => {
                "mTLS is PERMISSIVE, so proxies would call mirrored services in plaintext: set the \
                 mode to STRICT"
            }
            "MeshIdentity" if !entry.body["spec"]["selector"].is_null() => {
                "its certificates are not trusted by the other side's proxies: use the Mesh's mtls \
                 during the migration"
            }
            _ => return None,
        };
        Some((entry, reason))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn reports_rejections_blockers_and_differences() {
        let backend = json!({"name": "ca", "type": "builtin", "mode": "PERMISSIVE"});
        let long = "a".repeat(245);
        let proxy = |name: &str, env, gateway| {
            json!({"type": "Dataplane", "mesh": "m", "name": name,
            "labels": {"kuma.io/env": env},
            "networking": {"address": "10.0.0.1", "gateway": {"type": gateway, "tags": {"kuma.io/service": "g"}}}})
        };
        let documents = vec![
            json!({"type": "Mesh", "name": "m", "mtls": {"enabledBackend": "ca", "backends": [backend]}}),
            json!({"type": "MeshGateway", "mesh": "m", "name": "edge"}),
            proxy("pod", "kubernetes", "DELEGATED"),
            proxy("builtin", "universal", "BUILTIN"),
            proxy("fine", "universal", "DELEGATED"),
            proxy(&long, "universal", "DELEGATED"),
            json!({"type": "Dataplane", "mesh": "m", "name": "a", "labels": {labels::MIRROR_OF: "higuma"}}),
        ];
        let findings = Findings::new(Source { documents, is_export: false }).0;
        for (level, text, resource) in [
            (Level::Error, "PERMISSIVE", "Mesh m"),
            (Level::Error, "lacks the Secrets", "Mesh m"),
            (Level::Error, "MeshGateway", "MeshGateway edge in mesh m"),
            (Level::Error, "Kubernetes", "Dataplane pod in mesh m"),
            (Level::Error, "BUILTIN", "Dataplane builtin in mesh m"),
            (Level::Error, "too long", &format!("Dataplane {long} in mesh m")),
            (Level::Error, "reserved", "Dataplane a in mesh m"),
            (Level::Warning, "no default timeout", "Mesh m"),
        ] {
            let matches = |((found, message), names): (&(Level, String), &BTreeSet<String>)| {
                *found == level && message.contains(text) && names.contains(resource)
            };
            assert!(findings.iter().any(matches), "{text}: {findings:#?}");
        }
        assert!(!findings.values().flatten().any(|name| name.contains("fine")), "{findings:#?}");
    }
}
