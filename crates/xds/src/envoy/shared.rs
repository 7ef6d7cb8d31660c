//! Messages that many proxies have in common, encoded once.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use higuma_model::spec::Protocol;
use higuma_policy::TrafficPlan;

use super::cluster::ClusterTimes;
use super::http::Weighted;
use crate::config::Encoded;
use crate::plan::Address;
use crate::world::Terms;

/// What a message is made of: equal parts of plans have one message. So nothing may stand in it that equality does not
/// see, such as the policy that set a value.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Part {
    Cluster(Box<SubsetCluster>),
    Listener(Address, KnownOutbound),
    Route(KnownOutbound),
    Filter(KnownOutbound),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct SubsetCluster {
    pub(super) name: Arc<str>,
    pub(super) service: Arc<str>,
    pub(super) terms: Terms,
    pub(super) sni: Option<String>,
    pub(super) times: ClusterTimes,
}

/// What the listener and the route of an outbound say beside where it listens.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Outbound {
    pub(super) service: Arc<str>,
    pub(super) asked: Arc<str>,
    pub(super) protocol: Option<Protocol>,
    pub(super) traffic: TrafficPlan,
    pub(super) clusters: Arc<[Weighted]>,
    pub(super) ecds: bool,
}

/// An outbound that `Shared` gave out: two that are equal are one in memory, so that the address tells them apart.
#[derive(Debug, Clone)]
pub(super) struct KnownOutbound(Arc<Outbound>);

impl Deref for KnownOutbound {
    type Target = Outbound;

    fn deref(&self) -> &Outbound {
        &self.0
    }
}

impl PartialEq for KnownOutbound {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for KnownOutbound {}

impl Hash for KnownOutbound {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Arc::as_ptr(&self.0).hash(state);
    }
}

/// The messages that somebody has, by what they were made of.
#[derive(Default)]
pub(crate) struct Shared(Mutex<Known>);

#[derive(Default)]
struct Known {
    messages: HashMap<Part, (Arc<str>, Weak<Encoded>)>,
    /// Those of the parts.
    outbounds: HashSet<Arc<Outbound>>,
    /// So many messages were in use when it was last looked.
    used: usize,
}

/// Messages that nobody has any more are forgotten when there are so many more than were in use, or as many again.
const FORGOTTEN_AT: usize = 1024;

impl Shared {
    pub(super) fn outbound(&self, outbound: Outbound) -> KnownOutbound {
        let mut known = self.known();
        if let Some(found) = known.outbounds.get(&outbound) {
            return KnownOutbound(found.clone());
        }
        let new = Arc::new(outbound);
        known.outbounds.insert(new.clone());
        KnownOutbound(new)
    }

    /// The message of a part with its name, made where nobody has it.
    pub(super) fn get(
        &self,
        part: Part,
        make: impl FnOnce() -> (Arc<str>, Arc<Encoded>),
    ) -> (Arc<str>, Arc<Encoded>) {
        let find = |known: &Known| {
            let (name, message) = known.messages.get(&part)?;
            Some((name.clone(), message.upgrade()?))
        };
        if let Some(found) = find(&self.known()) {
            return found;
        }
        let made = make();
        let mut known = self.known();
        // Another proxy may have been quicker.
        if let Some(found) = find(&known) {
            return found;
        }
        if known.messages.len() >= known.used + known.used.max(FORGOTTEN_AT) {
            known.messages.retain(|_, (_, message)| message.strong_count() > 0);
            known.used = known.messages.len();
            known.outbounds.retain(|outbound| Arc::strong_count(outbound) > 1);
        }
        known.messages.insert(part, (made.0.clone(), Arc::downgrade(&made.1)));
        made
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Shared(..)")
    }
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::envoy::config::cluster::v3::Cluster;

    use super::*;
    use crate::config::Uses;

    #[test]
    fn what_nobody_has_is_forgotten() {
        let shared = Shared::default();
        let get = |at: usize| {
            let name = Arc::<str>::from(at.to_string());
            let route = shared.outbound(Outbound {
                service: name.clone(),
                asked: name.clone(),
                protocol: None,
                traffic: TrafficPlan::outbound(true),
                clusters: Arc::new([]),
                ecds: true,
            });
            let make = || (name, Encoded::new(Cluster::default(), Uses::default()));
            shared.get(Part::Route(route), make).1
        };
        let kept: Vec<_> = (0..FORGOTTEN_AT).map(get).collect();
        for at in FORGOTTEN_AT..10 * FORGOTTEN_AT {
            drop(get(at));
        }
        assert!(shared.known().messages.len() <= 2 * FORGOTTEN_AT);
        assert!(shared.known().outbounds.len() <= 2 * FORGOTTEN_AT);
        assert!(kept.iter().enumerate().all(|(at, message)| Arc::ptr_eq(message, &get(at))));
    }
}
