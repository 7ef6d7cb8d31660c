//! Loopback addresses that no other test uses, whether it runs in this process or in another.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net;
use std::sync::{Mutex, PoisonError};

/// The addresses of this process, each with the socket that holds it until the process ends.
static HELD: Mutex<Vec<net::UnixListener>> = Mutex::new(Vec::new());

/// An address `127.x.y.z` that is the caller's alone until its process ends: each call gives another
/// one. An abstract Unix socket holds it, so it is free again whichever way the process ends.
///
/// # Panics
/// All of them are taken.
pub fn loopback() -> IpAddr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    // 127.0.… and 127.77.… stay free for people and their labs. Process ids differ most in their lowest
    // bits, so neighbours begin 64 addresses apart.
    let first = u32::from_be_bytes([0, high, middle, low]).wrapping_mul(64);
    let mut held = HELD.lock().unwrap_or_else(PoisonError::into_inner);
    for step in 0..1 << 22 {
        let [_, high, middle, low] = (first.wrapping_add(step)).to_be_bytes();
        let ip = Ipv4Addr::new(127, 128 + (high & 0x3f), middle, low);
        let name = format!("higuma-testkit-{ip}");
        let name = net::SocketAddr::from_abstract_name(name).expect("a short name");
        if let Ok(socket) = net::UnixListener::bind_addr(&name) {
            held.push(socket);
            return IpAddr::V4(ip);
        }
    }
    panic!("every loopback address is taken");
}

/// A free TCP port on an address of its own, for a process that is told where to listen. Where the
/// test binds the listener itself, port 0 is better.
///
/// # Panics
/// No port is free.
pub fn free_addr() -> SocketAddr {
    free_port(loopback())
}

/// A free TCP port on `ip`, each time another one: the kernel may give the same again as long as nobody listens.
///
/// # Panics
/// No port is free.
pub fn free_port(ip: IpAddr) -> SocketAddr {
    static GIVEN: Mutex<BTreeSet<SocketAddr>> = Mutex::new(BTreeSet::new());
    loop {
        let listener = TcpListener::bind((ip, 0)).expect("a free port on loopback");
        let address = listener.local_addr().expect("a bound listener has an address");
        if GIVEN.lock().unwrap_or_else(PoisonError::into_inner).insert(address) {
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
    fn no_port_is_given_twice() {
        let ip = loopback();
        let mut given: Vec<_> = (0..2_000).map(|_| free_port(ip)).collect();
        given.sort();
        given.dedup();
        assert_eq!(given.len(), 2_000);
    }

    #[test]
    fn no_two_tests_of_a_process_get_the_same_address() {
        let threads: Vec<_> = (0..8).map(|_| std::thread::spawn(loopback)).collect();
        let mut all: Vec<_> = threads.into_iter().map(|one| one.join().expect("joined")).collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), 8);
    }
}
