//! An operator: changes a policy of its own again and again, at one node.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use higuma_model::{Admission, Document, Loopback, Role, Timestamp};
use higuma_store::{Consistency, Store, WriteError};
use serde_json::{Value, json};

use crate::record::{Operators, Shared};

pub(crate) const MESH: &str = "default";

/// The label of a policy that says which write it is of.
pub(crate) const WRITE: &str = "write";

/// Between two writes, in milliseconds.
const PAUSE_MS: std::ops::Range<u64> = 50..600;

/// What became of a write.
enum Fate {
    Done(u64),
    /// It changed nothing, and never will.
    Refused(String),
    Unknown(String),
}

/// Writes for as long as operators may.
pub(crate) async fn run(node: u64, store: &Store, shared: &Shared) {
    loop {
        tokio::time::sleep(Duration::from_millis(rand::random_range(PAUSE_MS))).await;
        if shared.borrow().operators == Operators::Rest {
            continue;
        }
        // Whoever is first makes it; for all others it is there.
        if let Fate::Refused(_) | Fate::Unknown(_) = put(store, mesh()).await {
            continue;
        }
        let number = {
            let mut record = shared.borrow_mut();
            let writes = record.writes.entry(node).or_default();
            writes.last += 1;
            writes.last
        };
        let fate = put(store, policy(node, number)).await;
        let mut record = shared.borrow_mut();
        let writes = record.writes.entry(node).or_default();
        let text = match fate {
            Fate::Done(version) => {
                writes.acknowledged = Some((number, version));
                format!("done at {version}")
            }
            Fate::Refused(why) => {
                writes.refused.insert(number);
                format!("refused: {why}")
            }
            Fate::Unknown(why) => format!("unknown: {why}"),
        };
        record.tell(&format!("operator {node}, write {number}: {text}"));
    }
}

fn mesh() -> Value {
    json!({ "type": "Mesh", "name": MESH })
}

fn policy(node: u64, number: u64) -> Value {
    // Unique, so that an outdated route never equals a later one.
    let timeout = format!("{}s", 3 * number + node);
    json!({
        "type": "MeshTimeout",
        "name": format!("of-{node}"),
        "mesh": MESH,
        "labels": { WRITE: number.to_string() },
        "spec": { "to": [{
            "targetRef": { "kind": "Mesh" },
            "default": { "http": { "requestTimeout": timeout } },
        }] },
    })
}

/// Admits a document on what is newest, as REST does, and writes it.
async fn put(store: &Store, document: Value) -> Fate {
    let document = Document::parse(document).expect("invariant: the simulation's own document");
    let snapshot = match store.read(Consistency::Linearizable).await {
        Ok(snapshot) => snapshot,
        Err(error) => return Fate::Refused(error.to_string()),
    };
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = Timestamp(i64::try_from(since.as_millis()).unwrap_or(i64::MAX));
    let admission = Admission {
        snapshot: &snapshot,
        role: &Role::Global,
        id: snapshot.request_id(now, rand::random()),
        now,
        strict: true,
        disable_mtls: false,
        loopback: Loopback::Refused,
    };
    let transaction = match admission.put(document, None) {
        Ok(admitted) => admitted.transaction,
        Err(why) => return Fate::Refused(why.to_string()),
    };
    let Some(transaction) = transaction else { return Fate::Done(snapshot.version()) };
    match store.write(&transaction).await {
        Ok(version) => Fate::Done(version),
        Err(WriteError::Unknown(why)) => Fate::Unknown(why),
        Err(error) => Fate::Refused(error.to_string()),
    }
}
