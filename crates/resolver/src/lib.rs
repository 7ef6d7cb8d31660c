//! Resolves the host names of control planes with the system's resolver.
//!
//! While the first name server is down, each lookup takes 5 s, which is longer than a connection may
//! take. A lookup therefore outlives its caller, and a later call uses its answer.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

/// How long a caller waits for a lookup if an earlier one has succeeded.
const STALE_ANSWER_DELAY: Duration = Duration::from_millis(500);

/// Every name that was resolved. They come from flags and from the membership, so there are few.
static HOSTS: Mutex<BTreeMap<String, watch::Sender<Host>>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Host {
    is_lookup_running: bool,
    /// The answer of the latest lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// The error of the latest lookup, if it failed.
    error: Option<String>,
}

/// Returns the addresses of `host`, which is a name or an IP address without brackets. If the lookup
/// takes over 500 ms, it returns the previous answer, or else keeps waiting. Cancel safe.
///
/// # Errors
/// Fails if the lookup does.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }

    let state = {
        let mut hosts = HOSTS.lock().unwrap_or_else(PoisonError::into_inner);
        hosts.entry(host.to_owned()).or_default().clone()
    };
    let host = host.to_owned();
    let lookup = move || Ok((host, 0).to_socket_addrs()?.collect());

    let mut addresses = resolve_with(&state, lookup).await?;
    for address in &mut addresses {
        address.set_port(port);
    }
    Ok(addresses)
}

async fn resolve_with(
    state: &watch::Sender<Host>,
    lookup: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut updates = state.subscribe();
    start_lookup(state, lookup)?;

    let is_finished = |host: &Host| !host.is_lookup_running;
    let is_slow =
        tokio::time::timeout(STALE_ANSWER_DELAY, updates.wait_for(is_finished)).await.is_err();
    let previous = state.borrow().addresses.clone();
    if is_slow && !previous.is_empty() {
        return Ok(previous);
    }

    // Another caller may start the next lookup before this one sees the answer.
    let has_answer = |host: &Host| is_finished(host) || !host.addresses.is_empty();
    let host = updates.wait_for(has_answer).await.map_err(io::Error::other)?;
    match &host.error {
        Some(error) => Err(io::Error::other(error.clone())),
        None => Ok(host.addresses.clone()),
    }
}

/// Starts `lookup` unless one is running. It gets its own thread, because Tokio's blocking pool
/// would delay the exit of the process.
fn start_lookup(
    state: &watch::Sender<Host>,
    lookup: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<()> {
    let is_first =
        state.send_if_modified(|host| !std::mem::replace(&mut host.is_lookup_running, true));
    if !is_first {
        return Ok(());
    }

    let sender = state.clone();
    let spawned = std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
        let result = lookup();
        sender.send_modify(|host| host.finish_lookup(result));
    });
    if spawned.is_err() {
        state.send_modify(|host| host.is_lookup_running = false);
    }
    spawned.map(drop)
}

impl Host {
    fn finish_lookup(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.is_lookup_running = false;
        match result {
            Ok(addresses) => {
                self.addresses = addresses;
                self.error = None;
            }
            Err(error) => self.error = Some(error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn answer(last_byte: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([10, 0, 0, last_byte], 0))]
    }

    #[tokio::test]
    async fn slow_lookup_serves_later_callers() {
        let state = watch::Sender::default();
        let (first_tx, first_rx) = mpsc::channel();
        let first = resolve_with(&state, move || first_rx.recv().map_err(io::Error::other));
        tokio::time::timeout(2 * STALE_ANSWER_DELAY, first).await.expect_err("no answer is known");

        first_tx.send(answer(1)).unwrap();
        state.subscribe().wait_for(|host: &Host| !host.is_lookup_running).await.unwrap();

        let (_second_tx, second_rx) = mpsc::channel();
        let second = resolve_with(&state, move || second_rx.recv().map_err(io::Error::other));
        assert_eq!(second.await.unwrap(), answer(1));
    }

    #[tokio::test]
    async fn first_caller_gets_error_and_next_one_retries() {
        let state = watch::Sender::default();

        let failed = resolve_with(&state, || Err(io::Error::other("no such host"))).await;
        assert_eq!(failed.unwrap_err().to_string(), "no such host");

        assert_eq!(resolve_with(&state, || Ok(answer(2))).await.unwrap(), answer(2));
    }

    #[tokio::test]
    async fn resolves_with_system_resolver() {
        let addresses = resolve("localhost", 5684).await.unwrap();

        assert!(addresses.contains(&SocketAddr::from(([127, 0, 0, 1], 5684))), "{addresses:?}");
    }
}
