//! Datagrams to a name server that listens.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use higuma_dns::{NameTable, QueryCounts, Sockets, serve};
use higuma_model::testing::{snapshot, vip};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Longer than a machine that is busy takes.
const PATIENCE: Duration = Duration::from_secs(10);

/// `web.mesh`, type A, under the id 0xbea4.
const QUESTION: &[u8] = b"\xbe\xa4\x01\0\0\x01\0\0\0\0\0\0\x03web\x04mesh\0\0\x01\0\x01";

/// A client of a server that nobody else asks.
static CLIENT: LazyLock<Mutex<UdpSocket>> = LazyLock::new(|| {
    let (told, listens) = std::sync::mpsc::channel::<SocketAddr>();
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let address = (Ipv4Addr::LOCALHOST, 0);
            let udp = tokio::net::UdpSocket::bind(address).await.expect("a socket");
            let tcp = tokio::net::TcpListener::bind(address).await.expect("a socket");
            told.send(udp.local_addr().expect("an address")).expect("somebody waits");
            let state = snapshot([vip("web.mesh", Ipv4Addr::new(240, 0, 0, 1), "east", 1)]);
            let (_names, table) = watch::channel(Arc::new(NameTable::of(&state)));
            let (counts, stop) = (QueryCounts::default(), CancellationToken::new());
            serve(Sockets { udp, tcp }, table, None, counts, stop).await.expect("it serves");
        });
    });
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket.connect(listens.recv().expect("it listens")).expect("a server");
    socket.set_read_timeout(Some(PATIENCE)).expect("a limit");
    Mutex::new(socket)
});

/// Any datagram; then the next question is answered all the same.
pub fn dns(data: &[u8]) {
    let client = CLIENT.lock().unwrap_or_else(PoisonError::into_inner);
    // One that is too long for a datagram is not sent.
    let _ = client.send(data);
    client.send(QUESTION).expect("a question is sent");
    let mut answer = [0; 4096];
    loop {
        let length = client.recv(&mut answer).expect("the name server answers");
        // Others are to `data`, which may be a question, too.
        if answer[..2] == QUESTION[..2] && answer[..length].ends_with(&[240, 0, 0, 1]) {
            return;
        }
    }
}
