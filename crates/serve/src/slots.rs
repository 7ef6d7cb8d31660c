//! The connection slots of one listener.
//!
//! A connection is *protected* while it carries an authenticated request and its client is within
//! its share. Every other connection is *evictable*, whatever it sends. When all slots are taken, or
//! too many connections are evictable, a new connection evicts one of the address that has the most.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::budget::{Budget, Permit};

/// Limits the memory that clients without a credential can hold.
const MAX_EVICTABLE: usize = 2048;

/// Only this many of the newest candidates are evicted, oldest first. The older ones can thus finish
/// their handshakes, even while many proxies keep reconnecting.
const EVICTION_WINDOW: usize = MAX_EVICTABLE / 2;

/// Returns the number of slots that can be protected. The rest let new clients authenticate.
pub(crate) fn protected_slots(capacity: usize) -> usize {
    capacity - capacity / 16
}

#[derive(Debug)]
pub(crate) struct Slots {
    capacity: usize,
    protected: Budget,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    used: usize,
    /// By address, oldest first. No inner map is empty.
    evictable: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    evictable_count: usize,
    last_position: u64,
}

impl Table {
    /// Frees a slot, preferring the new connection's own address in a tie. Returns `None` if all
    /// connections are protected.
    fn evict(&mut self, new: IpAddr) -> Option<()> {
        let rank = |address: &IpAddr, queue: &BTreeMap<_, _>| (queue.len(), *address == new);
        let highest = self.evictable.iter().map(|(address, queue)| rank(address, queue)).max()?;

        let mut candidates = Vec::new();
        for (address, queue) in &self.evictable {
            if rank(address, queue) == highest {
                candidates.extend(queue.keys().map(|position| (*position, *address)));
            }
        }
        let sheltered = candidates.len().saturating_sub(EVICTION_WINDOW);
        let (_, &mut (position, address), _) = candidates.select_nth_unstable(sheltered);

        self.dequeue(address, position)?.cancel();
        self.used -= 1;
        Some(())
    }

    fn enqueue(&mut self, address: IpAddr, evicted: &CancellationToken) -> u64 {
        self.last_position += 1;
        self.evictable_count += 1;
        self.evictable.entry(address).or_default().insert(self.last_position, evicted.clone());
        self.last_position
    }

    /// Returns `None` if the connection was already evicted.
    fn dequeue(&mut self, address: IpAddr, position: u64) -> Option<CancellationToken> {
        let queue = self.evictable.get_mut(&address)?;
        let removed = queue.remove(&position)?;
        if queue.is_empty() {
            self.evictable.remove(&address);
        }
        self.evictable_count -= 1;
        Some(removed)
    }
}

impl Slots {
    pub(crate) fn new(capacity: usize) -> Arc<Self> {
        let protected = Budget::new(protected_slots(capacity));
        Arc::new(Self { capacity, protected, table: Mutex::default() })
    }

    /// Acquires a slot for a connection from `ip`. Returns `None` if all slots are protected.
    pub(crate) fn acquire(self: &Arc<Self>, ip: IpAddr) -> Option<Arc<Slot>> {
        let address = eviction_group(ip);
        let mut table = self.table();
        if table.used >= self.capacity || table.evictable_count >= MAX_EVICTABLE {
            table.evict(address)?;
        }
        table.used += 1;
        let evicted = CancellationToken::new();
        let state = State {
            requests: 0,
            authenticated: 0,
            last_active: Instant::now(),
            position: table.enqueue(address, &evicted),
            protection: None,
        };
        Some(Arc::new(Slot { slots: self.clone(), address, evicted, state: state.into() }))
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// An IPv6 client controls a whole /64, which counts as one address.
pub(crate) fn network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip => ip,
    }
}

/// Any local user can connect from all of 127.0.0.0/8. With one connection from each of those, the host's own
/// address would always have the most, and lose each new connection to the next.
fn eviction_group(ip: IpAddr) -> IpAddr {
    let address = network(ip);
    if ip.to_canonical().is_loopback() { Ipv4Addr::LOCALHOST.into() } else { address }
}

/// The slot of one connection. Dropping it frees the slot.
#[derive(Debug)]
pub struct Slot {
    slots: Arc<Slots>,
    address: IpAddr,
    evicted: CancellationToken,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    requests: usize,
    /// Number of authenticated requests.
    authenticated: usize,
    last_active: Instant,
    /// Position in the eviction queue while the connection is unprotected.
    position: u64,
    protection: Option<Permit>,
}

impl Slot {
    /// Closes the connection.
    pub(crate) fn evict(&self) {
        self.evicted.cancel();
    }

    /// Returns the number of requests in progress.
    pub(crate) fn requests(&self) -> usize {
        self.state().requests
    }

    /// Resolves when the connection must close, such as when another has taken the slot.
    pub(crate) async fn evicted(&self) {
        self.evicted.cancelled().await;
    }

    /// Resolves when there has been no request for `timeout`.
    pub(crate) async fn idle_for(&self, timeout: Duration) {
        loop {
            match self.idle_since() {
                Some(since) if since.elapsed() >= timeout => return,
                Some(since) => sleep_until(since + timeout).await,
                // A connection that becomes idle during this sleep is noticed before its own
                // deadline.
                None => sleep_until(crate::coarse_deadline(timeout)).await,
            }
        }
    }

    fn idle_since(&self) -> Option<Instant> {
        let state = self.state();
        (state.requests == 0).then_some(state.last_active)
    }

    /// Starts a request, which lasts until the returned value is dropped.
    pub fn request(self: &Arc<Self>) -> Arc<RequestGuard> {
        self.state().requests += 1;
        Arc::new(RequestGuard {
            slot: self.clone(),
            authenticated: AtomicBool::new(false),
            authorization: OnceLock::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let position = self.state().position;
        let mut table = self.slots.table();
        if table.dequeue(self.address, position).is_some() {
            table.used -= 1;
        }
    }
}

/// A request in progress, including its response.
#[derive(Debug)]
pub struct RequestGuard {
    slot: Arc<Slot>,
    authenticated: AtomicBool,
    authorization: OnceLock<Authorization>,
}

/// Returns whether a client may still receive its response.
struct Authorization(Box<dyn Fn() -> bool + Send + Sync>);

impl fmt::Debug for Authorization {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Authorization")
    }
}

impl RequestGuard {
    /// Closes the connection if `is_authorized` returns false while the response waits for the client to read. It is
    /// called about once a second then. The response's body cannot notice a revocation, because it is not polled.
    pub fn require(&self, is_authorized: impl Fn() -> bool + Send + Sync + 'static) {
        self.authorization.get_or_init(|| Authorization(Box::new(is_authorized)));
    }

    pub(crate) fn is_authorized(&self) -> bool {
        self.authorization.get().is_none_or(|authorization| authorization.0())
    }

    /// Protects the connection from eviction during this request, if `client` is within its share.
    pub fn protect(&self, client: &Arc<str>) {
        self.protect_in(None, client);
    }

    /// Like [`Self::protect`], for a client that may belong to a [group](Budget::try_acquire_in).
    pub fn protect_in(&self, group: Option<&Arc<str>>, client: &Arc<str>) {
        let (slot, mut state) = (&self.slot, self.slot.state());
        state.authenticated += usize::from(!self.authenticated.swap(true, Ordering::Relaxed));
        if state.protection.is_none()
            && let Some(permit) = slot.slots.protected.try_acquire_in(group, client, 1)
            && slot.slots.table().dequeue(slot.address, state.position).is_some()
        {
            state.protection = Some(permit);
        }
    }

    /// Undoes [`Self::protect`].
    pub(crate) fn unprotect(&self) {
        let (slot, mut state) = (&self.slot, self.slot.state());
        state.authenticated -= usize::from(self.authenticated.swap(false, Ordering::Relaxed));
        if state.authenticated == 0 && state.protection.take().is_some() {
            state.position = slot.slots.table().enqueue(slot.address, &slot.evicted);
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.unprotect();
        let mut state = self.slot.state();
        state.requests -= 1;
        state.last_active = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IP_A: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1));
    const IP_B: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2));

    fn is_evicted(slot: &Slot) -> bool {
        slot.evicted.is_cancelled()
    }

    #[test]
    fn evicts_oldest_unprotected_connection_of_busiest_address() {
        let slots = Slots::new(4);
        let alone = slots.acquire(IP_B).unwrap();
        let many = [(); 3].map(|()| slots.acquire(IP_A).unwrap());
        let requests = many.each_ref().map(|slot| slot.request());
        requests[0].protect(&"web".into());
        let new = slots.acquire(IP_B).unwrap();
        assert_eq!(many.each_ref().map(|slot| is_evicted(slot)), [false, true, false]);
        assert!(!is_evicted(&alone));
        // Too late: it must not get its slot back.
        requests[1].protect(&"api".into());
        drop(requests);
        let another = slots.acquire(IP_A).unwrap();
        assert!(is_evicted(&many[2]), "the first was protected until just now");
        drop((many, new, alone, another));
        let table = slots.table();
        assert!(table.used == 0 && table.evictable.is_empty(), "{table:?}");
    }

    #[test]
    fn one_credential_cannot_lock_out_another_at_the_same_address() {
        let slots = Slots::new(64);
        let connect = |client: &str| {
            let request = slots.acquire(IP_A).unwrap().request();
            request.protect(&client.into());
            request
        };
        let mut greedy: Vec<_> = (0..100).map(|_| connect("greedy")).collect();
        let other = connect("web");
        greedy.extend((0..100).map(|_| connect("greedy")));
        assert!(!is_evicted(&other.slot));
        assert!(greedy[..52].iter().all(|request| !is_evicted(&request.slot)), "its own share");
    }

    #[test]
    fn limits_unauthenticated_connections_below_the_capacity() {
        let slots = Slots::new(65_536);
        let other = slots.acquire(IP_B).unwrap();
        let flood = Vec::from_iter((0..10_000).map(|_| slots.acquire(IP_A).unwrap()));

        assert!(!is_evicted(&other));
        assert_eq!(flood.iter().filter(|slot| !is_evicted(slot)).count(), MAX_EVICTABLE - 1);
        for survivors in [&flood[..1000], &flood[9000..]] {
            assert!(survivors.iter().all(|slot| !is_evicted(slot)));
        }
    }

    #[test]
    fn flood_from_many_addresses_leaves_a_new_client_time_to_authenticate() {
        let slots = Slots::new(100);
        let connect = |number: u32| slots.acquire(IpAddr::V4(number.into())).unwrap();
        let mut open = Vec::from_iter((0..1000).map(connect));
        for number in 1000..1100 {
            open.push(connect(number));
            assert!(!is_evicted(&open[1000]), "after {number}");
        }
    }

    #[test]
    fn local_user_cannot_lock_out_its_host_with_many_loopback_addresses() {
        for host in [IP_A, Ipv4Addr::LOCALHOST.into()] {
            let slots = Slots::new(65_536);
            let mut flood = Vec::new();
            for number in 0..3000 {
                let source = Ipv4Addr::from_bits(0x7f01_0000 + number);
                flood.push(slots.acquire(source.into()).unwrap());
            }

            let client = slots.acquire(host).unwrap();
            for _ in 0..1000 {
                flood.push(slots.acquire(host).unwrap());
            }
            assert!(!is_evicted(&client), "{host}");
        }
    }

    #[test]
    fn groups_addresses_by_network() {
        let [a, b, c] = ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1"];
        assert_eq!(network(a.parse().unwrap()), network(b.parse().unwrap()));
        assert_ne!(network(a.parse().unwrap()), network(c.parse().unwrap()));
        assert_eq!(network("::ffff:10.0.0.1".parse().unwrap()), IP_A);
    }
}
