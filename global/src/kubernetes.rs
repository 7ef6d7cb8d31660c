//! The tasks of a node that runs on Kubernetes, and the renewal of zones' certificates.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use higuma_kubernetes::{Importer, KubernetesFlags, Watcher};
use higuma_model::{Key, Kind, Quotas, Role, ZoneRevocations, zone_from_uri};
use higuma_rest::{Api, stateful_set};
use higuma_serve::axum::http::StatusCode;
use higuma_serve::axum::routing::post;
use higuma_serve::axum::{Extension, Router};
use higuma_serve::pki::{Authority, CLOCK_SKEW, CertInfo, Subject};
use higuma_serve::{Json, Peer, Readiness, Tasks, Transport};
use higuma_store::{Consistency, Store};
use serde_json::{Value, json};
use tokio::sync::watch;

const MAX_PEM_BYTES: u64 = 1 << 20;

/// Returns `None` outside Kubernetes.
pub(crate) async fn connect(
    flags: &KubernetesFlags,
    quotas: &Arc<Quotas>,
) -> anyhow::Result<Option<Watcher>> {
    let Some(placement) = flags.placement(Role::Global, &[], quotas.clone()) else {
        return Ok(None);
    };
    Ok(Some(Watcher::new(placement).await?))
}

/// Starts the tasks that the flags ask for.
pub(crate) fn start(
    flags: &KubernetesFlags,
    api: &Arc<Api>,
    ready: watch::Sender<Readiness>,
    tasks: &mut Tasks,
) {
    if flags.pod_index.is_some() {
        let replace = stateful_set::replace_members(api.store.clone(), tasks.token());
        tasks.spawn("members", futures::FutureExt::map(replace, Ok));
    }
    let Some(watcher) = api.kubernetes.clone() else { return };
    let api = api.clone();
    let stop = tasks.token();
    tasks.spawn("Kubernetes", watcher.clone().run(ready, tasks.token()));
    tasks.spawn("import", async move {
        stop.run_until_cancelled(import_while_leader(&watcher, &api)).await;
        Ok(())
    });
}

async fn import_while_leader(watcher: &Watcher, api: &Api) {
    let mut leader = api.store.leader();
    loop {
        let changed = tokio::select! {
            never = Importer::run(watcher, api), if leader == Some(api.store.node()) => match never {},
            changed = api.store.leader_changed(leader) => changed,
        };
        leader = match changed {
            Ok(leader) => leader,
            // The store's task reports the error.
            Err(_) => std::future::pending().await,
        };
    }
}

/// Returns the route on the KDS port at which a zone exchanges its certificate for a new one.
pub(crate) fn renewal(store: Store, ca_dir: Option<PathBuf>, tls: Option<Transport>) -> Router {
    let handler = async move |Extension(peer): Extension<Peer>| {
        let renewed = renew(&store, ca_dir.as_deref().zip(tls.as_ref()), &peer).await;
        renewed.map(Json).map_err(|error| (StatusCode::FORBIDDEN, format!("{error:#}")))
    };
    Router::new().route("/certificate", post(handler))
}

/// Issues a certificate with the names and the lifetime of the caller's.
async fn renew(
    store: &Store,
    ca: Option<(&Path, &Transport)>,
    peer: &Peer,
) -> anyhow::Result<Value> {
    let (dir, tls) = ca.context("the global control plane runs without --ca-dir")?;
    let certificate = peer.certificate.as_ref().context("no client certificate")?;
    let (info, subject) = (CertInfo::from_der(certificate)?, Subject::from_der(certificate)?);
    let zone = match &subject.uris[..] {
        [uri] => zone_from_uri(uri),
        _ => None,
    };
    let zone = zone.context("the certificate is not that of one zone")?;
    // An open connection can outlive its certificate.
    let now = crate::zones::now().0 / 1000;
    ensure!(info.validity_error(now).is_none(), "the certificate has expired");
    let read = |name| higuma_files::read_text(&dir.join(name), MAX_PEM_BYTES).context(name);
    let authority = Authority::from_pem(&read("ca.pem")?, &read("ca-key.pem")?)?;
    let lifetime = Duration::from_secs(info.not_after.abs_diff(info.not_before));
    let issued = authority.issue(&subject, lifetime.saturating_sub(CLOCK_SKEW))?;
    // Read after issuing: a later revocation covers the new certificate too.
    let state = store.read(Consistency::Linearizable).await?;
    let is_revoked =
        ZoneRevocations::load(&state, zone).covers(&info.serial_hex(), info.not_before);
    ensure!(!is_revoked, "the certificate of zone {zone} is revoked");
    let exists = state.get(&Key::new(Kind::Zone, "", zone)).is_some();
    ensure!(exists && !state.is_disabled(zone), "zone {zone} is unknown or disabled");
    tracing::info!(zone, "renewed a zone's certificate");
    Ok(
        json!({"ca.pem": tls.ca_pem(), "cert.pem": issued.certificate_pem, "key.pem": issued.key_pem}),
    )
}
