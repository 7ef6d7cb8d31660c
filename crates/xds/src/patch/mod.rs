//! MeshProxyPatch and ProxyTemplate, which change the encoded resources.
//!
//! A patch that does not fit a resource, or with which Envoy rejects it, is skipped only for that resource.

mod budget;
mod dns;
mod edit;
mod hashing;
mod order;
mod status;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use envoy_types::pb::google::protobuf::Any;
use higuma_model::{Capability, Metric, QuotaScope, message, quota_remedy};
use higuma_policy::plan::{Operation, Patch, PatchChange, PatchTarget};
use higuma_policy::{Tags, envoy_json};
use serde_json::Value;

use budget::{Budget, Budgets, ProxyBudget};
use edit::EditError;
use order::PatchOrder;
pub use status::PatchStatus;

use crate::config::{Config, Encoded, References, ResourceType, digest};
use crate::envoy::{self, chains};
use crate::plan::{Direction, Discovery, Handler, ListenerPlan, ProxyPlan, policy_key};
use crate::proxy::{Problem, Proxy};
use crate::world::World;

/// A hash of a patch, including its policy.
type PatchId = Arc<str>;

/// The type and the name of a resource.
type ResourceKey = (ResourceType, Arc<str>);

/// A resource that patches select or add.
#[derive(Debug, Clone)]
pub(crate) struct Patched {
    key: ResourceKey,
    /// Its version without patches. Empty if only a patch adds it.
    original: String,
    /// The patches that its [`PatchStatus`] excludes.
    skipped: Vec<PatchId>,
    outcome: Arc<Outcome>,
}

#[derive(Debug, Default)]
struct Outcome {
    /// `None` if it was removed.
    resource: Option<Arc<Encoded>>,
    applied: Vec<PatchId>,
    failed: Vec<(PatchId, String)>,
    budgets: Budgets,
}

/// The results of one list of patches, which the proxies with that list share.
#[derive(Debug)]
pub(crate) struct PatchCache {
    ids: Vec<PatchId>,
    outcomes: Mutex<HashMap<Inputs, Weak<Outcome>>>,
}

/// The version of the original resource, and the patches that select it.
type Inputs = (String, Vec<usize>);

impl PatchCache {
    pub(crate) fn new(patches: &[Patch]) -> Self {
        let ids = patches.iter().map(|patch| digest(format!("{patch:?}").as_bytes()).into());
        Self { ids: ids.collect(), outcomes: Mutex::default() }
    }

    fn get_or_apply(
        &self,
        original: &Arc<Encoded>,
        patches: &[Patch],
        selected: Vec<usize>,
        share: usize,
    ) -> Arc<Outcome> {
        let key = (original.version().to_owned(), selected);
        let lock = || self.outcomes.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = lock().get(&key).and_then(Weak::upgrade) {
            return known;
        }
        let outcome = Arc::new(run(
            original,
            key.1.iter().map(|index| (&self.ids[*index], &patches[*index])),
            share,
        ));
        let mut outcomes = lock();
        if outcomes.len().is_power_of_two() {
            outcomes.retain(|_, outcome| outcome.strong_count() > 0);
        }
        outcomes.insert(key, Arc::downgrade(&outcome));
        outcome
    }
}

/// Applies patches to one resource. Each policy can spend up to `share` bytes.
fn run<'a>(
    original: &Arc<Encoded>,
    patches: impl Iterator<Item = (&'a PatchId, &'a Patch)>,
    share: usize,
) -> Outcome {
    let mut outcome = Outcome { resource: Some(original.clone()), ..Outcome::default() };

    for (id, patch) in patches {
        let Some(current) = &outcome.resource else { break };
        let budget = outcome.budgets.entry(patch.policy.stored_name.clone());
        let budget = budget.or_insert_with(|| Budget::new(share));
        match run_one(current, id, patch, budget) {
            Ok(resource) if resource == outcome.resource => {}
            Ok(resource) => {
                outcome.resource = resource;
                outcome.applied.push(id.clone());
            }
            Err(error) => outcome.failed.push((id.clone(), format!("{:.500}", error.to_string()))),
        }
    }
    outcome
}

/// Returns the patched resource, or `None` to remove it. Its version is derived from the patch's,
/// because the encoding of a patched resource is not deterministic.
fn run_one(
    current: &Arc<Encoded>,
    id: &PatchId,
    patch: &Patch,
    budget: &mut Budget,
) -> Result<Option<Arc<Encoded>>, EditError> {
    budget.charge_patch(current.size())?;
    let Any { type_url, value, .. } = current.any();
    let before = envoy_json::decode(&type_url, &value)?;

    let Some(mut after) = edit::apply(patch, before.clone(), budget)? else { return Ok(None) };
    if after == before {
        return Ok(Some(current.clone()));
    }

    // A patch can spell a field in two ways, of which decoding leaves one.
    let canonical =
        |json: &Value| envoy_json::decode(&type_url, &envoy_json::encode(&type_url, json)?);
    match resource_type(patch) {
        ResourceType::Listener => {
            after = canonical(&after)?;
            envoy::yield_to_patched_replies(&mut after);
        }
        ResourceType::Cluster => {
            after = canonical(&after)?;
            hashing::check(&after)?;
            dns::check_resolver(&after)?;
            dns::move_settings_to_extension(&mut after);
        }
        _ => {}
    }
    let value = envoy_json::encode(&type_url, &after)?;

    let refs = References { is_patched: true, ..current.refs().clone() };
    let hash = digest(format!("{}{id}", current.version()).as_bytes());
    let version = chains::with_hash(current.version(), &hash);
    Ok(Some(Encoded::with_version(message!(Any { type_url, value }), version, refs)))
}

/// What the conditions of a patch are compared with.
#[derive(Default)]
struct Subject<'a> {
    origin: &'a str,
    /// Other names of the resource, which it has in Kuma.
    aliases: Vec<String>,
    tags: Option<&'a Tags>,
}

fn listener_origin(listener: &ListenerPlan) -> &'static str {
    match (&listener.handler, listener.direction) {
        (Handler::Redirected(_), _) => "transparent",
        (Handler::Direct { .. }, _) => "direct-access",
        (Handler::Probes(_), _) => "probe",
        (_, Direction::Outbound) => "outbound",
        (_, Direction::Inbound) if listener.service.is_some() => "inbound",
        (_, Direction::Inbound) => "prometheus",
    }
}

fn subjects(plan: &ProxyPlan) -> HashMap<(ResourceType, Arc<str>), Subject<'_>> {
    let mut all = HashMap::new();
    let tags: HashMap<_, _> =
        plan.listener_tags.iter().map(|(address, tags)| (*address, tags)).collect();
    for listener in &plan.listeners {
        let (origin, tags) = (listener_origin(listener), tags.get(&listener.address).copied());
        all.insert(
            (ResourceType::Listener, listener.name().into()),
            Subject { origin, tags, aliases: Vec::new() },
        );
        if let Handler::Http(http) = &listener.handler {
            let inbound_service =
                listener.service.as_ref().filter(|_| listener.direction == Direction::Inbound);
            let service = inbound_service.unwrap_or(&http.default_host);
            let aliases = vec![format!("{origin}:{service}")];
            all.insert(
                (ResourceType::Route, http.route.clone()),
                Subject { origin, tags, aliases },
            );
        }
    }
    for cluster in &plan.clusters {
        let (origin, aliases) = match cluster.discovery {
            Discovery::Eds => ("outbound", Vec::new()),
            Discovery::OriginalDestination if cluster.name.starts_with("direct_access") => {
                ("direct-access", Vec::new())
            }
            Discovery::OriginalDestination
            | Discovery::InternalListener
            | Discovery::HostName(_) => ("transparent", Vec::new()),
            Discovery::Static((_, port)) if cluster.stat_name.starts_with("localhost_") => {
                ("inbound", vec![format!("localhost:{port}"), cluster.stat_name.clone()])
            }
            Discovery::Servers(_)
                if plan
                    .outbounds
                    .iter()
                    .any(|it| it.outbound.clusters.iter().any(|(_, own)| own == cluster)) =>
            {
                ("outbound", Vec::new())
            }
            Discovery::Static(_) | Discovery::Servers(_) => ("", Vec::new()),
        };
        all.insert(
            (ResourceType::Cluster, cluster.name.clone()),
            Subject { origin, aliases, tags: None },
        );
    }
    all
}

fn resource_type(patch: &Patch) -> ResourceType {
    match patch.target {
        PatchTarget::Cluster => ResourceType::Cluster,
        PatchTarget::VirtualHost => ResourceType::Route,
        PatchTarget::Listener | PatchTarget::NetworkFilter | PatchTarget::HttpFilter => {
            ResourceType::Listener
        }
    }
}

fn is_whole(patch: &Patch) -> bool {
    matches!(patch.target, PatchTarget::Cluster | PatchTarget::Listener)
}

impl Subject<'_> {
    fn is_selected(&self, name: &str, patch: &Patch) -> bool {
        let wanted = if is_whole(patch) { &patch.name } else { &patch.parent };
        let has_tag = |(key, value)| self.tags.is_some_and(|tags| tags.get(key) == Some(value));
        !(is_whole(patch) && patch.operation == Operation::Add)
            && (patch.origin.is_empty() || patch.origin == self.origin)
            && (wanted.is_empty() || wanted == name || self.aliases.contains(wanted))
            && patch.listener_tags.iter().all(has_tag)
    }
}

/// Returns the cluster or listener that a patch adds.
fn added(id: &PatchId, patch: &Patch) -> Option<(Arc<str>, Arc<Encoded>)> {
    let (PatchChange::Value(json), Operation::Add, true) =
        (&patch.change, patch.operation, is_whole(patch))
    else {
        return None;
    };
    let any = message!(Any {
        type_url: resource_type(patch).url(),
        value: envoy_json::encode(patch.target.message(), json).ok()?,
    });
    Some((
        json["name"].as_str()?.into(),
        Encoded::with_version(
            any,
            id.to_string(),
            References { is_patched: true, ..References::default() },
        ),
    ))
}

/// Applies a sidecar's patches to its configuration, and reports those that are skipped.
pub(crate) fn apply(
    world: &World,
    proxy: &Proxy,
    plan: &mut ProxyPlan,
    config: &mut Config,
) -> Vec<Patched> {
    if !proxy.host.allows(Capability::Code) {
        return Vec::new();
    }
    let Some(whole) = plan.whole.clone().filter(|whole| !whole.settings.patches.is_empty()) else {
        return Vec::new();
    };
    let (patches, cache, mut patched) = (&whole.settings.patches, &whole.patches, Vec::new());
    // An added resource is subject only to the later patches.
    let mut since = HashMap::new();
    let mut originals = HashMap::new();
    for (index, (id, patch)) in cache.ids.iter().zip(patches).enumerate() {
        let Some((name, resource)) = added(id, patch) else { continue };
        if let PatchChange::Value(json) = &patch.change
            && let Err(error) = hashing::check(json)
        {
            let message = format!("the cluster {name} is not added: {error}");
            plan.report(Problem::skipped(&policy_key(proxy.key.mesh(), &patch.policy), message));
            continue;
        }

        let key = (resource_type(patch), name.clone());
        let resources = config.resources_mut(key.0);
        let replaced = resources.get(&name).map_or("", |replaced| replaced.version());
        let original = originals.entry(key.clone()).or_insert_with(|| replaced.to_owned()).clone();
        if proxy.patches.skips(&cache.ids, &key, &original, id) {
            patched.push(Patched {
                key,
                original,
                skipped: vec![id.clone()],
                outcome: Arc::default(),
            });
            continue;
        }

        resources.insert(name, resource.clone());
        since.insert(key.clone(), index);
        let outcome =
            Outcome { resource: Some(resource), applied: vec![id.clone()], ..Outcome::default() };
        patched.push(Patched { key, original, skipped: Vec::new(), outcome: Arc::new(outcome) });
    }

    let mesh = proxy.key.mesh();
    let quota = world.quotas().limit(QuotaScope::Mesh, mesh, Metric::Patches).unwrap_or(u64::MAX);
    let mut budget = ProxyBudget::new(quota, patches);
    let mut over_quota = BTreeSet::new();

    let subjects = subjects(plan);
    let none = Subject::default();
    PatchOrder::new(world, proxy, plan, config).run(|key| {
        let (kind, name) = key.clone();
        let resources = config.resources_mut(kind);
        let resource = &resources[&name];
        let subject = subjects.get(&key).unwrap_or(&none);
        let first = since.get(&key);
        let selected = (0..patches.len()).filter(|index| {
            Some(index) > first
                && resource_type(&patches[*index]) == kind
                && subject.is_selected(&name, &patches[*index])
        });
        let mut selected: Vec<_> = selected.collect();
        for index in selected.extract_if(.., |index| !budget.allows(&patches[*index])) {
            over_quota.insert(&patches[index].policy);
        }
        if selected.is_empty() || resource.refs().is_placeholder {
            return 0;
        }

        let original = originals.remove(&key).unwrap_or_else(|| resource.version().to_owned());
        let is_skipped = |index: &mut usize| {
            proxy.patches.skips(&cache.ids, &key, &original, &cache.ids[*index])
        };
        let skipped =
            selected.extract_if(.., is_skipped).map(|index| cache.ids[index].clone()).collect();

        let outcome = cache.get_or_apply(resource, patches, selected, budget.share());
        budget.charge(&outcome.budgets);
        patched.push(Patched { key, original, skipped, outcome: outcome.clone() });
        match &outcome.resource {
            Some(changed) => resources.insert(name, changed.clone()),
            None => resources.remove(&name),
        };
        outcome.budgets.values().map(Budget::spent).sum()
    });

    for policy in over_quota {
        let message = format!(
            "not applied to all resources, because the patches of one proxy would process more than \
             {quota} bytes: narrow its matches, or else {}",
            quota_remedy(QuotaScope::Mesh, mesh, Metric::Patches)
        );
        plan.report(Problem::skipped(&policy_key(mesh, policy), message));
    }

    let failed: HashMap<_, _> =
        patched.iter().flat_map(|it| &it.outcome.failed).map(|(id, reason)| (id, reason)).collect();
    let skipped = BTreeSet::from_iter(patched.iter().flat_map(|it| &it.skipped));
    for (id, patch) in cache.ids.iter().zip(patches) {
        let error = proxy.patches.rejection(id).filter(|_| skipped.contains(id));
        let rejected = error.map(|error| format!("Envoy rejected it: {error}"));
        let Some(reason) = rejected.or_else(|| failed.get(id).map(ToString::to_string)) else {
            continue;
        };
        let message = format!("a change of a {:?} is skipped: {reason:.500}", patch.target);
        plan.report(Problem::skipped(&policy_key(proxy.key.mesh(), &patch.policy), message));
    }
    patched
}
