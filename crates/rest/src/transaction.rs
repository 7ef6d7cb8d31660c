//! `POST /_transactions`: several changes applied atomically as one log entry. Each is admitted
//! against the state that the preceding ones produce.

mod analysis;
mod impact;
mod request;

use std::sync::Arc;

use higuma_api::plan::{OperationResult, Outcome, Preview, ResourceRef, TransactionResult};
use higuma_model::{
    Admission, ApplyRejection, Effect, Intent, Key, MAX_BULK_OPERATIONS, MAX_OPERATIONS, Origin,
    Rejection, Scope, Snapshot, Timestamp, Transaction, TransactionBuilder, Violation,
    WriteOptions, change_warnings, render,
};
use higuma_store::{WriteError, preview};
use http::{Uri, header};

use crate::api::{Api, now};
use crate::body;
use crate::caller::Caller;
use crate::error::{Action, ApiError};
use crate::expiry::mesh_warnings;
use crate::idempotency::{IdempotencyKey, effect, modified_at};
use crate::mutant::Mutant;
use crate::optimistic::{self, Attempt, Basis};
use crate::origin;
use crate::permission::write_permissions;
use crate::response::ApiResponse;
use crate::routes::Call;
use crate::write::{provide_cas, random};
pub(crate) use impact::plan;
use request::{Change, RequestOp};

const ACTION: Action = Action::Transact;

pub(crate) async fn transactions(
    Call { api, parts, body, .. }: Call,
) -> Result<ApiResponse, ApiError> {
    let (api, parts) = (&*api, &parts);
    let query =
        Query::parse(&parts.uri).map_err(|violations| ApiError::invalid(ACTION, violations))?;
    for name in [header::IF_MATCH, header::IF_NONE_MATCH] {
        if parts.headers.contains_key(&name) {
            let reason =
                "is not supported for transactions; set ifMatch or ifAbsent on each operation";
            return Err(ApiError::invalid(ACTION, vec![violation(name.as_str(), reason)]));
        }
    }
    body::require_json(&parts.headers)?;
    let body = body::read(body).await?;
    let idempotency_key = IdempotencyKey::from_request(ACTION, parts, &body)?;
    let idempotency_key =
        idempotency_key.filter(|_| Mutant::active(api.mutant) != Some(Mutant::ForgetKeys));
    if query.dry_run && idempotency_key.is_some() {
        let reason = "must not be set for a dry run";
        return Err(ApiError::invalid(ACTION, vec![violation("Idempotency-Key", reason)]));
    }
    let caller = Caller::from_request(parts);
    if query.bulk && !caller.is_admin() {
        return Err(ApiError::forbidden(&caller, "bulk transactions require an administrator"));
    }

    let _turn = api.start_change(&caller, body.len()).await?;
    let limit = if query.bulk { MAX_BULK_OPERATIONS } else { MAX_OPERATIONS };
    let ops = request::parse(body::json(&body)?, &api.role, query.strict, limit)
        .map_err(|violations| ApiError::invalid(ACTION, violations))?;
    authorize(&caller, &ops)?;
    let origin = origin::from_request(api, ACTION, parts)?;
    apply(api, &TransactionRequest { caller, ops, query, idempotency_key, origin }).await
}

/// Authorizes every operation before any is admitted.
fn authorize(caller: &Caller, ops: &[RequestOp]) -> Result<(), ApiError> {
    for (index, op) in ops.iter().enumerate() {
        let is_delete = matches!(op.change, Change::Delete);
        if let Some(reason) = caller.missing_permission(&write_permissions(&op.key, is_delete)) {
            let error = ApiError::forbidden(caller, reason);
            return Err(error.in_operation(ACTION, &op.path(index), &op.subject()));
        }
    }
    Ok(())
}

/// A parsed transaction request.
struct TransactionRequest {
    caller: Caller,
    ops: Vec<RequestOp>,
    query: Query,
    idempotency_key: Option<IdempotencyKey>,
    origin: Origin,
}

async fn apply(api: &Api, request: &TransactionRequest) -> Result<ApiResponse, ApiError> {
    // A dry run writes no entry that could carry checks, and a bulk entry has no room for more.
    let mut local = None;
    if !request.query.dry_run && !request.query.bulk {
        local = Basis::local(api, &request.intents());
    }
    optimistic::write(api, &request.caller, ACTION, local, |basis| attempt(api, request, basis))
        .await
}

/// Admits the request against one snapshot and writes it.
async fn attempt(
    api: &Api,
    request: &TransactionRequest,
    basis: Basis,
) -> Result<Attempt, ApiError> {
    let Basis { snapshot, checks } = basis;
    if let Some(idempotency_key) = &request.idempotency_key
        && let Some(first) = idempotency_key.lookup(ACTION, &snapshot)?
    {
        let response = request.response(&first.effects, first.version);
        return Ok(Attempt::Unwritten(ApiResponse { replayed: true, ..response }));
    }

    let mut plan = request.plan(api, &snapshot, now()).await?;
    if request.query.dry_run {
        let version = snapshot.version();
        let (operations, also_deleted) = plan.preview(request, &snapshot)?;
        let expiring = request.ops.iter().flat_map(|op| mesh_warnings(&plan.after, &op.key));
        let mut warnings: Vec<_> = expiring.collect();
        if !api.safe_mode {
            warnings.extend(plan.collect_warnings(api, request, snapshot).await);
        }

        let preview = Some(Preview { dry_run: true, also_deleted, advice: warnings });
        let result = TransactionResult { version, operations, preview };
        return Ok(Attempt::Unwritten(ApiResponse::ok(version, result)));
    }
    if plan.transaction.operations.is_empty() && request.idempotency_key.is_none() {
        return Ok(Attempt::Unwritten(request.response(&plan.effects, snapshot.version())));
    }

    plan.transaction.checks.extend(checks);
    let result = match Mutant::active(api.mutant) {
        Some(Mutant::SplitTransaction) => {
            write_split(api, &plan.transaction, &request.origin).await
        }
        _ => api.store.write_with_origin(&plan.transaction, &request.origin).await,
    };
    let describe = |error| match error {
        WriteError::Rejected(rejection) => request.rejection_error(&rejection),
        error => (ACTION, error).into(),
    };
    let version = match result {
        Ok(version) => version,
        Err(error) => return Ok(Attempt::from_error(error, describe)),
    };

    let current = api.store.applied_state();
    if let Some(idempotency_key) = &request.idempotency_key
        && let Some(first) = idempotency_key.lookup(ACTION, &current)?
    {
        let replayed = first.id != plan.transaction.id;
        let response = request.response(&first.effects, first.version);
        return Ok(Attempt::Committed(ApiResponse { replayed, ..response }));
    }
    Ok(Attempt::Committed(request.response(&plan.effects, version)))
}

/// Implements a deliberate defect: writes the first half, then the rest unconditionally.
async fn write_split(
    api: &Api,
    transaction: &Transaction,
    origin: &Origin,
) -> Result<u64, WriteError> {
    let (first, rest) = transaction.operations.split_at(transaction.operations.len() / 2);
    let id = api.store.snapshot().request_id(transaction.at, random());
    let options = WriteOptions::default();
    let first = Transaction { id, operations: first.to_vec(), options, ..transaction.clone() };
    api.store.write_with_origin(&first, origin).await?;
    let (preconditions, checks) = (Vec::new(), Vec::new());
    let operations = rest.to_vec();
    let rest = Transaction { preconditions, checks, operations, ..transaction.clone() };
    api.store.write_with_origin(&rest, origin).await
}

/// The outcome of admitting a transaction against one state.
struct Plan {
    transaction: Transaction,
    effects: Vec<Effect>,
    after: Snapshot,
    /// Warnings about the CAs that it installs.
    warnings: Vec<String>,
}

impl TransactionRequest {
    fn intents(&self) -> Vec<Intent<'_>> {
        let intents = self.ops.iter().map(|op| match op.change {
            Change::Put { .. } => Intent::Put(&op.key),
            Change::Delete => Intent::Delete(&op.key),
        });
        intents.collect()
    }

    async fn plan(&self, api: &Api, before: &Snapshot, now: Timestamp) -> Result<Plan, ApiError> {
        let id = before.request_id(now, random());
        let Query { strict, disable_mtls, .. } = self.query;
        let first = Admission {
            quotas: &api.quotas,
            strict,
            disable_mtls,
            loopback: api.loopback,
            ..Admission::new(before, &api.role, id, now)
        };
        let mut quota = api.quotas.total();
        let mut builder = TransactionBuilder::new(&first);
        let mut effects = Vec::with_capacity(self.ops.len());
        let (mut state, mut warnings) = (before.clone(), Vec::new());
        let pending: Vec<_> = self.ops.iter().filter_map(RequestOp::secret).collect();
        for (index, op) in self.ops.iter().enumerate() {
            let locate =
                |error: ApiError| error.in_operation(ACTION, &op.path(index), &op.subject());
            let rejected = |reason: Rejection| locate(ApiError::rejected(ACTION, reason));
            let principal = self.caller.principal(&op.key);
            quota = quota.min(api.state_quota(principal));
            let admission = Admission { snapshot: &state, principal, ..first };
            let admitted = match &op.change {
                Change::Put { document, .. } => {
                    admission.put_with(document.clone(), op.precondition, &pending)
                }
                Change::Delete => admission.delete(&op.key, op.precondition),
            };
            let mut admitted = admitted.map_err(rejected)?;
            // The document's own warnings are reported with its operation.
            admitted.warnings.clear();
            provide_cas(api, &state, &mut admitted).await.map_err(locate)?;
            warnings.append(&mut admitted.warnings);
            let next = match &admitted.transaction {
                Some(transaction) => preview(&state, transaction).map_err(|rejection| {
                    locate(ApiError::from_store_rejection(ACTION, &rejection))
                })?,
                None => state.clone(),
            };
            builder.add(&state, &op.key, admitted).map_err(rejected)?;
            effects.push(effect(&op.key, &state, &next));
            state = next;
        }
        let mut transaction = builder.build();
        transaction.options.quota = Some(quota);
        transaction.options.idempotency =
            self.idempotency_key.map(|idempotency_key| idempotency_key.record(&effects));
        Ok(Plan { transaction, effects, after: state, warnings })
    }

    fn results(&self, effects: &[Effect], version: u64) -> Vec<OperationResult> {
        self.ops
            .iter()
            .zip(effects)
            .map(|(op, effect)| operation_result(op, *effect, version))
            .collect()
    }

    fn response(&self, effects: &[Effect], version: u64) -> ApiResponse {
        let operations = self.results(effects, version);
        ApiResponse::ok(version, TransactionResult { version, operations, preview: None })
    }

    /// Converts a rejection by the store, attributing it to an operation if possible.
    fn rejection_error(&self, rejection: &ApplyRejection) -> ApiError {
        let error = ApiError::from_store_rejection(ACTION, rejection);
        let (ApplyRejection::Precondition { key, .. } | ApplyRejection::NotOwner { key, .. }) =
            rejection
        else {
            return error;
        };
        match self.ops.iter().enumerate().find(|(_, op)| op.key == *key) {
            Some((index, op)) => error.in_operation(ACTION, &op.path(index), &op.subject()),
            None => error,
        }
    }
}

impl Plan {
    /// Returns each resource before and after, and the number of other resources that are deleted.
    fn preview(
        &self,
        request: &TransactionRequest,
        before: &Snapshot,
    ) -> Result<(Vec<OperationResult>, usize), ApiError> {
        // Preview the entire transaction, so that a dry run also reports rejections at apply time.
        let after = preview(before, &self.transaction)
            .map_err(|rejection| request.rejection_error(&rejection))?;
        let mut results = request.results(&self.effects, before.version());
        for (item, op) in results.iter_mut().zip(&request.ops) {
            let [old, new] = [before, &self.after].map(|state| state.get(&op.key));
            // The version to pass as `ifMatch` to apply exactly what was previewed.
            item.modified_at = old.map(|resource| resource.modified_at);
            if item.result != Outcome::Unchanged {
                (item.before, item.after) = (old.map(|it| render(it)), new.map(|it| render(it)));
            }
        }
        let is_requested = |key: &Key| request.ops.iter().any(|op| op.key == *key);
        let removed = after.since(before).removed;
        Ok((results, removed.iter().filter(|resource| !is_requested(&resource.key)).count()))
    }

    /// Computes the warnings on a blocking thread, because this scans all proxies of a mesh.
    async fn collect_warnings(
        self,
        api: &Api,
        request: &TransactionRequest,
        before: Arc<Snapshot>,
    ) -> Vec<String> {
        let is_put = |op: &&RequestOp| matches!(op.change, Change::Put { .. });
        let put: Vec<Key> = request.ops.iter().filter(is_put).map(|op| op.key.clone()).collect();
        let thread = crate::index::thread(api, &api.slots.analyses);
        let task = analysis::run(thread, move || {
            [
                change_warnings(&before, &self.after, &put),
                higuma_xds::disruptions(&before, &self.after),
            ]
            .concat()
        });
        [self.warnings, task.await].concat()
    }
}

fn operation_result(
    RequestOp { key, change, .. }: &RequestOp,
    effect: Effect,
    version: u64,
) -> OperationResult {
    OperationResult {
        result: match effect {
            Effect::Created => Outcome::Created,
            Effect::Updated => Outcome::Updated,
            Effect::Unchanged { .. } => Outcome::Unchanged,
            Effect::Deleted => Outcome::Deleted,
        },
        resource: ResourceRef {
            r#type: key.kind().to_string(),
            mesh: (key.kind().scope() == Scope::Mesh).then(|| key.mesh().to_owned()),
            name: key.name().to_owned(),
        },
        modified_at: modified_at(effect, version),
        warnings: if let Change::Put { warnings, .. } = change {
            warnings.clone()
        } else {
            Vec::new()
        },
        before: None,
        after: None,
    }
}

/// Query parameters of a transaction. Unknown parameters are rejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Query {
    dry_run: bool,
    strict: bool,
    /// Whether puts may disable a mesh's mTLS.
    disable_mtls: bool,
    /// Allows [`MAX_BULK_OPERATIONS`].
    bulk: bool,
}

impl Query {
    fn parse(uri: &Uri) -> Result<Self, Vec<Violation>> {
        let pairs = axum::extract::Query::<Vec<(String, String)>>::try_from_uri(uri)
            .map_err(|error| vec![violation("", error.to_string())])?;
        let mut query = Self::default();
        let mut violations = Vec::new();
        for (key, value) in &pairs.0 {
            let field = match &**key {
                "dry-run" => &mut query.dry_run,
                "bulk" => &mut query.bulk,
                "strict" => &mut query.strict,
                "disable-mtls" => &mut query.disable_mtls,
                _ => {
                    let reason =
                        "is not supported here; expected bulk, dry-run, strict or disable-mtls";
                    violations.push(violation(key, reason));
                    continue;
                }
            };
            match value.parse() {
                Ok(value) => *field = value,
                Err(_) => violations.push(violation(key, "must be true or false")),
            }
        }
        if violations.is_empty() { Ok(query) } else { Err(violations) }
    }
}

fn violation(field: &str, reason: impl Into<String>) -> Violation {
    Violation { field: field.to_owned(), reason: reason.into() }
}

#[cfg(test)]
mod tests;
