//! Leads the proxies of a mesh from one way to talk to each other to the next: each step is taken when all proxies of the
//! zone have made the one before, so that no request fails on the way.
//!
//! ```text
//! Mesh ──goal──► next step ──written to the store──► World ──► proxies ──acknowledge──► the step after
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

/// From the last acknowledgement to the next step: Envoy may still wait for a certificate that it was sent.
const SETTLED: Duration = Duration::from_secs(1);

/// The same before something is taken no more: so long connections last that were made the old way, and so much time
/// other zones have to follow.
const DRAINED: Duration = Duration::from_secs(11);

/// How long a proxy that acknowledges nothing holds up the others.
const PATIENCE: Duration = Duration::from_secs(30);

/// Between two looks while a step is due.
const LOOK: Duration = Duration::from_millis(200);

/// How far the proxies are, by mesh.
#[derive(Default)]
struct Made(BTreeMap<Arc<str>, Step>);

/// The step that is written down.
struct Step {
    version: u64,
    /// When the proxies were found to have made it.
    since: Option<Instant>,
    /// Until when they are waited for, where more steps follow: once for all of them, so that a proxy that stands still
    /// holds a change up no longer than that.
    until: Option<Instant>,
}

/// Runs until the zone stops.
pub(super) async fn run(zone: &Zone) -> anyhow::Result<()> {
    tokio::select! {
        () = zone.stop.cancelled() => return Ok(()),
        () = zone.start.begun() => {}
    }
    let (mut views, mut made) = (zone.views.clone(), Made::default());
    loop {
        let view = views.borrow_and_update().clone();
        let is_waiting = take_steps(zone, &view, &mut made).await;
        tokio::select! {
            biased;
            () = zone.stop.cancelled() => return Ok(()),
            changed = views.changed() => changed?,
            () = tokio::time::sleep(LOOK), if is_waiting => {}
        }
    }
}

/// Takes the steps that are due; whether others are not yet.
async fn take_steps(zone: &Zone, view: &View, made: &mut Made) -> bool {
    let (now, mut is_waiting) = (Instant::now(), false);
    let steps: Vec<_> = view.world.mtls_steps().collect();
    made.look(zone, view, now, |mesh| steps.iter().any(|(due, _)| ***due == *mesh));
    for (mesh, step) in steps {
        let is_due = made.lets(mesh, view, &step, now) && can_sign(zone, view, mesh, &step);
        let taken = is_due && write(zone, view, mesh, &step).await;
        is_waiting |= !taken;
    }
    let known = |key: &Key| view.snapshot.get(&Key::mesh_resource(key.mesh())).is_some();
    let left = view.snapshot.of_kind(Kind::MtlsProgress).filter(|left| !known(&left.key));
    let left: Vec<_> = left.map(|left| Operation::Delete(left.key.clone())).collect();
    if !left.is_empty() && zone.write(Vec::new(), left).await.is_err() {
        is_waiting = true;
    }
    is_waiting || made.0.values().any(|step| step.since.is_none())
}

impl Made {
    /// Notes who has followed. `goes_on`: whether a mesh has steps before it.
    fn look(&mut self, zone: &Zone, view: &View, now: Instant, goes_on: impl Fn(&str) -> bool) {
        let mut seen = BTreeMap::new();
        let delivery = LazyCell::new(|| Delivery::of(zone));
        for progress in view.snapshot.of_kind(Kind::MtlsProgress) {
            let (mesh, version) = (progress.key.mesh(), progress.modified_at);
            let before = self.0.remove(mesh);
            let until = before.as_ref().and_then(|before| before.until);
            let until = goes_on(mesh).then(|| until.unwrap_or(now + PATIENCE));
            let mut since = before.filter(|of| of.version == version).and_then(|of| of.since);
            if since.is_none() && delivery.is_confirmed(mesh, version) {
                since = Some(now);
            }
            if since.is_none() && until.is_some_and(|until| now > until) {
                tracing::warn!(
                    mesh,
                    "a proxy has not followed its mesh's mTLS in time: the others go on without it"
                );
                since = Some(now);
            }
            seen.insert(Arc::from(mesh), Step { version, since, until });
        }
        self.0 = seen;
    }

    /// Whether the proxies have made the step before for long enough.
    fn lets(&self, mesh: &Arc<str>, view: &View, step: &MtlsProgress, now: Instant) -> bool {
        let Some(Step { since, .. }) = self.0.get(mesh) else { return true };
        let refuses = view.world.mtls(mesh).is_some_and(|before| step.refuses_more_than(before));
        let pause = if refuses { DRAINED } else { SETTLED };
        since.is_some_and(|since| now - since >= pause)
    }
}

/// Whether proxies can get certificates for the step.
fn can_sign(zone: &Zone, view: &View, mesh: &str, step: &MtlsProgress) -> bool {
    let signs = &step.signed_by;
    // Where nothing is written down, they are as the Mesh says, with certificates or without.
    let is_first = view.snapshot.get(&MtlsProgress::key(mesh)).is_none();
    signs.is_empty() || is_first || has_issuer(&view.snapshot, mesh, signs, &zone.name)
}

async fn write(zone: &Zone, view: &View, mesh: &str, step: &MtlsProgress) -> bool {
    let draft = match zone.role.draft(mesh, mesh, step) {
        Ok(draft) => draft,
        Err(violations) => {
            tracing::error!(?violations, "the zone made a resource that is not valid");
            return false;
        }
    };
    let key = draft.key.clone();
    // Another replica may lead by now, and be further.
    let as_seen = match view.snapshot.get(&key) {
        Some(before) => Check::Unchanged { modified_at: before.modified_at, key },
        None => Check::Absent(key),
    };
    match zone.write(vec![as_seen], vec![Operation::Put(draft)]).await {
        Ok(_) => {
            let MtlsProgress { takes_plain, takes_tls, sends_tls, signed_by, .. } = step;
            tracing::info!(mesh, takes_plain, takes_tls, sends_tls, signed_by, "mTLS of a mesh");
            true
        }
        Err(error) => {
            tracing::warn!(mesh, %error, "a mesh's mTLS goes no further yet");
            false
        }
    }
}
