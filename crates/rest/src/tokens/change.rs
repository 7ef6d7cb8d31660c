//! Changes of the secrets that tokens rest on.

use higuma_model::{Check, Key, Operation, Origin, Refusal, Snapshot, Terms, Transaction};
use higuma_store::{Consistency, WriteError};
use higuma_tokens::Family;
use http::StatusCode;
use http::request::Parts;
use serde_json::Value;

use super::routes::DOING;
use crate::answer::Answer;
use crate::api::{Api, now};
use crate::error::ApiError;
use crate::origin;
use crate::write::{MAX_ROUNDS, random};

/// What is to be done, and what is answered then.
pub(super) struct Change {
    operations: Vec<Operation>,
    status: StatusCode,
    body: Value,
}

impl Change {
    pub(super) fn of(operations: Vec<Operation>, status: StatusCode, body: Value) -> Self {
        Self { operations, status, body }
    }

    pub(super) fn none(body: Value) -> Self {
        Self { operations: Vec::new(), status: StatusCode::OK, body }
    }
}

/// Makes a change on the state as it is, and again if that was another one meanwhile.
pub(super) async fn change(
    api: &Api,
    family: &Family,
    parts: &Parts,
    make: impl Fn(&Snapshot) -> Result<Change, ApiError>,
) -> Result<Answer, ApiError> {
    let origin: Origin = origin::of(api, DOING, parts)?;
    for round in 1.. {
        let read = api.store.read(Consistency::Linearizable).await;
        let snapshot = read.map_err(|error| (DOING, error))?;
        let mut checks: Vec<_> = mesh(&snapshot, family)?.into_iter().map(Check::Exists).collect();
        let Change { operations, status, body } = make(&snapshot)?;
        let answer = |version| Answer { status, version, modified_at: None, body, replayed: false };
        if operations.is_empty() {
            return Ok(answer(snapshot.version()));
        }
        checks.extend(operations.iter().filter_map(|operation| as_seen(&snapshot, operation)));
        let transaction = Transaction {
            id: snapshot.request_id(now(), random()),
            at: now(),
            writer: api.role.owner(),
            demands: Vec::new(),
            checks,
            operations,
            terms: Terms { quota: Some(api.quota), ..Terms::default() },
        };
        match api.store.write_from(&transaction, &origin).await {
            Ok(version) => return Ok(answer(version)),
            Err(WriteError::Refused(Refusal::Stale { what })) if round < MAX_ROUNDS => {
                tracing::debug!(what, "made again: the state changed");
            }
            Err(error) => return Err((DOING, error).into()),
        }
    }
    unreachable!("the last round returns")
}

/// The mesh that a family of tokens is of, if it is of one.
pub(super) fn mesh(snapshot: &Snapshot, family: &Family) -> Result<Option<Key>, ApiError> {
    let Family::Dataplane { mesh } = family else { return Ok(None) };
    let key = Key::mesh_resource(mesh);
    if snapshot.get(&key).is_none() {
        let detail = format!("there is no mesh {mesh:?}");
        return Err(ApiError::new(StatusCode::NOT_FOUND, "Mesh not found", detail));
    }
    Ok(Some(key))
}

/// That what an operation changes is as it was looked at.
fn as_seen(snapshot: &Snapshot, operation: &Operation) -> Option<Check> {
    let key = match operation {
        Operation::Put(draft) => &draft.key,
        Operation::Delete(key) => key,
        _ => return None,
    };
    Some(match snapshot.get(key) {
        Some(resource) => Check::Unchanged { key: key.clone(), modified_at: resource.modified_at },
        None => Check::Absent(key.clone()),
    })
}
