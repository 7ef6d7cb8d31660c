//! What every part of a zone's control plane shares.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Key, Loopback, Role, Snapshot, Timestamp};
use higuma_store::{Consistency, Store};
use higuma_tokens::{OfflineKeys, Trust};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::progress::Rejected;
use crate::replica::acks::Acks;
use crate::replica::admission::Places;
use crate::replica::expiries::Expiries;
use crate::replica::fanout::Fanout;
use crate::replica::limits::Limits;
use crate::replica::live::Live;
use crate::replica::metrics::XdsMetrics;
use crate::replica::others::{Replicas, Standing};
use crate::replica::proof::DataplaneAuth;
use crate::start::Start;
use crate::view::View;

/// Between two questions to other replicas whether their proxies have followed.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// One replica of a zone's control plane.
pub(crate) struct Zone {
    pub(crate) name: Arc<str>,
    pub(crate) role: Role,
    /// Whether its proxies may be on loopback addresses.
    pub(crate) loopback: Loopback,
    /// Whether its proxies need tokens.
    pub(crate) auth: DataplaneAuth,
    /// For tokens that no control plane signed.
    pub(crate) offline_keys: OfflineKeys,
    /// What all resources may take, in bytes.
    pub(crate) quota: u64,
    /// Each client's share of streams, memory and the quota.
    pub(crate) limits: Limits,
    /// When the proxies' credentials expire.
    pub(crate) expiries: Expiries,
    pub(crate) rejected: watch::Sender<Rejected>,
    pub(crate) store: Store,
    /// Nobody is served before.
    pub(crate) start: Start,
    /// The zone's other replicas; none: this is the only one.
    pub(crate) replicas: Option<Replicas>,
    /// Where its proxies are reached.
    pub(crate) places: Places,
    /// Since when this replica leads the zone; none: another one does.
    pub(crate) leads: watch::Receiver<Option<Instant>>,
    /// The state, indexed for generating configurations.
    pub(crate) views: watch::Receiver<Arc<View>>,
    /// The proxies whose streams are open.
    pub(crate) live: Live,
    /// Who of them is told of a change.
    pub(crate) fanout: Fanout,
    /// What each of them runs.
    pub(crate) acks: Acks,
    pub(crate) metrics: XdsMetrics,
    /// PEM of the CA that proxies check this control plane with, as the file has it now.
    pub(crate) ca_pem: Box<dyn Fn() -> String + Send + Sync>,
    /// Its zone's names in the certificate of this control plane, which all replicas have.
    pub(crate) uris: Vec<String>,
    /// Tells this process from an earlier one in insights.
    pub(crate) instance: Arc<str>,
    pub(crate) stop: CancellationToken,
}

/// Why a replica turns a proxy away that another one serves better.
pub(crate) const CUT_OFF: &str = "this replica has lost the others of its zone: ask one of them";

impl Zone {
    /// Whether this replica has no quorum.
    pub(crate) fn is_degraded(&self) -> bool {
        self.replicas.as_ref().is_some_and(|all| *all.standing().borrow() != Standing::Together)
    }

    /// Makes sure that what a proxy is about to get is no older than what another replica gave it.
    ///
    /// # Errors
    /// The proxy is better off with another replica.
    pub(crate) async fn catch_up(&self) -> Result<(), &'static str> {
        let Some(replicas) = &self.replicas else { return Ok(()) };
        let standing = *replicas.standing().borrow();
        match standing {
            Standing::Last => Ok(()),
            Standing::CutOff => Err(CUT_OFF),
            Standing::Together => {
                let read = self.store.read(Consistency::Linearizable).await;
                read.map(drop).map_err(|_| CUT_OFF)
            }
        }
    }

    /// Whether this replica does not know, now, what the others have.
    pub(crate) fn is_cut_off(&self) -> bool {
        let standing = self.replicas.as_ref().map(|replicas| *replicas.standing().borrow());
        standing == Some(Standing::CutOff)
    }

    /// Resolves when this replica's proxies are better off with another one.
    pub(crate) async fn cut_off(&self) {
        match &self.replicas {
            Some(replicas) => replicas.cut_off().await,
            None => std::future::pending().await,
        }
    }

    /// Resolves when the zone's proxies, but for one, run what concerns them up to a version of its store.
    pub(crate) async fn all_run(&self, local: u64, but: &Key) {
        self.acks.all_run(local, but).await;
        if let Some(replicas) = &self.replicas {
            while !replicas.all_run(local) {
                replicas.ask(&self.store).await;
                tokio::time::sleep(ASK_AGAIN).await;
            }
        }
    }

    /// What judges the tokens of proxies.
    pub(crate) fn trust<'a>(&'a self, snapshot: &'a Snapshot) -> Trust<'a> {
        Trust { snapshot, offline: &self.offline_keys }
    }
}

/// This node's clock, at the edge: stamps what is written, decides nothing about safety.
pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}

/// A number that is not used twice, for ids of requests and instances.
pub(crate) fn random() -> u64 {
    getrandom::u64().expect("invariant: the kernel's random source answers")
}
