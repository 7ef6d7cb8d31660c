//! Fuzz target that sends datagrams to a running name server.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use higuma_dns::{NameTable, QueryCounts, Sockets, serve};
use higuma_model::testing::{snapshot, vip};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(10);

/// An A query for `web.mesh` with ID 0xbea4.
const PROBE_QUERY: &[u8] = b"\xbe\xa4\x01\0\0\x01\0\0\0\0\0\0\x03web\x04mesh\0\0\x01\0\x01";

/// A socket connected to a dedicated server.
static CLIENT: LazyLock<Mutex<UdpSocket>> = LazyLock::new(|| {
    let (address_tx, address_rx) = std::sync::mpsc::channel::<SocketAddr>();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("build runtime").block_on(async {
            let address = (Ipv4Addr::LOCALHOST, 0);
            let udp = tokio::net::UdpSocket::bind(address).await.expect("bind UDP");
            let tcp = tokio::net::TcpListener::bind(address).await.expect("bind TCP");
            address_tx.send(udp.local_addr().expect("local address")).expect("send address");
            let state = snapshot([vip("web.mesh", Ipv4Addr::new(240, 0, 0, 1), "east", 1)]);
            let (_names, table) = watch::channel(Arc::new(NameTable::from_snapshot(&state, &[])));
            let (counts, stop) = (QueryCounts::default(), CancellationToken::new());
            serve(Sockets { udp, tcp }, table, None, counts, stop).await.expect("serve DNS");
        });
    });
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind client");
    socket.connect(address_rx.recv().expect("receive address")).expect("connect");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    Mutex::new(socket)
});

/// Sends an arbitrary datagram and checks that the server still answers a valid query.
pub fn dns(data: &[u8]) {
    let client = CLIENT.lock().unwrap_or_else(PoisonError::into_inner);
    // Sending fails if the input exceeds the maximum datagram size.
    let _ = client.send(data);
    client.send(PROBE_QUERY).expect("send query");
    let mut answer = [0; 4096];
    loop {
        let length = client.recv(&mut answer).expect("receive response");
        // Skip any response to `data`, which may also be a valid query.
        if answer[..2] == PROBE_QUERY[..2] && answer[..length].ends_with(&[240, 0, 0, 1]) {
            return;
        }
    }
}
