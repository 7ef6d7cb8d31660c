//! Registration of the zone's ingresses.

use higuma_model::spec::{AvailableService, ZoneIngress};
use higuma_xds::{World, available_services};

use super::plan::Planner;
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

    fn register_ingress(&mut self, proxy: &ConnectedProxy, services: &[AvailableService]) {
        let document = proxy.verified.document().unpack();
        match serde_json::from_value::<ZoneIngress>(document.spec.into()) {
            Ok(mut ingress) => {
                ingress.zone = self.role.zone().map_or_else(String::new, |zone| zone.to_string());
                ingress.available_services = services.to_vec();
                self.put_labeled(proxy.verified.key().clone(), &document.labels, &ingress);
            }
            Err(error) => {
                tracing::warn!(name = proxy.verified.document().name(), %error, "failed to decode ingress")
            }
        }
    }
}
