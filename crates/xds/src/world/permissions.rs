//! The permissions that one update has evaluated. Thousands of services can have the same.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, OnceLock};

use higuma_model::Key;
use higuma_policy::plan::Access;
use higuma_policy::services::ServiceId;
use higuma_policy::{Context, Report, Selection, Tags};

use super::MeshWorld;
use super::service::InstanceId;
use crate::cache::WeakSet;

/// Results for one mesh, which are valid while neither its policies nor its proxies change.
#[derive(Default)]
pub(super) struct PermissionCache {
    access: HashMap<AccessKey, Arc<LazyAccess>>,
    /// For each inbound of a local Dataplane.
    by_proxy: HashMap<Key, Vec<Selection>>,
    /// By the address of a tag set, because hashing a large one for each port would be slow.
    by_address: HashMap<usize, Selection>,
    by_tags: HashMap<Arc<Tags>, Selection>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct AccessKey {
    permissions: Selection,
    /// The order of policies depends on whether the service is a port of a resource.
    is_port: bool,
}

/// Permissions that are evaluated on first use, which is usually by a proxy's plan.
#[derive(Debug)]
pub(crate) struct LazyAccess {
    /// `None` allows every caller.
    key: Option<AccessKey>,
    /// Any service with these permissions.
    service: Arc<str>,
    evaluated: OnceLock<Arc<Access>>,
}

impl LazyAccess {
    pub(super) fn allow_all() -> Self {
        Self { key: None, service: Arc::default(), evaluated: OnceLock::new() }
    }

    /// Returns who may call. Equal results share their memory, even between updates.
    pub(crate) fn get(&self, mesh: &MeshWorld) -> &Arc<Access> {
        static SHARED: LazyLock<WeakSet<Access>> = LazyLock::new(WeakSet::default);

        self.evaluated.get_or_init(|| {
            let cx = Context { mesh: &mesh.context, services: mesh };
            let access = match &self.key {
                Some(key) => key.permissions.access(&self.service, cx, &mut Report::default()),
                None => Access::allow_all(),
            };
            SHARED.get_or_insert_with(&access, |known| *known == access, || access.clone())
        })
    }
}

impl PartialEq for LazyAccess {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key
    }
}

impl Eq for LazyAccess {}

impl PermissionCache {
    /// Returns who may call `service`.
    pub(super) fn access(&mut self, service: &str, selection: &Selection) -> &Arc<LazyAccess> {
        let key = AccessKey {
            permissions: selection.only_permissions(),
            is_port: ServiceId::parse(service).is_some(),
        };
        self.access.entry(key).or_insert_with_key(|key| {
            Arc::new(LazyAccess {
                key: Some(key.clone()),
                service: service.into(),
                evaluated: OnceLock::new(),
            })
        })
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
            let selector = mesh.policies.inbound_selector(&proxy);
            (0..dataplane.networking.inbound.len()).map(|index| selector.inbound(index)).collect()
        };
        self.by_proxy.entry(key.clone()).or_insert_with(select_all).get(*index).cloned()
    }

    /// Selects the inbound policies of another zone's instances.
    pub(super) fn select_remote(&mut self, mesh: &MeshWorld, tags: &Arc<Tags>) -> Selection {
        let select = || {
            self.by_tags
                .entry(tags.clone())
                .or_insert_with(|| mesh.select_by_tags("", tags))
                .clone()
        };
        self.by_address.entry(Arc::as_ptr(tags).addr()).or_insert_with(select).clone()
    }
}
