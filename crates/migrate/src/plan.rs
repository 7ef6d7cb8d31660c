//! The changes that bring the mirrors on both sides up to date. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use higuma_api::migration::{Instances, ServiceInstances};
use higuma_model::spec::{Mesh, MtlsMode};
use higuma_model::{Admission, Document, Key, Kind, Loopback, MIRROR_PREFIX, Operation, Rejection};
use serde_json::Value;

use crate::client::excerpt;
use crate::listing::Listing;
use crate::proxy::{Inbound, Proxy};

/// The name prefix of the mirrors in Kuma.
const KUMA_MIRROR_PREFIX: &str = "higuma-";
/// The values of the label `higuma.io/mirror-of`.
const HIGUMA: &str = "higuma";
const KUMA: &str = "kuma";

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The mirrors to write in Kuma. One without a document is to be deleted.
    pub(crate) remote: Vec<(Key, Option<Value>)>,
    /// The changes to the mirrors in Higuma.
    pub(crate) local: Vec<Operation>,
    /// Kuma's Dataplanes that have a mirror but were not listed. A list can skip an item, so each
    /// deletion must be confirmed.
    pub(crate) unlisted: Vec<Key>,
    pub(crate) problems: BTreeSet<String>,
    /// Whether mirrors are kept because Kuma seems to have lost their mesh.
    pub(crate) has_orphans: bool,
}

/// Returns the key in Kuma of the mirror of a Higuma proxy.
pub(crate) fn remote_key(proxy: &Key) -> Key {
    Key::new(Kind::Dataplane, proxy.mesh(), &format!("{KUMA_MIRROR_PREFIX}{}", proxy.name()))
}

/// Returns the key in Higuma of the mirror of a Kuma proxy.
pub(crate) fn local_key(proxy: &Key) -> Key {
    Key::new(Kind::Dataplane, proxy.mesh(), &format!("{MIRROR_PREFIX}{}", proxy.name()))
}

/// Returns whether a Dataplane in Kuma was written by mirroring.
pub(crate) fn is_own(key: &Key, proxy: &Proxy) -> bool {
    is_mirror_in_kuma(key.name(), proxy.mirror_of().unwrap_or_default())
}

/// Returns whether mirroring wrote the Dataplane in a Kuma zone that has this name, and this value of
/// the label `higuma.io/mirror-of`.
pub fn is_mirror_in_kuma(name: &str, mirror_of: &str) -> bool {
    mirror_of == HIGUMA && name.starts_with(KUMA_MIRROR_PREFIX)
}

/// The proxies of both sides.
pub(crate) struct Sides<'a> {
    admission: Admission<'a>,
    zone: &'a str,
    kuma: &'a Listing,
    /// Higuma's proxies, without mirrors.
    higuma: BTreeMap<&'a Key, Proxy>,
    /// The mirrors in Higuma.
    mirrors: BTreeMap<&'a Key, Proxy>,
}

impl<'a> Sides<'a> {
    pub(crate) fn new(admission: Admission<'a>, kuma: &'a Listing) -> Self {
        let stored = admission.snapshot.of_kind(Kind::Dataplane);
        let stored = stored.filter_map(|it| Some((&it.key, Proxy::from_resource(it)?)));
        let (mirrors, higuma) = stored.partition(|(_, proxy)| proxy.mirror_of().is_some());
        let zone = admission.role.zone().map_or("", |zone| zone);
        Self { admission, zone, kuma, higuma, mirrors }
    }

    pub(crate) fn plan(&self) -> Plan {
        let mut plan = Plan::default();
        let meshes = self.kuma.instances().map(|(key, _)| key).chain(self.higuma.keys().copied());
        let meshes: BTreeSet<&str> = meshes.map(Key::mesh).collect();
        let (mut into_kuma, mut into_higuma) = (BTreeSet::new(), BTreeSet::new());
        for mesh in meshes {
            let (directions, problem) = self.directions(mesh);
            into_kuma.extend(directions[0].then_some(mesh));
            into_higuma.extend(directions[1].then_some(mesh));
            let problem = problem.or_else(|| {
                let problem = "has routing.zoneEgress, but this zone has no egress in Higuma: run \
                    `higuma egress run`";
                self.lacks_egress(mesh).then_some(problem)
            });
            plan.problems.extend(problem.map(|problem| format!("mesh {mesh} {problem}")));
        }
        self.plan_remote(&into_kuma, &mut plan);
        self.plan_local(&into_higuma, &mut plan);
        plan
    }

    /// Returns whether a mesh may be mirrored into Kuma and into Higuma, and the reason if not.
    fn directions(&self, mesh: &str) -> ([bool; 2], Option<&'static str>) {
        let higuma = self.admission.snapshot.mtls_target(mesh).map(|target| target.mode());
        match (self.kuma.meshes.get(mesh).copied(), higuma) {
            // A mesh that was created in Higuma needs no mirrors.
            (None, _) => ([false; 2], None),
            (_, None) => ([false; 2], Some("does not exist in Higuma: run `higuma import`")),
            (Some(kuma), Some(higuma)) if kuma.is_some() != higuma.is_some() => {
                ([false; 2], Some("has mTLS on one side only, so it is not mirrored"))
            }
            (Some(kuma), Some(higuma)) => {
                let directions = [kuma, higuma].map(|mode| mode != Some(MtlsMode::Permissive));
                let problem = "is PERMISSIVE, and gets no mirrors on that side: proxies would call \
                    them in plaintext. Set its mode to STRICT";
                (directions, directions.contains(&false).then_some(problem))
            }
        }
    }

    fn lacks_egress(&self, mesh: &str) -> bool {
        let Admission { snapshot, role, .. } = self.admission;
        let mesh = snapshot.get(&Key::mesh_resource(mesh)).and_then(|it| it.decode::<Mesh>().ok());
        mesh.is_some_and(|mesh| mesh.uses_egress())
            && !snapshot.of_kind(Kind::ZoneEgress).any(|egress| egress.owner == role.owner())
    }

    fn is_silent(&self, key: &Key) -> bool {
        self.admission.snapshot.get(key).is_some_and(|it| it.is_silent())
    }

    fn plan_remote(&self, meshes: &BTreeSet<&str>, plan: &mut Plan) {
        let connected = self.higuma.iter().filter(|(key, _)| !self.is_silent(key));
        let kuma = self.kuma.instances().filter_map(|(key, proxy)| Some((key, proxy?)));
        let mut served = BTreeSet::new();
        for (key, proxy) in connected.map(|(key, proxy)| (*key, proxy)).chain(kuma) {
            let ready = proxy.networking.inbound.iter().filter(|inbound| inbound.is_ready());
            served.extend(ready.map(|inbound| (key.mesh(), inbound.service())));
        }
        let (mut wanted, mut puts) = (BTreeSet::new(), Vec::new());
        for (key, proxy) in self.higuma.iter().filter(|(key, _)| meshes.contains(key.mesh())) {
            let (mut mirror, target) = (proxy.to_mirror(self.zone), remote_key(key));
            // Kuma has no priorities, so it gets a silent proxy only as the last resort.
            if self.is_silent(key) {
                mirror
                    .networking
                    .inbound
                    .retain(|it| !served.contains(&(key.mesh(), it.service())));
            }
            if mirror.networking.inbound.is_empty() {
                continue;
            }
            if self.admission.loopback == Loopback::Denied && mirror.is_localhost() {
                plan.problems.insert(format!("{key} is not mirrored: its address is localhost"));
                continue;
            }
            match self
                .kuma
                .proxies
                .get(&target)
                .map(|it| it.as_ref().filter(|it| is_own(&target, it)))
            {
                Some(None) => {
                    plan.problems.insert(format!(
                        "{key} is not mirrored: Kuma has another Dataplane named {}. Rename one",
                        target.name()
                    ));
                }
                Some(Some(current)) if current.to_mirror(self.zone) == mirror => {}
                _ => puts.push((target.clone(), Some(mirror.document(&target, HIGUMA)))),
            }
            wanted.insert(target);
        }
        // A mesh that Kuma did not list may be missing from a partial response.
        let unwanted = self.remote_mirrors().filter(|key| !wanted.contains(*key));
        let unwanted = unwanted.filter(|key| self.kuma.meshes.contains_key(key.mesh()));
        plan.remote = unwanted.map(|key| (key.clone(), None)).chain(puts).collect();
    }

    fn plan_local(&self, meshes: &BTreeSet<&str>, plan: &mut Plan) {
        let mut wanted = BTreeSet::new();
        for (key, proxy) in self.kuma.instances().filter(|(key, _)| meshes.contains(key.mesh())) {
            let target = local_key(key);
            let result = match proxy.map(|proxy| proxy.to_mirror(self.zone)) {
                None => Err("it is malformed or too large".to_owned()),
                Some(_) if proxy.is_some_and(|proxy| proxy.mirror_of().is_some()) => {
                    Err("it has the label of a mirror".to_owned())
                }
                Some(mirror) if mirror.networking.inbound.is_empty() => continue,
                Some(mirror) => self.admit(&target, &mirror).map_err(|it| excerpt(&it.to_string())),
            };
            match result {
                Ok(operations) => plan.local.extend(operations),
                Err(reason) => {
                    plan.problems.insert(format!("Kuma's {key} is not mirrored: {reason}"));
                }
            }
            wanted.insert(target);
        }
        for key in self.mirrors.keys().filter(|key| !wanted.contains(**key)) {
            let name = key.name().strip_prefix(MIRROR_PREFIX).unwrap_or_default();
            let source = Key::new(Kind::Dataplane, key.mesh(), name);
            // A Kuma that restarts without its state recreates the mesh `default`, without mTLS.
            let has_mtls =
                || self.admission.snapshot.mtls_target(key.mesh()).is_some_and(|it| it.takes_tls);
            let is_lost =
                self.kuma.meshes.get(key.mesh()).is_none_or(|mode| mode.is_none() && has_mtls());
            if is_lost {
                plan.has_orphans = true;
                plan.problems.insert(format!(
                    "mesh {} or its CA is missing in Kuma, which may have lost its state; its mirrors are kept",
                    key.mesh()
                ));
            } else if self.kuma.proxies.contains_key(&source) {
                plan.local.push(Operation::Delete((*key).clone()));
            } else {
                plan.unlisted.push(source);
            }
        }
    }

    /// Returns the operations that make the Dataplane `key` equal to `mirror`.
    fn admit(&self, key: &Key, mirror: &Proxy) -> Result<Vec<Operation>, Rejection> {
        if self.mirrors.get(key).is_some_and(|current| current.to_mirror(self.zone) == *mirror) {
            return Ok(Vec::new());
        }
        let document = Document::parse(mirror.document(key, KUMA)).map_err(Rejection::Invalid)?;
        let transaction = self.admission.put_mirror(document)?.transaction;
        Ok(transaction.map(|transaction| transaction.operations).unwrap_or_default())
    }

    fn remote_mirrors(&self) -> impl Iterator<Item = &Key> {
        let all = self.kuma.proxies.iter();
        all.filter(|(key, proxy)| proxy.as_ref().is_some_and(|it| is_own(key, it)))
            .map(|(key, _)| key)
    }

    /// Plans the deletion of all mirrors.
    pub(crate) fn plan_stop(&self) -> Plan {
        Plan {
            remote: self.remote_mirrors().map(|key| (key.clone(), None)).collect(),
            local: self.mirrors.keys().map(|key| Operation::Delete((*key).clone())).collect(),
            ..Plan::default()
        }
    }

    /// Returns whether the instance `[MESH/]NAME` exists and all its inbounds are ready. One in Kuma
    /// has the name of its mirror. Without a mesh, it must be ready in each that uses the name.
    pub(crate) fn is_ready(&self, instance: &str) -> bool {
        let (mesh, name) = instance.split_once('/').map_or((None, instance), |(m, n)| (Some(m), n));
        let in_kuma = name.strip_prefix(MIRROR_PREFIX);
        let name = in_kuma.unwrap_or(name);
        let keys = self.kuma.instances().map(|(key, _)| key).chain(self.higuma.keys().copied());
        let mut keys = keys
            .filter(|key| key.name() == name && mesh.is_none_or(|mesh| mesh == key.mesh()))
            .peekable();
        keys.peek().is_some()
            && keys.all(|key| {
                let proxy = match in_kuma {
                    Some(_) => self.kuma.proxies.get(key).and_then(Option::as_ref),
                    None => self.higuma.get(key).filter(|_| !self.is_silent(key)),
                };
                proxy.is_some_and(|it| it.networking.inbound.iter().all(Inbound::is_ready))
            })
    }

    /// Returns whether there are mirrors in Higuma, and Kuma lists none of their proxies.
    pub(crate) fn shares_no_instance(&self) -> bool {
        !self.mirrors.is_empty()
            && !self.kuma.instances().any(|(key, _)| self.mirrors.contains_key(&local_key(key)))
    }

    /// Counts the proxies of each service.
    pub(crate) fn services(&self) -> Vec<ServiceInstances> {
        let mut counts = BTreeMap::<_, [Instances; 2]>::new();
        let kuma = self.kuma.instances().map(|(key, proxy)| (0, key, proxy));
        for (side, key, proxy) in
            kuma.chain(self.higuma.iter().map(|(key, it)| (1, *key, Some(it))))
        {
            let is_silent = side == 1 && self.is_silent(key);
            for (service, is_ready) in proxy.map_or_else(|| vec![("", false)], Proxy::services) {
                let count = &mut counts.entry((key.mesh(), service)).or_default()[side];
                count.total += 1;
                count.ready += usize::from(is_ready && !is_silent);
            }
        }
        let row = |((mesh, service), [kuma, higuma]): ((&str, &str), [Instances; 2])| {
            ServiceInstances { mesh: mesh.to_owned(), service: excerpt(service), kuma, higuma }
        };
        counts.into_iter().map(row).collect()
    }
}

impl Plan {
    /// Describes each change.
    pub(crate) fn pending(&self) -> impl Iterator<Item = String> {
        let remote = self.remote.iter().map(|(key, document)| {
            format!("{} {key} in Kuma", if document.is_some() { "write" } else { "delete" })
        });
        let local = self.local.iter().filter_map(|operation| match operation {
            Operation::Put(draft) => Some(format!("write {} in Higuma", draft.key)),
            Operation::Delete(key) => Some(format!("delete {key} in Higuma")),
            _ => None,
        });
        let unlisted =
            self.unlisted.iter().map(|key| format!("delete {} in Higuma", local_key(key)));
        remote.chain(local).chain(unlisted)
    }
}

#[cfg(test)]
mod tests;
