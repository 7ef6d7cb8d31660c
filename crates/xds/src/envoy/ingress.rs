//! The configuration of a zone's ingress.

use std::sync::Arc;

use super::{cluster, listener};
use crate::config::{Config, Encoded, Uses};
use crate::plan::IngressPlan;
use crate::world::Door;

/// What a door is at an Envoy; made on first use.
#[derive(Debug)]
pub(crate) struct DoorMessages {
    cluster: Arc<Encoded>,
    pub(super) endpoints: Arc<Encoded>,
}

pub(super) fn messages(door: &Door) -> &DoorMessages {
    door.messages.get_or_init(|| DoorMessages {
        cluster: Encoded::new(cluster::of_ingress(&door.sni, &door.name), Uses::default()),
        endpoints: Encoded::new(cluster::assignment(&door.sni, &door.endpoints), Uses::default()),
    })
}

pub(super) fn config(plan: &IngressPlan) -> Config {
    let mut config = Config::default();
    for door in &plan.doors {
        let messages = messages(door);
        config.clusters.insert(door.sni.clone(), messages.cluster.clone());
        config.endpoints.insert(door.sni.clone(), messages.endpoints.clone());
    }
    let listener = listener::by_sni(plan.here);
    let used = Uses::clusters(plan.doors.iter().map(|door| door.sni.clone()).collect());
    config.listeners.insert(listener.name.as_str().into(), Encoded::new(listener, used));
    config
}
