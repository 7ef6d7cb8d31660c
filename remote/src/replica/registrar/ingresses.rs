//! Registration of the zone's ingresses.

use higuma_model::spec::{AvailableService, ZoneIngress};
use higuma_model::{Key, Labels, Metric, Operation};
use higuma_xds::{World, available_services};

use super::credentials::credential_label;
use super::plan::{Planner, set_starting_label};
use crate::replica::connected::{ConnectedProxy, ProxyTable};

impl Planner<'_> {
    /// Registers the ingresses with the services that they expose to other zones.
    pub(super) fn register_ingresses(&mut self, connected: &ProxyTable, world: &World) {
        let ingresses = connected.ingresses().filter_map(|key| Some((key, connected.get(key)?)));
        let ingresses =
            ingresses.filter(|(key, proxy)| !proxy.is_leaving() && self.holds(key, proxy));
        let ingresses: Vec<_> = ingresses.map(|(_, ingress)| ingress).collect();
        if ingresses.is_empty() {
            return;
        }
        let offered = available_services(world);
        if offered.omitted > 0 && offered.omitted != self.state.omitted_tag_sets {
            let (offered, omitted) = (offered.services.len(), offered.omitted);
            tracing::warn!(
                offered,
                omitted,
                "too many tag sets for an ingress: other zones cannot reach the omitted \
                 ones; use fewer or shorter tags"
            );
        }
        self.state.omitted_tag_sets = offered.omitted;
        for ingress in ingresses {
            self.register_ingress(ingress, &offered.services);
        }
    }

    /// Each ingress fit the quota when its stream opened, but together they may not.
    fn has_room_for(&self, key: &Key, labels: &Labels, ingress: &ZoneIngress) -> bool {
        let Ok(draft) = self.role.labeled_draft(key.clone(), labels, ingress) else { return false };
        let charged =
            self.snapshot.charge(self.context.quotas, &self.role.owner(), &[Operation::Put(draft)]);
        !charged.is_err_and(|error| error.metric == Metric::Ingresses)
    }

    fn register_ingress(&mut self, proxy: &ConnectedProxy, services: &[AvailableService]) {
        let mut document = proxy.verified.document().unpack();
        document.labels.extend(credential_label(proxy));
        set_starting_label(&mut document, proxy);
        match serde_json::from_value::<ZoneIngress>(document.spec.into()) {
            Ok(mut ingress) => {
                ingress.zone = self.role.zone().map_or_else(String::new, |zone| zone.to_string());
                let key = proxy.verified.key();
                if !self.is_registered(key) && !self.has_room_for(key, &document.labels, &ingress) {
                    return;
                }

                ingress.available_services = services.to_vec();
                self.put_labeled(key.clone(), &document.labels, &ingress);
            }
            Err(error) => {
                tracing::warn!(name = proxy.verified.document().name(), %error, "failed to decode ingress")
            }
        }
    }
}
