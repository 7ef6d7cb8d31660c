//! A simulated operator that repeatedly updates its own policy through one node.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Admission, Document, Role, Timestamp};
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Value, json};

use crate::record::{Shared, Workload};

pub(crate) const MESH: &str = "default";

/// Policy label that holds the write's sequence number.
pub(crate) const WRITE_LABEL: &str = "write";

const WRITE_INTERVAL_MS: std::ops::Range<u64> = 50..600;

/// The result of a write.
enum Outcome {
    Committed(u64),
    /// The write definitely did not and will not take effect.
    Rejected(String),
    Unknown(String),
}

/// Writes until the workload is stopped.
pub(crate) async fn run(node: u64, store: &Store, shared: &Shared) {
    loop {
        tokio::time::sleep(Duration::from_millis(rand::random_range(WRITE_INTERVAL_MS))).await;
        if shared.borrow().workload == Workload::Stopped {
            continue;
        }
        // The first operator creates the mesh. For the others this is a no-op.
        if let Outcome::Rejected(_) | Outcome::Unknown(_) = put(store, mesh()).await {
            continue;
        }
        let seq = {
            let mut record = shared.borrow_mut();
            let writes = record.writes.entry(node).or_default();
            writes.last += 1;
            writes.last
        };
        let outcome = put(store, policy(node, seq)).await;
        let mut record = shared.borrow_mut();
        let writes = record.writes.entry(node).or_default();
        let text = match outcome {
            Outcome::Committed(version) => {
                writes.acknowledged = Some((seq, version));
                format!("committed at {version}")
            }
            Outcome::Rejected(reason) => {
                writes.rejected.insert(seq);
                format!("rejected: {reason}")
            }
            Outcome::Unknown(reason) => format!("unknown: {reason}"),
        };
        record.log(&format!("operator {node}, write {seq}: {text}"));
    }
}

fn mesh() -> Value {
    json!({ "type": "Mesh", "name": MESH })
}

fn policy(node: u64, seq: u64) -> Value {
    // Unique, so that an outdated route never equals a later one.
    let timeout = format!("{}s", 3 * seq + node);
    json!({
        "type": "MeshTimeout",
        "name": format!("of-{node}"),
        "mesh": MESH,
        "labels": { WRITE_LABEL: seq.to_string() },
        "spec": { "to": [{
            "targetRef": { "kind": "Mesh" },
            "default": { "http": { "requestTimeout": timeout } },
        }] },
    })
}

/// Runs admission against the latest state and writes the document, like the REST API.
async fn put(store: &Store, document: Value) -> Outcome {
    let document = Document::parse(document).expect("invariant: the document is valid");
    let snapshot = match store.read(Consistency::Linearizable).await {
        Ok(snapshot) => snapshot,
        Err(error) => return Outcome::Rejected(error.to_string()),
    };
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX));
    let id = snapshot.request_id(now, rand::random());
    let admission = Admission::new(&snapshot, &Role::Global, id, now);
    let transaction = match admission.put(document, None) {
        Ok(admitted) => admitted.transaction,
        Err(reason) => return Outcome::Rejected(reason.to_string()),
    };
    let Some(transaction) = transaction else { return Outcome::Committed(snapshot.version()) };
    match store.write(&transaction).await {
        Ok(version) => Outcome::Committed(version),
        Err(WriteError::Unknown(reason)) => Outcome::Unknown(reason),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}
