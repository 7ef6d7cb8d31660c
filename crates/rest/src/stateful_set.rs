//! Membership of a store whose nodes are the pods of a StatefulSet.
//!
//! A pod keeps its address when it loses its volume, but must not vote under its old node ID again.
//! It then takes a new ID and waits, and the leader replaces the old node with it.

use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use higuma_store::{AdminError, BootstrapError, NodeId, OpenError, Store};
use tokio_util::sync::CancellationToken;

use crate::api::now;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const MAX_FILE_BYTES: u64 = 32;

/// A failure to start the member of a pod.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("this pod has lost its data; restarting to replace its node with node {0}")]
    Replacing(NodeId),
    #[error(transparent)]
    Open(#[from] OpenError),
}

/// Returns the file with a replacement's node ID. It is next to the data directory, which belongs
/// to the store.
fn id_file(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("node-id")
}

/// Returns the node ID of the pod with this index, and whether the node joins an existing cluster.
///
/// # Errors
/// Fails if the recorded ID is unreadable.
pub fn node(index: u16, data_dir: &Path) -> Result<(NodeId, bool), MemberError> {
    let path = id_file(data_dir);
    let recorded = higuma_files::read_text(&path, MAX_FILE_BYTES);
    match recorded.and_then(|text| text.trim().parse().map_err(std::io::Error::other)) {
        Ok(id) => Ok((id, true)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok((NodeId::from(index) + 1, false)),
        Err(source) => Err(MemberError::File { path, source }),
    }
}

/// Handles a failure to open the store. If a pod's node cannot rejoin, records a new ID for its next
/// start. `index` is `None` outside a StatefulSet.
pub fn on_error(error: OpenError, index: Option<u16>, data_dir: &Path) -> MemberError {
    use BootstrapError::{AlreadyMember, Wiped, WrongNode};
    let OpenError::Bootstrap(Wiped { .. } | AlreadyMember { .. } | WrongNode { .. }) = error else {
        return error.into();
    };
    let Some(index) = index else { return error.into() };
    // IDs must increase, differ between pods, and fit the 32 bits that a Presence has for them.
    let seconds = now().0.unsigned_abs() / 1000;
    let (id, path) = (seconds - seconds % 4 + NodeId::from(index), id_file(data_dir));
    let temporary = path.with_extension("new");
    let written = std::fs::File::create(&temporary).and_then(|mut file| {
        writeln!(file, "{id}")?;
        file.sync_all()?;
        std::fs::rename(&temporary, &path)?;
        std::fs::File::open(path.with_file_name("."))?.sync_all()
    });
    written
        .map_or_else(|source| MemberError::File { path, source }, |()| MemberError::Replacing(id))
}

/// While this node is the leader, replaces each member at whose address another node waits.
pub async fn replace_members(store: Store, stop: CancellationToken) {
    let run = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if store.leader() == Some(store.node())
                && let Err(error) = replace_next(&store).await
            {
                tracing::warn!(%error, "failed to replace a node that has lost its data; retrying");
            }
        }
    };
    stop.run_until_cancelled(run).await;
}

async fn replace_next(store: &Store) -> Result<(), AdminError> {
    let members = store.cluster().await.members;
    // Learners first, because one blocks its address.
    for old in members.iter().rev().filter(|member| member.state.is_err()) {
        let added = members.iter().find(|new| new.address == old.address && new.id > old.id);
        let added = added.filter(|new| new.state.is_ok());
        match (added, store.successor_of(old.id).await) {
            // A replacement that lost its own data.
            (Some(_), _) | (_, Some(_)) if !old.is_voter => {
                store.remove(old.id).await?;
            }
            (Some(new), _) => {
                store.promote(new.id, Some(old.id)).await?;
                tracing::info!(
                    old = old.id,
                    new = new.id,
                    "replaced a node that had lost its data"
                );
            }
            (None, Some(new)) => store.add_learner(new, &old.address, Some(old.id)).await?,
            (None, None) => {}
        }
    }
    Ok(())
}
