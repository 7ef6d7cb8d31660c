//! Emulation of a follower that forwards requests to the leader. It batches writes on one stream
//! and shares each read index request among the waiting readers.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use super::client::Client;
use super::higuma::proto::propose_reply::Result as Reply;
use super::higuma::proto::{ProposeMany, ProposedMany};
use super::higuma::{Rpc, check_applied, command};
use super::load::Op;

/// Maximum in-flight messages per stream, as in a real follower.
const MAX_IN_FLIGHT: usize = 8;

struct Write {
    command: Bytes,
    responder: oneshot::Sender<Option<Reply>>,
}

/// A client of an emulated follower.
#[derive(Clone)]
pub(crate) struct Follower {
    writes: mpsc::Sender<Write>,
    reads: mpsc::Sender<oneshot::Sender<()>>,
    /// Forwarding tasks, aborted when the last client is dropped.
    _drivers: Arc<JoinSet<()>>,
    unique: u64,
}

/// Creates one client per entry of `rpc`, spread over `followers` streams.
pub(crate) fn clients(rpc: Vec<Rpc>, followers: usize) -> Vec<Follower> {
    let count = rpc.len();
    let followers: Vec<Follower> = rpc.into_iter().take(followers).map(follower).collect();
    let clients = (0..count).map(|index| Follower {
        unique: (1 << 61) | (u64::try_from(index).unwrap_or_default() << 32),
        ..followers[index % followers.len()].clone()
    });
    clients.collect()
}

fn follower(rpc: Rpc) -> Follower {
    let (writes, write_queue) = mpsc::channel(1024);
    let (reads, read_queue) = mpsc::channel(1024);
    let mut drivers = JoinSet::new();
    // Errors reach the callers as closed response channels.
    let reader = rpc.clone();
    drivers.spawn(async move { drop(forward_reads(reader, read_queue).await) });
    drivers.spawn(async move { drop(forward_writes(rpc, write_queue).await) });
    Follower { writes, reads, _drivers: Arc::new(drivers), unique: 0 }
}

/// Sends one read index request for all readers that were queued before it.
async fn forward_reads(
    mut rpc: Rpc,
    mut read_queue: mpsc::Receiver<oneshot::Sender<()>>,
) -> anyhow::Result<()> {
    let mut waiting = Vec::new();
    while read_queue.recv_many(&mut waiting, 1024).await > 0 {
        rpc.call(Op::Read, 0).await?;
        for reader in waiting.drain(..) {
            let _ = reader.send(());
        }
    }
    Ok(())
}

async fn forward_writes(mut rpc: Rpc, mut writes: mpsc::Receiver<Write>) -> anyhow::Result<()> {
    let (messages, stream) = mpsc::channel(MAX_IN_FLIGHT);
    let request: Request<_> = rpc.peer_request(ReceiverStream::new(stream));
    let mut replies = rpc.raft.propose_stream(request).await?.into_inner();
    let mut waiting = VecDeque::new();
    loop {
        tokio::select! {
            reply = replies.message() => {
                let ProposedMany { replies } = reply?.context("stream closed")?;
                let responders: Vec<oneshot::Sender<_>> = waiting.pop_front().unwrap_or_default();
                for (responder, reply) in responders.into_iter().zip(replies) {
                    let _ = responder.send(reply.result);
                }
            }
            Some(Write { command, responder }) = writes.recv(), if waiting.len() < MAX_IN_FLIGHT => {
                let (mut commands, mut responders) = (vec![command], vec![responder]);
                while let Ok(Write { command, responder }) = writes.try_recv() {
                    commands.push(command);
                    responders.push(responder);
                }
                messages.send(ProposeMany { commands }).await?;
                waiting.push_back(responders);
            }
        }
    }
}

impl Client for Follower {
    async fn call(&mut self, op: Op, key: u32) -> anyhow::Result<()> {
        if op == Op::Read {
            let (responder, response) = oneshot::channel();
            self.reads.send(responder).await.ok().context("read index request failed")?;
            return response.await.context("read index request failed");
        }
        self.unique += 1;
        let (responder, response) = oneshot::channel();
        let command = command(key, self.unique)?;
        self.writes
            .send(Write { command, responder })
            .await
            .ok()
            .context("proposal stream failed")?;
        check_applied(response.await.context("proposal stream failed")?)
    }
}
