//! The zone's end over tonic: one connection to one of the global's nodes, both streams on it.
//!
//! The upward stream opens only when the global's history is accepted: a fenced zone sends
//! nothing up. Whatever ends one stream ends the connection; the next address is tried after a
//! bounded, jittered pause, and both streams resume.

mod adopt;
mod dial;
mod down;
mod owned;
mod report;
mod up;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::{ClusterId, Kind, Snapshot};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use crate::inbox::{ZoneEnd, ZoneReport};
use crate::proto::kuma::mesh::v1alpha1::kds_sync_service_client::KdsSyncServiceClient;
use crate::server::MAX_MESSAGE_BYTES;
use crate::{Fence, Mutant};
pub use adopt::{AdoptError, Adoption, LookError};
use adopt::{Looker, Order};
pub use dial::BadAddress;
use dial::{Backoff, Dialer};

/// How long a fenced zone stays with a node before it asks another: what fenced it needs an
/// operator, and the node shows it meanwhile.
const FENCED_PAUSE: Duration = Duration::from_secs(30);

/// How long until a fenced zone looks again whether the global has the policies that it has.
const LOOK_PAUSE: Duration = Duration::from_secs(10);

/// A node that has brought this zone nothing in this time lags, or has lost its cluster: another
/// one is tried. A batch of 2 MiB takes far less, and each counts.
const SYNC_PATIENCE: Duration = Duration::from_secs(5);

/// What a zone's end needs.
pub struct Client {
    pub zone: Arc<str>,
    /// All nodes of the global: `host:port`, or with scheme `grpcs`, `https`, `grpc` or `http`.
    pub globals: Vec<String>,
    /// TLS to them, with HTTP/2 by ALPN; required by, and only allowed with, the encrypted schemes.
    /// Asked anew at each connection, so it may change what it shows and trusts.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The only cluster to follow; absent, a zone without position trusts the first.
    pub pinned: Option<ClusterId>,
    /// This zone's own state: what goes up, and where it stands.
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    pub inbox: Arc<dyn ZoneEnd>,
    /// What to report about progress; sent on change and at the interval that the global asks.
    pub reports: watch::Receiver<ZoneReport>,
    /// None, but in a process that is broken on purpose.
    pub mutant: Option<Mutant>,
    pub stop: CancellationToken,
}

/// How the zone stands to its global, for readiness and display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientState {
    /// No stream; the zone goes on with what it has.
    Connecting { last_error: Option<String> },
    /// The global's history is accepted; what was missed is on its way.
    Syncing,
    /// Everything that the global had when it sent this version is applied.
    Synced { version: u64 },
    /// The global is of another history: nothing is taken from it and nothing sent.
    Fenced { reason: String },
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("{0}")]
    Broken(String),
    #[error("{0}")]
    Fenced(Fence),
    /// The global follows another history of this zone.
    #[error("{0}")]
    Refused(String),
}

impl From<tonic::Status> for Ended {
    fn from(status: tonic::Status) -> Self {
        Self::Broken(format!("{}: {}", status.code(), status.message()))
    }
}

/// Starts nothing by itself: the caller polls the future until it ends, which is after `stop`.
pub fn client(
    config: Client,
) -> Result<(Adoption, impl Future<Output = ()> + Send + use<>), BadAddress> {
    let dialer = Dialer::new(&config.globals, config.tls)?;
    let (state, states) = watch::channel(ClientState::Connecting { last_error: None });
    let looker = Looker {
        zone: config.zone.clone(),
        pinned: config.pinned,
        snapshots: config.snapshots.clone(),
    };
    let (adoption, orders) = Adoption::new(looker.clone(), states, dialer.clone());
    let session = Session {
        looker,
        inbox: config.inbox,
        reports: config.reports,
        mutant: config.mutant,
        state,
        position: None,
        order: None,
        followed: BTreeSet::new(),
        caught_up: false,
    };
    let stop = config.stop;
    let running = async move {
        stop.run_until_cancelled(session.run(dialer, orders)).await;
    };
    Ok((adoption, running))
}

/// What lives longer than one connection.
struct Session {
    looker: Looker,
    inbox: Arc<dyn ZoneEnd>,
    reports: watch::Receiver<ZoneReport>,
    mutant: Option<Mutant>,
    state: watch::Sender<ClientState>,
    /// The last batch or mark.
    position: Option<down::Marked>,
    /// What an operator wants to be followed.
    order: Option<Order>,
    /// The kinds that this process has followed to its position. Of others older resources may be missing:
    /// an earlier program, or an earlier global, did not know them.
    followed: BTreeSet<Kind>,
    /// Whether the last connection brought the global up to date.
    caught_up: bool,
}

impl Session {
    async fn run(mut self, mut dialer: Dialer, mut orders: mpsc::Receiver<Order>) {
        let mut backoff = Backoff::default();
        loop {
            let address = dialer.next();
            let ended = tokio::select! {
                Some(order) = orders.recv() => {
                    self.order = Some(order);
                    continue;
                }
                Err(ended) = self.follow(&dialer) => ended,
            };
            // A zone of which the global takes nothing comes back ever more slowly, too.
            if self.caught_up && matches!(*self.state.borrow(), ClientState::Synced { .. }) {
                backoff = Backoff::default();
            }
            let Some(ended) = self.ordered(ended, dialer.len()) else { continue };
            if self.goes_on(&ended, &mut dialer).await {
                continue;
            }
            let pause = self.ended(&address, ended, &mut backoff);
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                Some(order) = orders.recv() => self.order = Some(order),
            }
        }
    }

    /// Tells the state what ended a connection, which whoever follows it logs; how long to wait
    /// before the next.
    fn ended(&self, address: &str, ended: Ended, backoff: &mut Backoff) -> Duration {
        match ended {
            Ended::Fenced(_) => backoff.next(),
            Ended::Refused(reason) => {
                self.state.send_replace(ClientState::Fenced { reason });
                FENCED_PAUSE
            }
            Ended::Broken(why) => {
                let last_error = Some(format!("{address}: {why}"));
                self.state.send_if_modified(|state| {
                    // Fenced until a global is accepted: that none is reached heals nothing.
                    let fenced = matches!(state, ClientState::Fenced { .. });
                    if fenced {
                        tracing::warn!(%address, %why, "still fenced, and the connection ended");
                    } else {
                        *state = ClientState::Connecting { last_error };
                    }
                    !fenced
                });
                backoff.next()
            }
        }
    }

    /// What a connection's end means to an operator's order: it is tried at every node, and given
    /// up where the global does not have it in its history. None: try the next at once.
    fn ordered(&mut self, ended: Ended, nodes: usize) -> Option<Ended> {
        let Some(mut order) = self.order.take() else { return Some(ended) };
        order.tries += 1;
        match &ended {
            Ended::Fenced(fence) => order.refuse(AdoptError::Another(fence.to_string())),
            Ended::Refused(why) | Ended::Broken(why) if order.tries >= nodes => {
                order.refuse(AdoptError::Unreachable(why.clone()));
            }
            Ended::Refused(_) | Ended::Broken(_) => {
                self.order = Some(order);
                return None;
            }
        }
        Some(ended)
    }

    /// Whether what fenced it is followed without an operator: a global that was restored from an older
    /// backup, but has the policies that are here. Or a mutant's defect, which obeys whatever comes.
    async fn goes_on(&mut self, ended: &Ended, dialer: &mut Dialer) -> bool {
        let Ended::Fenced(fence) = ended else { return false };
        let obeys = Mutant::in_force(self.mutant).is_some_and(|mutant| mutant.leaves(fence));
        if !obeys && !fence.is_worth_a_look() {
            return false;
        }
        match self.looker.look(dialer, !obeys).await {
            Ok(offer) if obeys || offer.keeps_policies() => {
                self.order = Some(Order::new(Arc::new(offer)).0);
            }
            Ok(_) => {
                self.state.send_replace(ClientState::Fenced { reason: fence.to_string() });
            }
            Err(why) => tracing::warn!(%why, "the global does not say what it has"),
        }
        self.order.is_some()
    }

    /// Both streams and the reports, until the first of them ends.
    async fn follow(&mut self, dialer: &Dialer) -> Result<std::convert::Infallible, Ended> {
        let caught_up = &mut self.caught_up;
        *caught_up = false;
        let channel: Channel = dialer.connect().await?;
        let own = self.looker.snapshots.borrow().clone();
        if own.upstream().is_none() {
            let (zone, store) = (&self.looker.zone, own.cluster());
            owned::take_back(zone, store, &*self.inbox, channel.clone()).await?;
        }
        let settled = CancellationToken::new();
        let (accepted, mut acceptance) = watch::channel(false);
        let Looker { zone, pinned, snapshots } = &self.looker;
        let down = down::run(
            down::Zone {
                zone,
                pinned: *pinned,
                snapshots: snapshots.clone(),
                inbox: &*self.inbox,
                state: &self.state,
                accepted,
                settled: &settled,
                mutant: self.mutant,
            },
            &mut self.position,
            &mut self.order,
            &mut self.followed,
            channel.clone(),
        );
        let mut followed = acceptance.clone();
        let up = async {
            let waited = acceptance.wait_for(|accepted| *accepted).await.is_ok();
            if !waited {
                return Err(Ended::Broken("the stream from the global is gone".to_owned()));
            }
            let (snapshots, channel) = (snapshots.clone(), channel.clone());
            up::run(zone, snapshots, &*self.inbox, channel, caught_up).await
        };
        // A global that lets this zone in nowhere is not to show what it says of itself.
        let reports = async {
            if followed.wait_for(|accepted| *accepted).await.is_err() {
                return futures::future::pending().await;
            }
            report::run(zone, self.reports.clone(), channel.clone()).await
        };
        tokio::select! {
            ended = down => ended,
            ended = up => ended,
            ended = stalled(&settled) => Err(ended),
            never = reports => Ok(never),
        }
    }
}

/// Ends where this connection does not bring the zone up to date in time.
async fn stalled(settled: &CancellationToken) -> Ended {
    if tokio::time::timeout(SYNC_PATIENCE, settled.cancelled()).await.is_ok() {
        return futures::future::pending().await;
    }
    let seconds = SYNC_PATIENCE.as_secs();
    Ended::Broken(format!("it did not bring this zone up to date within {seconds} s"))
}

fn sync_service(channel: Channel) -> KdsSyncServiceClient<Channel> {
    KdsSyncServiceClient::new(channel)
        .accept_compressed(CompressionEncoding::Gzip)
        .send_compressed(CompressionEncoding::Gzip)
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES)
}
