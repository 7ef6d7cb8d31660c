//! What there is for all clients, and how much of it one of them may take.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Places of one kind. A client, by its address, has a quarter of them at most.
#[derive(Debug)]
pub(crate) struct Shares {
    all: usize,
    of_one: usize,
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    all: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// One place, until it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    of: Arc<Shares>,
    client: IpAddr,
}

impl Shares {
    pub(crate) fn new(all: usize) -> Arc<Self> {
        Arc::new(Self { all, of_one: all.div_ceil(4), held: Mutex::default() })
    }

    /// None: all are taken, or all that this client may have.
    pub(crate) fn take(self: &Arc<Self>, client: IpAddr) -> Option<Share> {
        let client = network(client);
        let mut held = self.held();
        let of_client = held.by_client.get(&client).map_or(0, |count| *count);
        if held.all >= self.all || of_client >= self.of_one {
            return None;
        }
        held.all += 1;
        held.by_client.insert(client, of_client + 1);
        Some(Share { of: self.clone(), client })
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut held = self.of.held();
        held.all -= 1;
        let left = held.by_client.get(&self.client).map_or(0, |count| count - 1);
        match left {
            0 => held.by_client.remove(&self.client),
            left => held.by_client.insert(self.client, left),
        };
    }
}

/// Who has an IPv6 address has 2^64 of them.
pub(crate) fn network(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(client) => Ipv6Addr::from_bits(client.to_bits() >> 64 << 64).into(),
        client => client,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_takes_its_share_and_leaves_the_rest() {
        let shares = Shares::new(5);
        let client = |text: &str| text.parse::<IpAddr>().unwrap();
        let held = [(); 2].map(|()| shares.take(client("10.0.0.1")).unwrap());
        assert!(shares.take(client("::ffff:10.0.0.1")).is_none(), "the same client");
        let others = ["10.0.0.2", "2001:db8::1", "2001:db8::2"];
        let others = others.map(|other| shares.take(client(other)).unwrap());
        assert!(shares.take(client("10.0.0.3")).is_none(), "all are taken");
        drop(held);
        assert!(shares.take(client("2001:db8::3")).is_none(), "one network is one client");
        assert!(shares.take(client("10.0.0.1")).is_some());
        drop(others);
        assert!(shares.held().all == 0 && shares.held().by_client.is_empty());
    }
}
