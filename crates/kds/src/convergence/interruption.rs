//! Tests of repeatedly interrupted streams.

use super::*;

/// A receiver that gets only one batch per connection still converges, even if its position is
/// below the sender's horizon.
#[test]
fn interrupted_list_loses_at_most_one_batch() {
    for direction in [Direction::ToZone("west".into()), Direction::ToGlobal("west".into())] {
        let mut world = World::new(direction.clone(), SMALL_BATCH);
        for n in 0..12 {
            let (policy, proxy) = (format!("p{n}"), format!("d{n}"));
            world.history.policy(&policy);
            world.history.put(Kind::Dataplane, &proxy, Owner::zone("west"), Audience::None);
        }
        world.history.pass_horizon();
        world.nodes = [world.history.states.len() - 1; NODES];
        let expected = view(&direction, &world.history.latest());
        let mut reconnects = 0;
        while copy(&direction, &world.local) != expected {
            world.reopen(0, true);
            let before = world.durable();
            while world.durable() == before {
                assert!(
                    !(world.responses.is_empty() && world.requests.is_empty()),
                    "stream is stuck"
                );
                world.deliver_response();
                world.deliver_request();
            }
            reconnects += 1;
            assert!(reconnects < 20, "no progress");
        }
        assert!(reconnects > 3, "{reconnects}");
    }
}
