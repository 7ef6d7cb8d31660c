//! Loopback addresses that are unique across tests and processes.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net;
use std::sync::{Mutex, PoisonError};

/// The sockets that reserve this process's addresses until it exits.
static RESERVED: Mutex<Vec<net::UnixListener>> = Mutex::new(Vec::new());

/// Reserves a new `127.x.y.z` address. The reservation is an abstract Unix socket, so it is
/// released however the process exits.
///
/// # Panics
/// Panics if all addresses are in use.
pub fn loopback() -> IpAddr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    // 127.0.0.0/16 and 127.77.0.0/16 are left for manual use and labs. Consecutive PIDs start 64
    // addresses apart.
    let first = u32::from_be_bytes([0, high, middle, low]).wrapping_mul(64);
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    for step in 0..1 << 22 {
        let [_, high, middle, low] = (first.wrapping_add(step)).to_be_bytes();
        let ip = Ipv4Addr::new(127, 128 + (high & 0x3f), middle, low);
        let name = format!("higuma-testkit-{ip}");
        let name = net::SocketAddr::from_abstract_name(name).expect("valid socket name");
        if let Ok(socket) = net::UnixListener::bind_addr(&name) {
            reserved.push(socket);
            return IpAddr::V4(ip);
        }
    }
    panic!("no free loopback address");
}

/// Returns a free TCP port on a new loopback address, for passing to a child process. Prefer port 0
/// if the test binds the listener itself.
///
/// # Panics
/// Panics if no port is free.
pub fn free_addr() -> SocketAddr {
    free_port(loopback())
}

/// Returns a free TCP port on `ip`. Unlike the kernel, it never returns the same port twice.
///
/// # Panics
/// Panics if no port is free.
pub fn free_port(ip: IpAddr) -> SocketAddr {
    static ALLOCATED: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind((ip, 0)).expect("a free port on loopback");
        let address = listener.local_addr().expect("a bound listener has an address");
        if ALLOCATED.lock().unwrap_or_else(PoisonError::into_inner).insert(address) {
            return address;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_loopback_and_can_be_bound() {
        let addr = free_addr();
        assert!(addr.ip().is_loopback() && addr.ip() != IpAddr::V4(Ipv4Addr::LOCALHOST), "{addr}");
        TcpListener::bind(addr).expect("still free");
    }

    #[test]
    fn ports_are_unique() {
        let ip = loopback();
        let mut ports: Vec<_> = (0..2_000).map(|_| free_port(ip)).collect();
        ports.sort();
        ports.dedup();
        assert_eq!(ports.len(), 2_000);
    }

    #[test]
    fn addresses_are_unique_across_threads() {
        let threads: Vec<_> = (0..8).map(|_| std::thread::spawn(loopback)).collect();
        let mut all: Vec<_> =
            threads.into_iter().map(|thread| thread.join().expect("joined")).collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 8);
    }
}
