//! What followers ask of their leader for their callers: writes over one stream, what waits in one
//! message; and for the readers that wait one read index after the other.

use std::collections::VecDeque;
use std::sync::Arc;

use anyhow::Context as _;
use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Request;

use crate::client::Client;
use crate::higuma::proto::propose_reply::Result as Reply;
use crate::higuma::proto::{ProposeMany, ProposedMany};
use crate::higuma::{Rpc, command, done};
use crate::load::Asks;

/// Messages under way on a stream, as a follower has them.
const UNDER_WAY_MAX: usize = 8;

struct Write {
    command: Bytes,
    answer: oneshot::Sender<Option<Reply>>,
}

/// One of the callers at a follower.
#[derive(Clone)]
pub(crate) struct Follower {
    writes: mpsc::Sender<Write>,
    reads: mpsc::Sender<oneshot::Sender<()>>,
    /// End with the last of its callers.
    _drivers: Arc<JoinSet<()>>,
    unique: u64,
}

/// As many clients as there are, of followers that have one stream each.
pub(crate) fn clients(rpc: Vec<Rpc>, followers: usize) -> Vec<Follower> {
    let count = rpc.len();
    let followers: Vec<Follower> = rpc.into_iter().take(followers).map(follower).collect();
    let clients = (0..count).map(|number| Follower {
        unique: (1 << 61) | (u64::try_from(number).unwrap_or_default() << 32),
        ..followers[number % followers.len()].clone()
    });
    clients.collect()
}

fn follower(rpc: Rpc) -> Follower {
    let (writes, written) = mpsc::channel(1024);
    let (reads, asked) = mpsc::channel(1024);
    let mut drivers = JoinSet::new();
    // What broke is told to whoever waits for an answer: it gets none.
    let reader = rpc.clone();
    drivers.spawn(async move { drop(answer(reader, asked).await) });
    drivers.spawn(async move { drop(carry(rpc, written).await) });
    Follower { writes, reads, _drivers: Arc::new(drivers), unique: 0 }
}

/// One question for all who had asked before it was put.
async fn answer(
    mut rpc: Rpc,
    mut asked: mpsc::Receiver<oneshot::Sender<()>>,
) -> anyhow::Result<()> {
    let mut waiting = Vec::new();
    while asked.recv_many(&mut waiting, 1024).await > 0 {
        rpc.call(Asks::Read, 0).await?;
        for reader in waiting.drain(..) {
            let _ = reader.send(());
        }
    }
    Ok(())
}

async fn carry(mut rpc: Rpc, mut writes: mpsc::Receiver<Write>) -> anyhow::Result<()> {
    let (messages, stream) = mpsc::channel(UNDER_WAY_MAX);
    let request: Request<_> = rpc.stamped(ReceiverStream::new(stream));
    let mut replies = rpc.raft.propose_stream(request).await?.into_inner();
    let mut waiting = VecDeque::new();
    loop {
        tokio::select! {
            reply = replies.message() => {
                let ProposedMany { replies } = reply?.context("the stream ended")?;
                let answers: Vec<oneshot::Sender<_>> = waiting.pop_front().unwrap_or_default();
                for (answer, reply) in answers.into_iter().zip(replies) {
                    let _ = answer.send(reply.result);
                }
            }
            Some(Write { command, answer }) = writes.recv(), if waiting.len() < UNDER_WAY_MAX => {
                let (mut commands, mut answers) = (vec![command], vec![answer]);
                while let Ok(Write { command, answer }) = writes.try_recv() {
                    commands.push(command);
                    answers.push(answer);
                }
                messages.send(ProposeMany { commands }).await?;
                waiting.push_back(answers);
            }
        }
    }
}

impl Client for Follower {
    async fn call(&mut self, asks: Asks, key: u32) -> anyhow::Result<()> {
        if asks == Asks::Read {
            let (answer, answered) = oneshot::channel();
            self.reads.send(answer).await.ok().context("the leader does not answer")?;
            return answered.await.context("the leader does not answer");
        }
        self.unique += 1;
        let (answer, answered) = oneshot::channel();
        let command = command(key, self.unique)?;
        self.writes.send(Write { command, answer }).await.ok().context("the stream broke")?;
        done(answered.await.context("the stream broke")?)
    }
}
