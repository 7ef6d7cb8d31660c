//! A GlobalToZoneSync stream: the sender's core between a zone's requests and this node's state.

use std::collections::VecDeque;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use higuma_model::ZoneRevocations;
use tonic::{Status, Streaming};

use super::{Global, Presence, stopping};
use crate::batch::Verdict;
use crate::hello::Hello;
use crate::inbox::{Compare, ZoneStream, Zones};
use crate::messages::{Request, Response};
use crate::wire::Direction;
use crate::{SendError, Sender, StreamState};

/// How long after a failed proof the next is asked for, while a stream is held.
const PROOF_RETRY: Duration = Duration::from_secs(2);

struct Down {
    global: Global,
    presence: Presence,
    requests: Streaming<Request>,
    sender: Sender,
    /// How many times the zone had been revoked when the stream opened.
    revocations: u64,
    out: VecDeque<Response>,
    told: Option<StreamState>,
    /// The rejections that were last published.
    rejected: Vec<Verdict>,
    compare: Compare,
    over: bool,
}

pub(super) fn stream(
    mut global: Global,
    hello: Hello,
    revocations: u64,
    presence: Presence,
    requests: Streaming<Request>,
) -> BoxStream<'static, Result<Response, Status>> {
    let direction = Direction::ToZone(hello.zone);
    let snapshot = global.snapshots.borrow_and_update().clone();
    let sender = Sender::new(direction, snapshot, hello.position).of_followed(hello.followed);
    let (out, compare) = (VecDeque::new(), Compare::default());
    presence.tell(ZoneStream::Comparable(compare.clone()));
    let down = Down {
        global,
        presence,
        requests,
        sender,
        revocations,
        out,
        told: None,
        rejected: Vec::new(),
        compare,
        over: false,
    };
    stream::unfold(down, Down::next).boxed()
}

impl Down {
    async fn next(mut self) -> Option<(Result<Response, Status>, Self)> {
        while !self.over {
            if let Some(response) = self.out.pop_front() {
                return Some((Ok(response), self));
            }
            match self.step().await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(status) => {
                    self.over = true;
                    self.global.complaints.say(
                        &self.presence.hello.zone,
                        &status,
                        "stream to zone ends",
                    );
                    return Some((Err(status), self));
                }
            }
        }
        None
    }

    /// Sends what there is to send, or waits for an input. False: the zone has left.
    async fn step(&mut self) -> Result<bool, Status> {
        self.global.still_admitted(&self.presence.hello)?;
        let zone = &self.presence.hello.zone;
        if ZoneRevocations::of(&self.global.snapshots.borrow(), zone).times != self.revocations {
            // The zone learns of revocations from the response headers.
            return Err(Status::unavailable("the zone's revocation list changed: reconnect"));
        }
        self.out.extend(self.sender.advance()?);
        self.tell();
        if !self.out.is_empty() {
            return Ok(true);
        }
        let (held, zones) = (self.sender.wants_proof(), self.global.zones.clone());
        tokio::select! {
            () = self.global.stop.cancelled() => return Err(stopping()),
            request = self.requests.message() => match request? {
                Some(request) => {
                    self.sender.receive(&request)?;
                    self.publish_acknowledgement()?;
                }
                None => return Ok(false),
            },
            changed = self.global.snapshots.changed() => {
                changed.map_err(|_| stopping())?;
                let snapshot = self.global.snapshots.borrow_and_update().clone();
                self.sender.offer(snapshot)?;
            }
            () = self.compare.asked() => self.sender.compare(),
            proved = prove(&*zones), if held => {
                if let Some(version) = proved {
                    self.sender.proved(version);
                }
            }
        }
        Ok(true)
    }

    fn publish_acknowledgement(&mut self) -> Result<(), Status> {
        let Some(version) = self.sender.acknowledged() else { return Ok(()) };
        if self.sender.has_only_unlisted_rejections() {
            return Err(Status::unavailable("the zone may reject more resources: reconnect"));
        }
        if self.rejected != self.sender.verdicts() {
            self.rejected = self.sender.verdicts().to_vec();
            self.presence.tell(ZoneStream::Refused(self.rejected.clone()));
        }
        self.presence.tell(ZoneStream::Acknowledged(version));
        Ok(())
    }

    /// What is new about how far the zone is.
    fn tell(&mut self) {
        let sender = &mut self.sender;
        if let Some(compared) = sender.compared() {
            self.presence.tell(ZoneStream::Compared(compared));
        }
        let state = sender.state();
        if self.told.as_ref() == Some(&state) {
            return;
        }
        self.presence.tell(ZoneStream::State(state.clone()));
        self.told = Some(state);
    }
}

/// A proof, or a pause before the next try.
async fn prove(zones: &dyn Zones) -> Option<u64> {
    let proved = zones.proof().await;
    if proved.is_none() {
        tokio::time::sleep(PROOF_RETRY).await;
    }
    proved
}

impl From<SendError> for Status {
    fn from(error: SendError) -> Self {
        match error {
            SendError::TooLarge { .. } | SendError::InventoryTooLarge(_) => {
                Self::resource_exhausted(error.to_string())
            }
            SendError::Replaced => Self::aborted(error.to_string()),
            SendError::Protocol(_) => Self::invalid_argument(error.to_string()),
        }
    }
}
