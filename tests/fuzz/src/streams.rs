//! Both ends of streams that others speak on. The bytes are messages, each behind its length.

use std::sync::{Arc, LazyLock};

use envoy_types::pb::envoy::service::discovery::v3::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse,
};
use higuma_kds::wire::Direction;
use higuma_kds::{Action, Receiver, Sender};
use higuma_model::testing::{dataplane, mesh, snapshot, traffic_permission, zone_ingress};
use higuma_model::{Loopback, Owner, Snapshot};
use higuma_xds::{Config, Identity, Proxy, ProxyKind, Session, World, configure};
use prost::Message;

/// Messages of one input: more find nothing new.
const MAX_MESSAGES: usize = 64;

/// A state with one of each kind that matters here.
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

/// What an Envoy says to a zone's control plane.
pub fn ads(data: &[u8]) {
    static CONFIG: LazyLock<(World, Config)> = LazyLock::new(|| {
        let world = World::new("east", Loopback::Allowed, &STATE);
        let key = dataplane("web-1").document().key();
        let (kind, zone) = (ProxyKind::Sidecar, "east".into());
        let proxy = Proxy { key, kind, zone, bind_outbounds: false, metrics: None };
        let config = configure(&world, &proxy, &Identity::default()).config;
        (world, config)
    });
    let mut session = Session::new();
    session.on_config(CONFIG.1.clone(), CONFIG.0.versions());
    for request in messages::<DeltaDiscoveryRequest>(data) {
        let Ok(sent) = session.on_request(&request) else { return };
        assert!(sent.len() <= 8, "one response for each type, and no more");
    }
    // Whatever it said, it is told of changes, and asked about.
    session.on_config(Config::default(), CONFIG.0.versions());
    session.nacks();
}

/// What the two ends of KDS say to each other.
pub fn kds(data: &[u8]) {
    for direction in [Direction::ToZone("east".into()), Direction::ToGlobal("west".into())] {
        let mut receiver = Receiver::new(direction.clone(), None, None);
        for response in messages::<DeltaDiscoveryResponse>(data) {
            let Ok(actions) = receiver.receive(response, &STATE) else { break };
            for action in actions {
                if let Action::Apply(batch) = action {
                    let mine = |owner| direction.may_write(owner);
                    assert!(batch.upserts.iter().all(|r| mine(&r.owner)), "only the sender's own");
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
