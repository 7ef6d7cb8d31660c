//! Compares the policies and CAs of a Higuma zone with what an import would write.

use std::collections::{BTreeMap, BTreeSet};

use higuma_api::migration::KumaApi;
use higuma_migrate::KumaClient;
use higuma_model::{
    Document, Kind, Labels, Spec, ca_certificate_key, check, labels, unhashed_name,
};
use higuma_tokens::KUMA_KEY_PREFIX;
use reqwest::Method;

use super::check::{enabled_ca, side_by_side_blockers};
use crate::client::{CallError, Client, Request};
use crate::commands::get;
use crate::commands::import::{Entry, IMPORTED_ZONE, Outcome, Plan, ZonePolicies, is_imported};
use crate::failure::Failure;

#[derive(Debug, Default)]
pub(super) struct Drift {
    /// The reasons that the proxies of both sides cannot call each other safely.
    pub(super) blockers: Vec<String>,
    /// The resources that differ.
    pub(super) policies: Vec<String>,
}

/// The variants of each resource, by description. A zone and the global may use the same name.
type Resources = BTreeMap<String, Vec<Option<(Labels, Spec)>>>;

impl Drift {
    pub(super) async fn find(client: &Client, zone: &str, kuma: &KumaApi) -> Result<Self, Failure> {
        let documents = KumaClient::new(kuma)?.resources().await?;
        let mut stored = Vec::new();
        for kind in Kind::ALL.into_iter().filter(|kind| is_imported(*kind) && *kind != Kind::Zone) {
            stored.extend(get::list(client, &Request::list(kind, None)).await?);
        }
        let stored: Vec<_> = stored.into_iter().map(Entry::new).collect();
        let mut plans = vec![Plan::new(documents.clone(), ZonePolicies::Merge.into())];
        if !plans[0].is_standalone {
            let scopes = [ZonePolicies::Skip, ZonePolicies::Only(zone)];
            plans = scopes.map(|zones| Plan::new(documents.clone(), zones.into())).into();
        }
        let mut drift = Self { policies: differences(&plans, &stored, zone), ..Self::default() };
        for (mesh, entries) in plans[0].meshes.iter().filter(|(mesh, _)| !mesh.is_empty()) {
            let higuma: Vec<_> = stored.iter().filter(|entry| entry.mesh() == mesh).collect();
            for (side, entries) in [("Kuma", &Vec::from_iter(entries)), ("Higuma", &higuma)] {
                let blockers = side_by_side_blockers(entries.iter().copied());
                drift
                    .blockers
                    .extend(blockers.map(|(entry, reason)| format!("{entry} in {side}: {reason}")));
            }
            if higuma.iter().any(|entry| entry.is(Kind::Mesh)) {
                drift.policies.extend(token_drift(client, mesh, &plans[0]).await?);
            }
            if let Some(own) = higuma.iter().find(|entry| entry.is(Kind::Mesh))
                && !has_same_root(client, own, entries).await?
            {
                drift.blockers.push(format!(
                    "mesh {mesh} does not have the same root CA on both sides, so their proxies do \
                     not trust each other: import it from Kuma's URL"
                ));
            }
        }
        Ok(drift)
    }
}

/// Reports tokens that Higuma accepts although Kuma has revoked them, or deleted their key.
async fn token_drift(
    client: &Client,
    mesh: &str,
    kuma: &Plan<'_>,
) -> Result<Option<String>, Failure> {
    let list = async |what| {
        let body = client.send(&Request::get(&["tokens", "dataplane", mesh, what])).await?.body;
        Ok::<_, Failure>(body["items"].as_array().cloned().unwrap_or_default())
    };
    let (keys, revoked) = (list("signing-keys").await?, list("revocations").await?);
    let imported = keys
        .iter()
        .filter_map(|key| key["kid"].as_str()?.strip_prefix(KUMA_KEY_PREFIX)?.parse().ok());
    let (imported, kuma): (Vec<u32>, _) =
        (imported.collect(), kuma.kuma_keys(mesh).unwrap_or_default());
    let revoked: BTreeSet<_> = revoked.iter().filter_map(|id| id.as_str()).collect();
    let is_current = imported.iter().all(|kid| kuma.public_keys.contains_key(kid))
        && (imported.is_empty() || kuma.revoked.iter().all(|id| revoked.contains(&**id)));
    Ok((!is_current)
        .then(|| format!("mesh {mesh} accepts dataplane tokens that are revoked in Kuma")))
}

async fn has_same_root(client: &Client, mesh: &Entry, kuma: &[Entry]) -> Result<bool, Failure> {
    let backend = mesh.body["mtls"]["enabledBackend"].as_str().unwrap_or_default();
    let request = Request::resource(Method::GET, &ca_certificate_key(mesh.name(), backend));
    let own = match client.send(&request).await {
        Ok(response) => Entry::new(response.body).secret(),
        Err(CallError::Rejected(_)) => None,
        Err(error) => return Err(error.into()),
    };
    Ok(match enabled_ca(kuma) {
        None => backend.is_empty(),
        Some(ca) => ca.is_ok_and(|ca| own.is_some_and(|own| own == ca.authority.certificate_pem())),
    })
}

fn differences(plans: &[Plan<'_>], stored: &[Entry], zone: &str) -> Vec<String> {
    let (mut expected, mut actual, mut lines) = (Resources::new(), Resources::new(), Vec::new());
    for entry in stored {
        // Other zones compare their own policies.
        let is_foreign = [IMPORTED_ZONE, labels::ZONE]
            .iter()
            .any(|key| entry.label(key).is_some_and(|it| it != zone));
        let is_generated = entry.is(Kind::MeshService) && entry.label(labels::MANAGED_BY).is_some();
        let is_shared = entry.mesh().is_empty() || plans[0].meshes.contains_key(entry.mesh());
        if is_shared && !is_foreign && !is_generated {
            actual.entry(describe(entry)).or_default().push(content(entry));
        }
    }
    for entry in plans.iter().flat_map(Plan::entries).filter(|entry| !entry.is(Kind::Zone)) {
        match entry.outcome {
            Outcome::Skipped => {}
            Outcome::Rejected => {
                lines.push(format!(
                    "{} cannot be imported: {}",
                    describe(entry),
                    entry.reasons.join("; ")
                ));
                actual.remove(&describe(entry));
            }
            _ => expected.entry(describe(entry)).or_default().push(content(entry)),
        }
    }
    // A zone receives only the Secrets that it needs.
    let is_secret = |name: &str| name.starts_with("Secret ");
    for (name, variants) in &expected {
        match actual.remove(name) {
            None if is_secret(name) => {}
            None => lines.push(format!("{name} exists only in Kuma")),
            Some(own)
                if own.iter().all(|it| variants.contains(it))
                    && variants.iter().all(|it| own.contains(it)) => {}
            Some(_) => lines.push(format!("{name} differs")),
        }
    }
    lines.extend(
        actual
            .keys()
            .filter(|it| !is_secret(it))
            .map(|name| format!("{name} exists only in Higuma")),
    );
    lines
}

/// Describes a resource by the name that its author gave it.
fn describe(entry: &Entry) -> String {
    let mut name = entry.name();
    if unhashed_name(name).is_some() {
        name = entry.label(labels::DISPLAY_NAME).unwrap_or(name);
    }
    while let Some(base) = unhashed_name(name) {
        name = base;
    }
    match entry.text("mesh") {
        "" => format!("{} {name}", entry.kind()),
        mesh => format!("{} {name} in mesh {mesh}", entry.kind()),
    }
}

/// Returns the labels and the canonical spec, without what a control plane or kumactl adds.
fn content(entry: &Entry) -> Option<(Labels, Spec)> {
    let mut document = Document::parse(entry.body.clone()).ok()?;
    let computed = [
        labels::DISPLAY_NAME,
        labels::ENV,
        labels::MESH,
        labels::ORIGIN,
        labels::POLICY_ROLE,
        labels::ZONE,
    ];
    document.spec.retain(|field, _| {
        !matches!(&**field, "skipCreatingInitialPolicies" | "identities" | "state")
    });
    let spec = check(&document, false).ok()?.spec;
    document.labels.retain(|key, _| !key.starts_with("higuma.io/") && !computed.contains(&&**key));
    Some((document.labels, spec))
}

#[cfg(test)]
mod tests {
    use higuma_model::hashed_name;
    use serde_json::{Value, json};

    use super::*;

    fn permission(name: &str, action: &str, labels: &Value) -> Value {
        let from = json!([{"targetRef": {"kind": "Mesh"}, "default": {"action": action}}]);
        json!({"type": "MeshTrafficPermission", "mesh": "m", "name": name, "labels": labels, "spec": {"from": from}})
    }

    /// Only a MeshService is ever generated, so the label must not hide a policy.
    #[test]
    fn policy_with_the_managed_by_label_is_compared() {
        let mesh = json!({"type": "Mesh", "name": "m"});
        let extra = permission("extra", "Allow", &json!({labels::MANAGED_BY: "anyone"}));
        let plans = [Plan::new(vec![mesh.clone()], ZonePolicies::Merge.into())];
        assert_eq!(
            differences(&plans, &[mesh, extra].map(Entry::new), "east"),
            ["MeshTrafficPermission extra in mesh m exists only in Higuma"]
        );
    }

    #[test]
    fn compares_synced_copies_by_their_original_names() {
        let copy = |name, action| {
            let labels = json!({"kuma.io/display-name": name, "kuma.io/origin": "global"});
            permission(&hashed_name("m", name, &Labels::new()), action, &labels)
        };
        let (mesh, east) = (json!({"type": "Mesh", "name": "m"}), json!({"kuma.io/zone": "east"}));
        let own = permission("own", "Deny", &east);
        let kuma = vec![
            mesh.clone(),
            copy("same", "Allow"),
            copy("edited", "Deny"),
            copy("new", "Deny"),
            own.clone(),
        ];
        let west = permission("other", "Deny", &json!({IMPORTED_ZONE: "west"}));
        let higuma =
            [mesh, copy("same", "Allow"), copy("edited", "Allow"), copy("old", "Allow"), own, west];
        let plans = [ZonePolicies::Skip, ZonePolicies::Only("east")]
            .map(|it| Plan::new(kuma.clone(), it.into()));
        let expected = [
            "edited in mesh m differs",
            "new in mesh m exists only in Kuma",
            "old in mesh m exists only in Higuma",
        ];
        let expected = expected.map(|line| format!("MeshTrafficPermission {line}"));
        assert_eq!(differences(&plans, &higuma.map(Entry::new), "east"), expected);
    }
}
