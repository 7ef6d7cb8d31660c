use std::net::SocketAddr;

use higuma_testkit::{free_addr, poll_until};
use tokio::io::{AsyncWriteExt as _, DuplexStream, Lines};
use tokio::net::{TcpListener, TcpStream};

use super::collector::MAX_QUEUE_BYTES;
use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A forwarder, and Envoy's end of its pipe.
struct Forwarder {
    pipe: DuplexStream,
    losses: Arc<Losses>,
    logs: AccessLogs,
}

impl Forwarder {
    fn start() -> Self {
        let ((pipe, reader), losses) = (tokio::io::duplex(64 << 10), Arc::<Losses>::default());
        let logs = AccessLogs(
            [forward(reader, losses.clone(), crate::host::DEFAULT_CAPABILITIES)]
                .into_iter()
                .collect(),
        );
        Self { pipe, losses, logs }
    }

    async fn write(&mut self, line: &str) {
        let line = format!("{line}\n");
        let written = timeout(TIMEOUT, self.pipe.write_all(line.as_bytes())).await;
        written.expect("the pipe is always read").unwrap();
    }

    /// Closes the pipe, as an exiting Envoy does.
    async fn stop(self) -> Arc<Losses> {
        drop(self.pipe);
        self.logs.flush().await;
        self.losses
    }
}

fn record(address: impl ToString, message: &str) -> String {
    serde_json::json!({"address": address.to_string(), "message": message}).to_string()
}

fn lost(losses: &Losses, loss: Loss) -> u64 {
    losses.lines.get_or_create(&loss.label()).get()
}

async fn wait_for_loss(losses: &Losses, loss: Loss, expected: u64) {
    let count = || std::future::ready(lost(losses, loss));
    poll_until(&format!("{loss:?}"), TIMEOUT, count, |count| *count == expected).await.unwrap();
}

async fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

struct Connection(Lines<BufReader<TcpStream>>);

impl Connection {
    async fn accept(listener: &TcpListener) -> Self {
        let (stream, _) = timeout(TIMEOUT, listener.accept()).await.expect("a connection").unwrap();
        Self(BufReader::new(stream).lines())
    }

    async fn line(&mut self) -> Option<String> {
        timeout(TIMEOUT, self.0.next_line()).await.expect("a line").unwrap()
    }
}

#[test]
fn parses_plain_and_json_messages() {
    let long = record(format!("{}:80", "x".repeat(MAX_ADDRESS_BYTES)), "a");
    for (line, expected) in [
        (
            r#"{"address":"a.example:1","message":"\"GET\" 200\n"}"#,
            Some(("a.example:1", "\"GET\" 200")),
        ),
        (r#"{"address":"[::1]:1","message":"a\nb:2 c\n"}"#, Some(("[::1]:1", "a\nb:2 c"))),
        (r#"{"address":"a:1","message":{"b":"\n"}}"#, Some(("a:1", r#"{"b":"\n"}"#))),
        (r#"{"message":{"b":1.50},"address":"a:1"}"#, Some(("a:1", r#"{"b":1.50}"#))),
        (r#"{"address":"a:1"}"#, Some(("a:1", "{}"))),
        (r#"{"address":"a","message":{}}"#, None),
        (r#"{"address":":80","message":{}}"#, None),
        (r#"{"address":"a:65536","message":{}}"#, None),
        ("a:1 unescaped", None),
        (&long, None),
    ] {
        let expected = expected.map(|(address, message)| (address, message.into()));
        assert_eq!(parse(line.as_bytes()), expected, "{line}");
    }
}

#[tokio::test]
async fn skips_invalid_lines_and_flushes_on_exit() {
    let ((listener, address), mut forwarder) = (listen().await, Forwarder::start());
    let name = format!("localhost:{}", address.port());
    // The excess of a long line must not be parsed as a record.
    let padding = "x".repeat(usize::try_from(MAX_LINE_BYTES).unwrap());
    for line in [padding + &record(&name, "long"), "nonsense".into(), record(&name, "valid")] {
        forwarder.write(&line).await;
    }
    forwarder.pipe.write_all(record(&name, "unterminated").as_bytes()).await.unwrap();
    let losses = forwarder.stop().await;
    let mut connection = Connection::accept(&listener).await;
    assert_eq!(
        (connection.line().await.as_deref(), connection.line().await),
        (Some("valid"), None)
    );
    assert_eq!([Loss::TooLong, Loss::Malformed].map(|loss| lost(&losses, loss)), [1, 1]);
}

#[tokio::test]
async fn queues_lines_until_collector_returns() {
    let (address, mut forwarder) = (free_addr(), Forwarder::start());
    // Each line takes 1 KiB with its line break.
    let (message, capacity) = (|number| format!("{number:01023}"), MAX_QUEUE_BYTES >> 10);
    for number in 0..capacity + 7 {
        forwarder.write(&record(address, &message(number))).await;
    }
    wait_for_loss(&forwarder.losses, Loss::QueueFull, 7).await;
    let listener = TcpListener::bind(address).await.unwrap();
    let mut connection = Connection::accept(&listener).await;
    for number in 0..capacity {
        assert_eq!(connection.line().await, Some(message(number)));
    }

    // The agent notices that the collector has closed, so it loses no line to that connection.
    connection.0.get_mut().shutdown().await.unwrap();
    assert_eq!(connection.line().await, None);
    forwarder.write(&record(address, "next")).await;
    assert_eq!(Connection::accept(&listener).await.line().await.as_deref(), Some("next"));
}

#[tokio::test]
async fn reconnects_to_hung_collector_without_delaying_others() {
    let ((hung, hung_address), (healthy, address)) = (listen().await, listen().await);
    let mut forwarder = Forwarder::start();
    // An odd length, so that the socket's buffer ends within a line.
    let message = |number: usize| format!("{number:09973}");
    for number in 0..1_000 {
        forwarder.write(&record(hung_address, &message(number))).await;
    }
    let _never_read = Connection::accept(&hung).await;
    forwarder.write(&record(address, "unaffected")).await;
    assert_eq!(Connection::accept(&healthy).await.line().await.as_deref(), Some("unaffected"));
    assert!(lost(&forwarder.losses, Loss::QueueFull) > 0);

    let mut connection = Connection::accept(&hung).await;
    forwarder.write(&record(hung_address, "resumed")).await;
    let mut lines = 0;
    while let Some(line) = connection.line().await.filter(|line| line != "resumed") {
        assert_eq!(line.len(), message(0).len(), "a torn line");
        lines += 1;
    }
    assert_eq!(lines, MAX_QUEUE_BYTES / (message(0).len() + 1));
}

#[tokio::test]
async fn limits_collectors_and_releases_idle_ones() {
    let ((listener, address), mut forwarder) = (listen().await, Forwarder::start());
    for _ in 0..MAX_COLLECTORS {
        forwarder.write(&record(free_addr(), "unreachable")).await;
    }
    forwarder.write(&record(address, "dropped")).await;
    wait_for_loss(&forwarder.losses, Loss::TooManyCollectors, 1).await;

    tokio::time::pause();
    tokio::time::advance(IDLE_TIMEOUT * 2).await;
    tokio::time::resume();
    wait_for_loss(&forwarder.losses, Loss::Undelivered, MAX_COLLECTORS as u64).await;
    forwarder.write(&record(address, "sent")).await;
    assert_eq!(Connection::accept(&listener).await.line().await.as_deref(), Some("sent"));
}

#[tokio::test]
async fn stops_although_collector_is_unreachable() {
    let mut forwarder = Forwarder::start();
    forwarder.write(&record(free_addr(), "unreachable")).await;
    let losses = timeout(TIMEOUT, forwarder.stop()).await.expect("flushing is bounded");
    wait_for_loss(&losses, Loss::Undelivered, 1).await;
}
