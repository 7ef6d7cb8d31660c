//! Stepwise rollout of mTLS changes. A step starts only after all proxies in the zone have
//! acknowledged the previous one, so that no request fails.
//!
//! ```text
//! Mesh ──goal──► next step ──written to the store──► World ──► proxies ──acknowledge──► following step
//! ```

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use higuma_model::spec::MtlsProgress;
use higuma_model::{Check, Key, Kind, Operation};
use tokio::time::Instant;

use crate::progress::Delivery;
use crate::replica::credential::has_issuer;
use crate::view::View;
use crate::zone::Zone;

/// Delay between the last acknowledgment and the next step. Envoy may still be waiting for a
/// certificate.
const SETTLE_DELAY: Duration = Duration::from_secs(1);

/// Delay before a step that stops accepting some traffic, or uses a new identity. It lets old connections drain and other
/// zones catch up.
const DRAIN_DELAY: Duration = Duration::from_secs(11);

/// Maximum time an unresponsive proxy can block a rollout. A responsive one may wait for two rounds of a producer's
/// health check, of 20 seconds each.
const ACK_TIMEOUT: Duration = Duration::from_secs(45);

/// Poll interval while a step is pending.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Rollout progress by mesh.
#[derive(Default)]
struct Rollouts(BTreeMap<Arc<str>, Step>);

/// The current stored step.
struct Step {
    version: u64,
    /// Time at which all proxies were seen to have acknowledged the step.
    confirmed_at: Option<Instant>,
    /// Deadline for acknowledgments if more steps follow. It is renewed only if they arrive, so a stuck
    /// proxy delays a rollout only once.
    deadline: Option<Instant>,
}

/// Runs until the zone stops.
pub(super) async fn run(zone: &Zone) -> anyhow::Result<()> {
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        () = zone.start.wait() => {}
    }
    let (mut views, mut rollouts) = (zone.views.clone(), Rollouts::default());
    loop {
        let view = views.borrow_and_update().clone();
        let is_waiting = advance(zone, &view, &mut rollouts).await;
        tokio::select! {
            biased;
            () = zone.stop.cancelled() => return Ok(()),
            changed = views.changed() => changed?,
            () = tokio::time::sleep(POLL_INTERVAL), if is_waiting => {}
        }
    }
}

/// Applies the steps that are due. Returns whether any are still pending.
async fn advance(zone: &Zone, view: &View, rollouts: &mut Rollouts) -> bool {
    let (now, mut is_waiting) = (Instant::now(), false);
    let steps: Vec<_> = view.world.mtls_steps().collect();
    rollouts.update(zone, view, now, |mesh| steps.iter().any(|(due, _)| ***due == *mesh));
    for (mesh, step) in steps {
        let is_due = view.is_indexed(&MtlsProgress::key(mesh))
            && rollouts.can_advance(mesh, view, &step, now)
            && can_sign(zone, view, mesh, &step);
        let applied = is_due && write(zone, view, mesh, &step).await;
        is_waiting |= !applied;
    }
    let mesh_exists = |key: &Key| view.snapshot.get(&Key::mesh_resource(key.mesh())).is_some();
    let orphaned =
        view.snapshot.of_kind(Kind::MtlsProgress).filter(|orphaned| !mesh_exists(&orphaned.key));
    let orphaned: Vec<_> =
        orphaned.map(|orphaned| Operation::Delete(orphaned.key.clone())).collect();
    if !orphaned.is_empty() && zone.write(Vec::new(), orphaned).await.is_err() {
        is_waiting = true;
    }
    is_waiting || rollouts.0.values().any(|step| step.confirmed_at.is_none())
}

impl Rollouts {
    /// Records which steps have been acknowledged.
    fn update(
        &mut self,
        zone: &Zone,
        view: &View,
        now: Instant,
        has_next_step: impl Fn(&str) -> bool,
    ) {
        let mut steps = BTreeMap::new();
        let delivery = LazyCell::new(|| Delivery::from_zone(zone));
        for progress in view.snapshot.of_kind(Kind::MtlsProgress) {
            let (mesh, version) = (progress.key.mesh(), progress.modified_at);
            let previous = self.0.remove(mesh);
            let deadline = previous.as_ref().and_then(|previous| previous.deadline);
            if !view.is_indexed(&progress.key) {
                // No proxy has this step yet, so it cannot time out.
                steps.insert(Arc::from(mesh), Step { version, confirmed_at: None, deadline });
                continue;
            }

            let mut deadline = has_next_step(mesh).then(|| deadline.unwrap_or(now + ACK_TIMEOUT));
            let mut confirmed_at =
                previous.filter(|step| step.version == version).and_then(|step| step.confirmed_at);
            if (confirmed_at.is_none() || deadline.is_some())
                && delivery.is_confirmed(mesh, version)
            {
                confirmed_at.get_or_insert(now);
                deadline = None;
            }
            if confirmed_at.is_none() && deadline.is_some_and(|deadline| now > deadline) {
                tracing::warn!(
                    mesh,
                    "timed out waiting for a proxy to acknowledge an mTLS step; continuing"
                );
                confirmed_at = Some(now);
            }
            steps.insert(Arc::from(mesh), Step { version, confirmed_at, deadline });
        }
        self.0 = steps;
    }

    /// Returns whether the previous step was acknowledged long enough ago.
    fn can_advance(&self, mesh: &Arc<str>, view: &View, step: &MtlsProgress, now: Instant) -> bool {
        let Some(Step { confirmed_at, .. }) = self.0.get(mesh) else { return true };
        let current = view.world.mtls(mesh);
        if current.is_some_and(|current| step.only_adds_plaintext_to(current)) {
            return true;
        }

        let is_stricter =
            current.is_some_and(|it| step.is_stricter_than(it) || step.adds_identity_to(it));
        let delay = if is_stricter { DRAIN_DELAY } else { SETTLE_DELAY };
        confirmed_at.is_some_and(|confirmed_at| now - confirmed_at >= delay)
    }
}

/// Returns whether certificates can be issued for the step.
fn can_sign(zone: &Zone, view: &View, mesh: &str, step: &MtlsProgress) -> bool {
    // Without a stored step, proxies already use the Mesh's settings, with or without certificates.
    let is_first = view.snapshot.get(&MtlsProgress::key(mesh)).is_none();
    is_first || step.issuers().all(|backend| has_issuer(&view.snapshot, mesh, &backend, &zone.name))
}

async fn write(zone: &Zone, view: &View, mesh: &str, step: &MtlsProgress) -> bool {
    let draft = match zone.role.draft(mesh, mesh, step) {
        Ok(draft) => draft,
        Err(violations) => {
            tracing::error!(?violations, "generated an invalid resource");
            return false;
        }
    };
    let key = draft.key.clone();
    // A new leader may already have advanced the rollout.
    let unchanged = match view.snapshot.get(&key) {
        Some(previous) => Check::Unchanged { modified_at: previous.modified_at, key },
        None => Check::Absent(key),
    };
    match zone.write(vec![unchanged], vec![Operation::Put(draft)]).await {
        Ok(_) => {
            let MtlsProgress { takes_plain, takes_tls, sends_tls, signed_by, .. } = step;
            tracing::info!(mesh, takes_plain, takes_tls, sends_tls, signed_by, "mTLS step applied");
            true
        }
        Err(error) => {
            tracing::warn!(mesh, %error, "failed to apply mTLS step");
            false
        }
    }
}
