//! The state directory: the last configuration that Envoy accepted, and the revoked control plane
//! certificates. Both files are disposable.

mod file;

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::control_plane::Revocations;
use crate::expiry::Kind;
use crate::relay::{AckTracker, Resources};
use crate::status::Status;
use crate::{ControlPlane, lock};

const CONFIG: &str = "config.bin";
const REVOKED: &str = "revoked.bin";
/// A change spans several responses, so it is saved once the stream has been quiet for this long.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// A configuration that keeps changing is saved, and a failed write retried, this often.
const MAX_DELAY: Duration = Duration::from_secs(5);

/// Everything needed to start Envoy without the zone. Includes the workload's private key, but
/// not the token.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Cache {
    /// The document and the flags that the configuration depends on, as JSON.
    pub(crate) inputs: String,
    /// Envoy's bootstrap, as JSON.
    pub(crate) bootstrap: String,
    /// The agent's metrics address, which the configuration refers to.
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) zone_uris: Vec<String>,
    pub(crate) replicas: Vec<SocketAddr>,
    pub(crate) resources: Resources,
}

#[derive(Debug)]
pub(crate) struct StateDir(PathBuf);

impl StateDir {
    /// Creates the directory if needed, and restricts it to its owner.
    pub(crate) fn open(path: &Path) -> anyhow::Result<Self> {
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(path)?;
            let metadata = fs::metadata(path)?;
            // The sticky bit marks a shared directory, such as /tmp.
            if metadata.uid() != rustix::process::geteuid().as_raw()
                || metadata.mode() & 0o1000 != 0
            {
                return Err(io::Error::other("it is shared or belongs to another user"));
            }
            fs::set_permissions(path, Permissions::from_mode(0o700))
        };
        open().with_context(|| {
            format!(
                "--state-dir: cannot use {}; each proxy needs its own directory",
                path.display()
            )
        })?;
        Ok(Self(path.to_owned()))
    }

    /// Restores what was known about the zone, and returns the cache if it may be used at `now`
    /// (Unix seconds).
    pub(crate) fn load(
        &self,
        inputs: &str,
        control_plane: &ControlPlane,
        now: i64,
    ) -> Option<Cache> {
        let trust = control_plane.trust();
        let (zone, mut revoked): (Vec<String>, Revocations) =
            file::read(&self.0.join(REVOKED)).unwrap_or_default();
        if !control_plane.configured().iter().any(|address| zone.contains(address)) {
            // Unlike a serial number, the date applies to one zone only.
            revoked.before = 0;
        }
        trust.revoke(revoked);
        let cache: Cache = file::read(&self.0.join(CONFIG))?;
        if cache.inputs != inputs {
            tracing::info!(
                "ignoring the cached configuration: the document or the flags have changed"
            );
            return None;
        }
        trust.uris.send_replace(cache.zone_uris.clone());
        control_plane.set_discovered(cache.replicas.clone());
        // The zone would reject an expired token or client certificate.
        let mut expiries = cache.resources.certificates();
        expiries.extend(control_plane.client().expiries.iter().cloned());
        expiries.retain(|expiry| expiry.kind != Kind::ControlPlaneCa);
        if let Some(expired) = expiries.iter().find(|expiry| expiry.is_expired(now)) {
            tracing::warn!("ignoring the cached configuration: `{}` has expired", expired.name);
            return None;
        }
        Some(cache)
    }

    /// Keeps the files up to date until `stop`, then saves them once more. `template` returns the
    /// parts of the cache that are fixed once Envoy has started.
    pub(crate) async fn persist(
        &self,
        template: impl Fn() -> Cache,
        (control_plane, status, accepted): (&ControlPlane, &Status, &Mutex<AckTracker>),
        stop: &CancellationToken,
    ) {
        let trust = control_plane.trust();
        let mut revoked = trust.revoked.subscribe();
        let version = || {
            // A replayed configuration is never saved: Envoy may have loaded only part of it.
            let revision = if status.has_connected() { lock(accepted).revision } else { 0 };
            (revision, status.is_rejected(), control_plane.discovered())
        };
        let (mut saved, mut up_to_date) = (version(), Instant::now());
        let mut stopping = false;
        while !stopping {
            let before = version();
            stopping = stop.run_until_cancelled(sleep(DEBOUNCE)).await.is_none();
            let now @ (revision, rejected, _) = &version();
            let mut written = true;
            if revoked.has_changed().unwrap_or_default() {
                let record =
                    (control_plane.configured().to_vec(), revoked.borrow_and_update().clone());
                written = self.update(REVOKED, move |path| file::write(path, &record)).await;
                if !written {
                    revoked.mark_changed();
                }
            }
            let due = *now == before || *rejected || stopping || up_to_date.elapsed() > MAX_DELAY;
            if *now == saved || (*revision == 0 && !rejected) {
                up_to_date = Instant::now();
            } else if due {
                let resources = lock(accepted).snapshot().filter(|_| !rejected);
                let (zone_uris, replicas) = (trust.uris.borrow().clone(), now.2.clone());
                let cache = resources.map(|resources| Cache {
                    resources,
                    zone_uris,
                    replicas,
                    ..template()
                });
                written &= self.update(CONFIG, move |path| save(path, cache.as_ref())).await;
                if written {
                    (saved, up_to_date) = (now.clone(), Instant::now());
                }
            }
            if !written {
                stop.run_until_cancelled(sleep(MAX_DELAY)).await;
            }
        }
    }

    /// Runs `change` on a blocking thread. Returns whether it succeeded; a failure is only logged.
    async fn update(
        &self,
        name: &str,
        change: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> bool {
        let path = self.0.join(name);
        let result = tokio::task::spawn_blocking(move || change(&path)).await;
        let Err(error) = result.unwrap_or_else(|panic| Err(panic.into())) else { return true };
        tracing::warn!(file = %self.0.join(name).display(), %error, "failed to update a state \
            file");
        false
    }
}

/// If the cache cannot be replaced, it is removed: it may allow what is now denied.
fn save(path: &Path, cache: Option<&Cache>) -> io::Result<()> {
    match cache {
        Some(cache) => file::write(path, cache).inspect_err(|_| drop(file::remove(path))),
        None => file::remove(path),
    }
}

#[cfg(test)]
mod tests {
    use higuma_serve::pki::Authority;

    use super::*;

    fn control_plane() -> ControlPlane {
        ControlPlane::new(&["127.0.0.1:5678".to_owned()], None, true, None).unwrap()
    }

    #[test]
    fn ignores_cache_with_expired_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateDir::open(directory.path()).unwrap();
        let certificate = Authority::generate("test", Duration::from_hours(1)).unwrap();
        let resources = Resources::with_certificate(certificate.certificate_pem());
        file::write(&state.0.join(CONFIG), &Cache { resources, ..Cache::default() }).unwrap();
        let now = crate::expiry::now();
        assert!(state.load("", &control_plane(), now).is_some());
        assert!(state.load("", &control_plane(), now + 3_601).is_none());
    }

    #[tokio::test]
    async fn revocations_survive_restart_without_cache() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateDir::open(directory.path()).unwrap();
        let (before, after, stop) = (control_plane(), control_plane(), CancellationToken::new());
        let revoked = Revocations { serials: [("0a1b".to_owned(), 9)].into(), before: 7 };
        let sources = (&before, &Status::default(), &Mutex::default());
        tokio::join!(biased; state.persist(Cache::default, sources, &stop), async {
            before.trust().revoke(revoked.clone());
            stop.cancel();
        });
        assert!(state.load("", &after, 0).is_none());
        assert_eq!(*after.trust().revoked.borrow(), revoked);
    }
}
