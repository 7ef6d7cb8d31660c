//! Client tests against servers that respond, disconnect or stall.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::testing::StubCluster;

/// The server's behavior on one connection.
#[derive(Clone, Copy)]
enum Behavior {
    Respond(&'static str),
    /// Reads the request and closes the connection.
    Close,
    /// Reads the request and never responds.
    Stall,
}

const FOUND: &str = "HTTP/1.1 200 OK\r\nx-higuma-version: 9\r\netag: \"7\"\r\n\
    content-length: 12\r\n\r\n{\"name\":\"a\"}";

async fn serve(behavior: Vec<Behavior>) -> (Client, JoinSet<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut streams = Vec::new();
        for behavior in behavior {
            let (mut stream, _) = listener.accept().await.unwrap();
            read_request(&mut stream).await;
            match behavior {
                Behavior::Respond(text) => stream.write_all(text.as_bytes()).await.unwrap(),
                Behavior::Close => continue,
                Behavior::Stall => {}
            }
            streams.push(stream);
        }
        drop(listener);
        std::future::pending::<()>().await;
    });
    let client = Client::new(Arc::new(StubCluster::new(address)), "global-1");
    (client.with_timeout(Duration::from_millis(200)), tasks)
}

async fn read_request(stream: &mut TcpStream) {
    let mut read = Vec::new();
    while !read.windows(4).any(|window| window == b"\r\n\r\n") {
        let mut bytes = [0; 1024];
        match stream.read(&mut bytes).await.unwrap() {
            0 => return,
            count => read.extend_from_slice(&bytes[..count]),
        }
    }
}

#[tokio::test]
async fn parses_version_etag_and_body() {
    let (mut client, _tasks) = serve(vec![Behavior::Respond(FOUND)]).await;
    let response = client.call(Call::get("/meshes/a")).await.unwrap();
    assert_eq!((response.status, response.version, response.etag), (200, Some(9), Some(7)));
    assert_eq!(response.body["name"], "a");
}

#[tokio::test]
async fn failure_after_send_is_unknown_and_reconnects() {
    let (mut client, _tasks) =
        serve(vec![Behavior::Close, Behavior::Stall, Behavior::Respond(FOUND)]).await;
    for _ in 0..2 {
        let outcome = write_outcome(client.call(Call::put("/meshes/a", Value::Null)).await);
        assert!(matches!(outcome, Outcome::Unknown { .. }), "{outcome:?}");
    }
    client = client.with_timeout(CALL_TIMEOUT);
    assert!(client.call(Call::get("/meshes/a")).await.unwrap().is_success());
}

#[tokio::test]
async fn unsent_write_is_rejected() {
    let (mut client, tasks) = serve(vec![]).await;
    // The listener is dropped with its task.
    drop(tasks);
    tokio::task::yield_now().await;
    let outcome = write_outcome(client.call(Call::put("/meshes/a", Value::Null)).await);
    assert!(matches!(outcome, Outcome::Rejected { .. }), "{outcome:?}");
}

#[test]
fn maps_status_codes_to_outcomes() {
    struct Case(u16, &'static str, &'static str);
    for Case(status, write, read) in [
        Case(200, "done", "done"),
        Case(201, "done", "done"),
        Case(400, "rejected", "rejected"),
        Case(404, "rejected", "done"),
        Case(409, "rejected", "rejected"),
        Case(412, "rejected", "rejected"),
        Case(500, "unknown", "rejected"),
        Case(503, "rejected", "rejected"),
        Case(504, "unknown", "rejected"),
    ] {
        let response =
            ApiResponse { status, version: None, etag: None, replayed: false, body: Value::Null };
        let name = |outcome| match outcome {
            Outcome::Done { .. } => "done",
            Outcome::Rejected { .. } => "rejected",
            Outcome::Unknown { .. } => "unknown",
        };
        assert_eq!(name(write_outcome(Ok(response.clone()))), write, "write with status {status}");
        assert_eq!(name(read_outcome(Ok(response))), read, "read with status {status}");
    }
}
