//! Tests with malformed or out-of-order messages, which must close the stream and change nothing.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Buf, BufMut, Bytes};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use higuma_model::message;
use higuma_testkit::poll_until;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::client::Grpc;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EncodeBuf, Encoder};

use super::*;
use crate::MAX_MESSAGE_BYTES;
use crate::hello::Hello;
use crate::proto::higuma::Commit;
use crate::proto::higuma::commit::{ResumeMode, Step};

const UP: &str = "/kuma.mesh.v1alpha1.KDSSyncService/ZoneToGlobalSync";
const DOWN: &str = "/kuma.mesh.v1alpha1.KDSSyncService/GlobalToZoneSync";

/// A codec that passes bytes through unchanged.
#[derive(Debug, Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let len = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(len)))
    }
}

/// Returns deterministic pseudorandom bytes.
fn noise(length: usize) -> Bytes {
    let mut state = 0x9e37_79b9_u32;
    let next = || {
        state ^= state << 13;
        state ^= state >> 17;
        state ^= state << 5;
        state.to_le_bytes()[0]
    };
    std::iter::repeat_with(next).take(length).collect::<Vec<_>>().into()
}

/// Sends raw messages and returns the status with which the server closes the stream.
async fn send_raw(node: &Node, path: &'static str, messages: Vec<Bytes>) -> Status {
    let mut grpc = Grpc::new(connect(node).await).max_encoding_message_size(usize::MAX);
    grpc.ready().await.unwrap();
    let (sender, queue) = mpsc::channel(1);
    let mut call = tonic::Request::new(ReceiverStream::new(queue));
    let position = Position { cluster: ZONE_STORE, epoch: 1, version: 2 };
    Hello::write("west", Some(position.cluster), Some(position), call.metadata_mut());
    let path = path.parse().unwrap();
    let mut responses = match grpc.streaming(call, path, RawCodec).await {
        Ok(responses) => responses.into_inner(),
        Err(status) => return status,
    };
    let sending = async {
        for message in messages {
            if sender.send(message).await.is_err() {
                break;
            }
        }
        // Keep the stream open so that the server decides how it closes.
        futures::future::pending::<()>().await;
    };
    let reading = async {
        loop {
            match responses.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Status::ok("stream closed by the server"),
                Err(status) => return status,
            }
        }
    };
    tokio::select! {
        () = sending => panic!("the send loop exited"),
        status = tokio::time::timeout(TIMEOUT, reading) => status.expect("the server should close the stream"),
    }
}

fn commit(step: Step, version: u64) -> Response {
    let at = Position { cluster: ZONE_STORE, epoch: 1, version };
    let commit = Commit { mode: ResumeMode::List.into(), ..Commit::at(at, step) };
    messages::commit_response(&up(), &commit, "1".to_owned())
}

fn encoded(response: &Response) -> Bytes {
    prost::Message::encode_to_vec(response).into()
}

#[tokio::test]
async fn global_survives_malformed_input() {
    let (global, _) = Store::new(global().latest());
    let before = global.state.borrow().clone();
    let node = Node::serve(&global, ANY_PORT).await;

    let mut socket = TcpStream::connect(&node.address).await.unwrap();
    // The peer may close the connection early.
    socket.write_all(&noise(100_000)).await.ok();
    let large = message!(Response {
        type_url: "Dataplane".to_owned(),
        removed_resources: vec!["x".repeat(500_000)],
    });
    let unknown = message!(Response { type_url: "Nothing".to_owned() });
    let incomplete = Commit { entries: 7, ..Commit::default() };
    let at = Position { cluster: ZONE_STORE, epoch: 1, version: 3 };
    let incomplete = Commit { entries: incomplete.entries, ..Commit::at(at, Step::Batch) };
    let incomplete = messages::commit_response(&up(), &incomplete, "2".to_owned());
    for (case, path, messages, expected) in [
        ("garbage response", UP, vec![noise(1000)], ""),
        ("garbage request", DOWN, vec![noise(1000)], ""),
        ("oversized response", UP, vec![noise(MAX_MESSAGE_BYTES + 1)], "too large"),
        ("oversized request", DOWN, vec![noise(MAX_MESSAGE_BYTES + 1)], "too large"),
        ("batch before the handshake", UP, vec![encoded(&commit(Step::Batch, 3))], "protocol"),
        ("mark before the handshake", UP, vec![encoded(&commit(Step::Mark, 3))], "protocol"),
        ("a commit without a step", UP, vec![encoded(&commit(Step::Unspecified, 3))], "protocol"),
        (
            "a batch with missing entries",
            UP,
            [commit(Step::Opening, 2), unknown, incomplete].iter().map(encoded).collect(),
            "entry count does not match",
        ),
        ("unterminated batch", UP, vec![encoded(&large); 50], "batch exceeded"),
    ] {
        let status = send_raw(&node, path, messages).await;
        assert_ne!(status.code(), tonic::Code::Ok, "{case}: {status}");
        assert!(status.message().contains(expected), "{case}: {status}");
        assert_eq!(*global.state.borrow(), before, "{case}");
    }

    let mut tasks = JoinSet::new();
    let (west, _) = Store::new(zone().latest());
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    wait_for_state(&mut states, |state| matches!(state, ClientState::Synced { .. })).await;
}

/// A global that repeats the same responses forever on every stream.
struct FakeGlobal {
    responses: Vec<Response>,
    calls: Arc<AtomicUsize>,
}

#[tonic::async_trait]
impl kuma::kds_sync_service_server::KdsSyncService for FakeGlobal {
    type GlobalToZoneSyncStream = BoxStream<'static, Result<Response, Status>>;
    type ZoneToGlobalSyncStream = BoxStream<'static, Result<Request, Status>>;

    async fn global_to_zone_sync(
        &self,
        call: tonic::Request<tonic::Streaming<Request>>,
    ) -> Result<tonic::Response<Self::GlobalToZoneSyncStream>, Status> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        // Keep the request stream open without reading it.
        let state = (call.into_inner(), self.responses.clone().into_iter().cycle());
        let endless = futures::stream::unfold(state, |(unread, mut responses)| async move {
            let response = responses.next()?;
            Some((Ok(response), (unread, responses)))
        });
        let mut response = tonic::Response::new(endless.boxed());
        crate::hello::write_position(None, response.metadata_mut());
        Ok(response)
    }

    async fn zone_to_global_sync(
        &self,
        _: tonic::Request<tonic::Streaming<Response>>,
    ) -> Result<tonic::Response<Self::ZoneToGlobalSyncStream>, Status> {
        panic!("the zone opened its stream before accepting the global")
    }
}

async fn serve_fake_global(
    tasks: &mut JoinSet<()>,
    responses: Vec<Response>,
) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let calls = Arc::new(AtomicUsize::new(0));
    let fake = FakeGlobal { responses, calls: calls.clone() };
    let service = kuma::kds_sync_service_server::KdsSyncServiceServer::new(fake)
        .accept_compressed(CompressionEncoding::Gzip)
        .max_encoding_message_size(usize::MAX);
    tasks.spawn(async move {
        let server = tonic::transport::Server::builder().add_service(service);
        server.serve_with_incoming(TcpListenerStream::new(listener)).await.unwrap();
    });
    (address, calls)
}

/// Returns a zone that has synced from the test global.
async fn synced_zone() -> Arc<Store> {
    let mut tasks = JoinSet::new();
    let (store, _) = Store::new(global().latest());
    let (west, _) = Store::new(zone().latest());
    let node = Node::serve(&store, ANY_PORT).await;
    let mut states = start_client(&mut tasks, &west, &[&node], no_reports());
    wait_for_state(&mut states, |state| matches!(state, ClientState::Synced { .. })).await;
    tasks.shutdown().await;
    west
}

async fn wait_for_error(config: Client, tasks: &mut JoinSet<()>, expected: &str) {
    let (adoption, task) = client(config).unwrap();
    tasks.spawn(task);
    let mut states = adoption.states();
    wait_for_state(&mut states, |state| {
        matches!(state, ClientState::Connecting { last_error: Some(e) } if e.contains(expected))
    })
    .await;
}

#[tokio::test]
async fn zone_survives_malformed_input() {
    let removal = |entry: &str, name: &str| {
        message!(Response {
            type_url: entry.to_owned(),
            removed_resources: vec![name.to_owned()],
            nonce: "1".to_owned(),
        })
    };
    let broken = message!(Response { type_url: Commit::TYPE.to_owned() });
    for (case, responses, expected) in [
        ("an empty commit", vec![broken], "malformed commit"),
        ("batch before the handshake", vec![commit(Step::Batch, 9)], "protocol"),
        ("endless removals", vec![removal("Mesh", &"x".repeat(200_000))], "batch exceeded"),
        ("oversized message", vec![removal("Mesh", &"x".repeat(MAX_MESSAGE_BYTES))], "too large"),
    ] {
        let west = synced_zone().await;
        let before = west.state.borrow().clone();
        let mut tasks = JoinSet::new();
        let (address, calls) = serve_fake_global(&mut tasks, responses).await;
        let config = Client { globals: vec![address], ..client_config(&west, &[], no_reports()) };
        wait_for_error(config, &mut tasks, expected).await;
        assert_eq!(*west.state.borrow(), before, "{case}");
        let call_count = async || calls.load(Ordering::Relaxed);
        poll_until("the zone reconnects", TIMEOUT, call_count, |calls| *calls > 1).await.unwrap();
        assert_eq!(*west.state.borrow(), before, "{case}");
    }
}

#[tokio::test]
async fn zone_survives_non_grpc_server() {
    let west = synced_zone().await;
    let before = west.state.borrow().clone();
    let mut tasks = JoinSet::new();
    let listener = TcpListener::bind(ANY_PORT).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // The peer may close the connection early.
            stream.write_all(&noise(100_000)).await.ok();
        }
    });
    let config = Client { globals: vec![address], ..client_config(&west, &[], no_reports()) };
    wait_for_error(config, &mut tasks, "").await;
    assert_eq!(*west.state.borrow(), before);
}

#[tokio::test]
async fn repeated_inventories_stay_bounded() {
    let mut sender = crate::Sender::new(to_west(), global().latest(), None);
    sender.advance().unwrap();
    let names = |n: usize| {
        let mut request = messages::subscription(&to_west(), "Mesh");
        request.initial_resource_versions =
            (0..1000).map(|i| (format!("m{n}-{i}."), "1".to_owned())).collect();
        request
    };
    for n in 0..50 {
        sender.receive(&names(n)).unwrap();
    }
    assert_eq!(sender.inventory_len(), 1000, "the last inventory of a kind wins");
}

#[tokio::test]
async fn rejects_messages_over_memory_limits() {
    let (global, _) = Store::new(global().latest());
    let node = Node::serve(&global, ANY_PORT).await;
    let inventory = |kind: &Kind, name: usize, version: usize| {
        let mut request = messages::subscription(&to_west(), kind.name());
        request.initial_resource_versions.insert("n".repeat(name), "1".repeat(version));
        Bytes::from(prost::Message::encode_to_vec(&request))
    };
    let inventories = to_west().kinds()[..4].iter().map(|kind| inventory(kind, 1, 9 << 20));
    let empty_entries = |count| Bytes::from([0x12, 0].repeat(count));
    for (case, path, messages, expected) in [
        ("a long name", DOWN, vec![inventory(&Kind::Mesh, 4 << 20, 1)], "too long"),
        ("inventories of several kinds", DOWN, inventories.collect(), "inventory is too large"),
        ("empty entries in one message", UP, vec![empty_entries(600_000)], "too large to decode"),
        ("empty entries in many messages", UP, vec![empty_entries(10_000); 6], "batch exceeded"),
    ] {
        let status = send_raw(&node, path, messages).await;
        assert!(status.message().contains(expected), "{case}: {status}");
    }
}
