//! The permissions that one update has evaluated. Thousands of services can have the same.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use higuma_model::Key;
use higuma_policy::plan::Access;
use higuma_policy::services::ServiceId;
use higuma_policy::{Context, Report, Selection, Tags};

use super::MeshWorld;
use super::service::InstanceId;
use crate::cache::WeakSet;

/// About as many tag sets as fit in one ingress. All ingresses of a zone should have the same.
const MAX_SETS_PER_ZONE: usize = 10_000;

/// Results for one mesh, which are valid while neither its policies nor its proxies change.
#[derive(Default)]
pub(super) struct PermissionCache {
    access: HashMap<AccessKey, Arc<Access>>,
    /// For each inbound of a local Dataplane.
    by_proxy: HashMap<Key, Vec<Selection>>,
    /// By the address of a tag set, because hashing a large one for each port would be slow.
    by_address: HashMap<usize, Option<Selection>>,
    by_zone: HashMap<Arc<str>, HashMap<Arc<Tags>, Selection>>,
}

#[derive(PartialEq, Eq, Hash)]
struct AccessKey {
    selection: Selection,
    /// The order of policies depends on whether the service is a port of a resource.
    is_port: bool,
}

impl PermissionCache {
    /// Returns who may call `service`. Equal results share their memory, even between updates.
    pub(super) fn access(
        &mut self,
        mesh: &MeshWorld,
        service: &str,
        selection: &Selection,
    ) -> Arc<Access> {
        static SHARED: LazyLock<WeakSet<Access>> = LazyLock::new(WeakSet::default);

        let evaluate = || {
            let cx = Context { mesh: &mesh.context, services: mesh };
            let access = selection.access(service, cx, &mut Report::default());
            SHARED.get_or_insert_with(&access, |known| *known == access, || access.clone())
        };
        let key = AccessKey {
            selection: selection.clone(),
            is_port: ServiceId::parse(service).is_some(),
        };
        self.access.entry(key).or_insert_with(evaluate).clone()
    }

    /// Selects the inbound policies of an instance of this `zone`. Returns `None` if it is no Dataplane's.
    pub(super) fn select_local(
        &mut self,
        mesh: &MeshWorld,
        zone: &str,
        (key, index): &InstanceId,
    ) -> Option<Selection> {
        let dataplane = mesh.dataplanes.get(key)?;
        let select_all = || {
            let proxy = mesh.proxy(zone, key, dataplane);
            let selector = mesh.policies.selector(&proxy);
            (0..dataplane.networking.inbound.len()).map(|index| selector.inbound(index)).collect()
        };
        self.by_proxy.entry(key.clone()).or_insert_with(select_all).get(*index).cloned()
    }

    /// Selects the inbound policies of another zone's instances. Returns `None` if that zone has too many
    /// different ones.
    pub(super) fn select_remote(
        &mut self,
        mesh: &MeshWorld,
        zone: &Arc<str>,
        tags: &Arc<Tags>,
    ) -> Option<Selection> {
        let select = || {
            let known = self.by_zone.entry(zone.clone()).or_default();
            if known.len() == MAX_SETS_PER_ZONE {
                return known.get(tags).cloned();
            }
            Some(known.entry(tags.clone()).or_insert_with(|| mesh.select_by_tags("", tags)).clone())
        };
        self.by_address.entry(Arc::as_ptr(tags).addr()).or_insert_with(select).clone()
    }
}
