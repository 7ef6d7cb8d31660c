//! A concurrency limit with a per-client cap.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A pool of permits, of which one client address may hold at most a quarter.
#[derive(Debug)]
pub(crate) struct Limiter {
    max_total: usize,
    max_per_client: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_client: HashMap<IpAddr, usize>,
}

/// A permit that is released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limiter: Arc<Limiter>,
    client: IpAddr,
}

impl Limiter {
    pub(crate) fn new(max_total: usize) -> Arc<Self> {
        Arc::new(Self { max_total, max_per_client: max_total.div_ceil(4), usage: Mutex::default() })
    }

    /// Returns `None` if the total or per-client limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, client: IpAddr) -> Option<Permit> {
        let client = client_key(client);
        let mut usage = self.usage();
        let in_use = usage.by_client.get(&client).map_or(0, |count| *count);
        if usage.total >= self.max_total || in_use >= self.max_per_client {
            return None;
        }
        usage.total += 1;
        usage.by_client.insert(client, in_use + 1);
        Some(Permit { limiter: self.clone(), client })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = self.limiter.usage();
        usage.total -= 1;
        let remaining = usage.by_client.get(&self.client).map_or(0, |count| count - 1);
        match remaining {
            0 => usage.by_client.remove(&self.client),
            remaining => usage.by_client.insert(self.client, remaining),
        };
    }
}

/// Groups IPv6 addresses by /64, since one client typically controls the entire prefix.
pub(crate) fn client_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(client) => Ipv6Addr::from_bits(client.to_bits() >> 64 << 64).into(),
        client => client,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_total_and_per_client_limits() {
        let limiter = Limiter::new(5);
        let client = |text: &str| text.parse::<IpAddr>().unwrap();
        let permits = [(); 2].map(|()| limiter.try_acquire(client("10.0.0.1")).unwrap());
        assert!(
            limiter.try_acquire(client("::ffff:10.0.0.1")).is_none(),
            "IPv4-mapped address is the same client"
        );
        let others = ["10.0.0.2", "2001:db8::1", "2001:db8::2"];
        let others = others.map(|other| limiter.try_acquire(client(other)).unwrap());
        assert!(limiter.try_acquire(client("10.0.0.3")).is_none(), "total limit reached");
        drop(permits);
        assert!(limiter.try_acquire(client("2001:db8::3")).is_none(), "a /64 counts as one client");
        assert!(limiter.try_acquire(client("10.0.0.1")).is_some());
        drop(others);
        assert!(limiter.usage().total == 0 && limiter.usage().by_client.is_empty());
    }
}
