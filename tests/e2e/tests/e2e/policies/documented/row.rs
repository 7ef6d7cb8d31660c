//! A documented manifest, and the calls that it changes.

use std::collections::BTreeMap;

use higuma_e2e::*;
use serde::Deserialize;

use super::deployment::{Deployment, contains};
use crate::policies::probe::Probe;

/// Most rows need only `manifest` and `changes`. Probes run in order.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Row {
    /// The [ID](super::manifest::Manifests) of the manifest under test.
    pub(super) manifest: Option<String>,
    /// The behavior that the row checks, if the manifest's ID does not say.
    name: Option<String>,
    /// Whether `make test` runs the row.
    pub(super) sample: bool,
    /// The source file, relative to `tests/e2e/`, whose test reads the manifest instead, because it needs Kubernetes.
    pub(super) tested_in: Option<String>,

    /// Replacements for placeholders and host paths in the manifest, by JSON pointer.
    set: BTreeMap<String, Value>,
    /// The rest of the resource, if the manifest is a fragment.
    within: Option<Surroundings>,
    /// The zone to apply the manifest to, instead of the global control plane.
    zone: Option<String>,
    /// The spare node to start with the manifest, instead of applying it. With `within`, the node first runs without
    /// the fragment.
    proxy: Option<String>,
    /// Whether the manifest is a shell script that applies itself.
    script: bool,
    /// Resources that are applied together with the manifest.
    policies: Vec<Value>,

    /// Resources, or IDs of manifests, that are in effect throughout the row.
    given: Vec<Value>,
    /// [Commands](crate::policies::mesh::Mesh::shell) that run after `given` is applied.
    setup: Vec<String>,
    /// Commands that run at the end, even after a failure.
    cleanup: Vec<String>,

    /// Probes that are repeated until they pass, before the manifest is applied.
    before: Vec<Probe>,
    /// Probes that must each fail without the manifest, and pass as soon as `apply --wait` returns.
    pub(super) changes: Vec<Probe>,
    /// Repeats each of `changes` until it passes, for effects that need new connections or an export.
    repeat: bool,
    /// Probes that must pass afterwards.
    keeps: Vec<Probe>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Surroundings {
    resource: Value,
    /// The JSON pointer of the object that the fragment is merged into.
    #[serde(default)]
    at: String,
}

impl Row {
    pub(super) fn name(&self) -> String {
        Vec::from_iter(self.manifest.iter().chain(&self.name).cloned()).join(": ")
    }

    pub(super) async fn run(&self, deployment: &Deployment) -> Result<()> {
        let text = self.text(deployment)?;
        let mut given = Vec::new();
        for item in &self.given {
            match item.as_str() {
                Some(id) => given.extend(parse(deployment.manifest(id)?)?),
                None => given.push(item.clone()),
            }
        }

        let result = self.check(deployment, &given, &text).await;
        let restored = self.restore(deployment, given, &text).await;
        result.and(restored)
    }

    /// Returns what the row applies. Without `set` and `within`, the manifest is unchanged.
    fn text(&self, deployment: &Deployment) -> Result<String> {
        let Some(id) = &self.manifest else { return deployment.render(&self.policies) };
        let mut text = deployment.manifest(id)?.to_owned();

        if let Some(Surroundings { resource, at }) = &self.within {
            let mut resource = resource.clone();
            merge(field(&mut resource, at)?, serde_saphyr::from_str(&text)?);
            text = deployment.render(&[resource])?;
        }
        for (pointer, value) in &self.set {
            let mut resource = serde_saphyr::from_str(&text)?;
            field(&mut resource, pointer)?.clone_from(value);
            text = deployment.render(&[resource])?;
        }
        if !self.policies.is_empty() {
            text = format!("{text}---\n{}", deployment.render(&self.policies)?);
        }
        Ok(text)
    }

    async fn check(&self, deployment: &Deployment, given: &[Value], text: &str) -> Result<()> {
        let mesh = &deployment.mesh;
        if !given.is_empty() {
            mesh.lab.apply(&deployment.render(given)?).await?;
        }
        for command in &self.setup {
            mesh.shell(command)?.ok().await?;
        }
        if let (Some(node), Some(within)) = (&self.proxy, &self.within) {
            restart_with(&mesh.lab, node, &within.resource.to_string()).await?;
        }
        deployment.wait_for(&self.before).await?;

        for probe in &self.changes {
            let calls = probe.send(mesh).await?;
            ensure!(
                probe.check(mesh, &calls).is_err(),
                "{} passes without the manifest",
                probe.name()
            );
        }

        self.apply(deployment, text).await?;

        if self.repeat {
            deployment.wait_for(&self.changes).await?;
        } else {
            for probe in &self.changes {
                probe.verify(mesh).await?;
            }
        }
        for probe in &self.keeps {
            probe.verify(mesh).await?;
        }
        Ok(())
    }

    async fn apply(&self, deployment: &Deployment, text: &str) -> Result<()> {
        let lab = &deployment.mesh.lab;
        if let Some(node) = &self.proxy {
            return restart_with(lab, node, text).await;
        }

        let command = if self.script {
            deployment.mesh.shell(&format!("global-1 {text}"))?
        } else {
            lab.cli_at(self.cluster(), "apply --yes -f - --wait --timeout 100s").stdin(text)
        };
        command.ok().await?;
        Ok(())
    }

    async fn restore(
        &self,
        deployment: &Deployment,
        mut given: Vec<Value>,
        text: &str,
    ) -> Result<()> {
        // After a failure, some resources may not exist. The other steps must run anyway.
        let mut results = vec![deployment.apply_baseline().await];
        if let Some(node) = &self.proxy {
            results.push(deployment.mesh.lab.stop(node).await);
        } else if !self.script {
            let applied = parse(text)?;
            results.push(deployment.delete(self.cluster(), &applied).await);
            given.retain(|resource| !contains(&applied, resource));
        }
        results.push(deployment.delete("global", &given).await);
        for command in &self.cleanup {
            results.push(deployment.mesh.shell(command)?.ok().await.map(drop));
        }

        results.push(deployment.mesh.lab.cli("wait --timeout 100s").ok().await.map(drop));
        results.push(deployment.wait_until_ready().await);
        results.into_iter().collect()
    }

    fn cluster(&self) -> &str {
        self.zone.as_deref().unwrap_or("global")
    }
}

async fn restart_with(lab: &Lab, node: &str, document: &str) -> Result<()> {
    lab.stop(node).await?;
    lab.write(&format!("proxies/{node}.yaml"), document)?;
    lab.start(node).await
}

fn parse(manifest: &str) -> Result<Vec<Value>> {
    manifest.split("\n---\n").map(|document| Ok(serde_saphyr::from_str(document)?)).collect()
}

fn field<'a>(resource: &'a mut Value, pointer: &str) -> Result<&'a mut Value> {
    resource.pointer_mut(pointer).with_context(|| format!("the resource has no field {pointer}"))
}

fn merge(target: &mut Value, fragment: Value) {
    match fragment {
        Value::Object(fields) if target.is_object() => {
            for (name, value) in fields {
                merge(&mut target[name], value);
            }
        }
        value => *target = value,
    }
}
