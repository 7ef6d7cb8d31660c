//! Fuzz targets for the ADS and KDS state machines. Inputs are length-delimited messages.

use std::sync::{Arc, LazyLock};

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use higuma_kds::wire::Direction;
use higuma_kds::{Action, Receiver, Sender};
use higuma_model::testing::{dataplane, mesh, snapshot, traffic_permission, zone_ingress};
use higuma_model::{Loopback, Owner, Snapshot};
use higuma_xds::{Config, Identity, Proxy, Session, World, configure};
use prost::Message;

/// Longer inputs add no coverage.
const MAX_MESSAGES: usize = 64;

/// A snapshot with one resource of each relevant kind.
pub(crate) static STATE: LazyLock<Arc<Snapshot>> = LazyLock::new(|| {
    let web = dataplane("web-1").tag("kuma.io/service", "web").inbound(80).outbound(1, "api");
    Arc::new(snapshot([
        mesh("default").resource(Owner::Global, 1),
        traffic_permission("all").resource(Owner::Global, 2),
        web.resource(Owner::zone("east"), 3),
        zone_ingress("ingress").resource(Owner::zone("west"), 4),
    ]))
});

fn messages<M: Message + Default>(mut data: &[u8]) -> Vec<M> {
    let next = std::iter::from_fn(|| M::decode_length_delimited(&mut data).ok());
    next.take(MAX_MESSAGES).collect()
}

/// Fuzzes the ADS requests that Envoy sends to a zone control plane.
pub fn ads(data: &[u8]) {
    static CONFIG: LazyLock<(World, Config)> = LazyLock::new(|| {
        let world = World::new("east", Loopback::Allowed, &STATE);
        let key = dataplane("web-1").document().key();
        let zone = "east".into();
        let proxy = Proxy::new(key, zone);
        let config = configure(&world, &proxy, &Identity::default()).config;
        (world, config)
    });
    let mut session = Session::new();
    session.on_config(CONFIG.1.clone(), CONFIG.0.versions());
    for request in messages::<DeltaDiscoveryRequest>(data) {
        let Ok(responses) = session.on_request(&request) else { return };
        assert!(responses.len() <= 8, "more than one response per type");
    }
    // The session must still handle updates and status queries.
    session.on_config(Config::default(), CONFIG.0.versions());
    session.nacks();
}

/// Fuzzes the KDS sender and receiver in both directions.
pub fn kds(data: &[u8]) {
    for direction in [Direction::ToZone("east".into()), Direction::ToGlobal("west".into())] {
        let mut receiver = Receiver::new(direction.clone(), None, None);
        for response in messages::<DeltaDiscoveryResponse>(data) {
            let Ok(actions) = receiver.receive(response, &STATE) else { break };
            for action in actions {
                if let Action::Apply(batch) = action {
                    let is_writable = |owner| direction.may_write(owner);
                    assert!(
                        batch.upserts.iter().all(|r| is_writable(&r.owner)),
                        "unauthorized upsert"
                    );
                    receiver.applied();
                }
            }
        }
        let mut sender = Sender::new(direction, STATE.clone(), None);
        for request in messages::<DeltaDiscoveryRequest>(data) {
            if sender.receive(&request).and_then(|()| sender.advance()).is_err() {
                break;
            }
        }
    }
}
