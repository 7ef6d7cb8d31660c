//! `GET /meshes/{mesh}/_diagnose`: follows a call hop by hop.
//!
//! The zones evaluate the plans of their proxies, and the agents try the connections on the path. No
//! request is sent to an application, other than a check of its protocol.

mod backend;
mod missing;
mod proxy;
mod request;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use futures::future::join_all;
use higuma_api::PolicyRef;
use higuma_api::diagnose::{Cause, Diagnosis, Hop, LastChange, Status, Step, Verdict};
use higuma_api::history::Operation;
use higuma_api::progress::Notice;
use higuma_api::query::{self, ProxyId, Query, QueryError, Trace};
use higuma_model::{Kind, Resource, Role, Scope, Snapshot};
use higuma_store::Filter;
use serde::de::DeserializeOwned;

use crate::agent::proxy_id;
use crate::api::Api;
use crate::error::ApiError;
use crate::index::{with_index, zone_of};
use crate::response::ApiResponse;
use crate::routes::Call;
use crate::{expiry, history, read};
use request::{Request, Sources};

/// Maximum number of a route's backends that are followed.
const MAX_BACKENDS: usize = 16;

/// What all parts of one diagnosis share.
struct Context<'a> {
    api: &'a Api,
    state: Arc<Snapshot>,
    mesh: &'a str,
    /// The proxies that cannot connect with their credentials.
    rejected: Vec<Notice>,
    /// The zones that did not answer, and are therefore not asked again.
    unavailable: Mutex<BTreeSet<String>>,
}

/// A proxy on the path of a call.
#[derive(Clone)]
struct Proxy {
    zone: String,
    id: ProxyId,
}

pub(crate) async fn diagnose(call: Call) -> Result<ApiResponse, ApiError> {
    let (caller, Call { api, params, parts, .. }) = (call.caller(), call);
    let (request, state, mesh) = (Request::parse(&parts.uri)?, api.store.snapshot(), params.mesh());
    read::require_mesh(&state, mesh)?;
    api.progress.refresh().await;
    let mut rejected = expiry::notices(&api, &caller);
    rejected.retain(|notice| notice.rejected);
    let cx = Context { api: &api, state, mesh, rejected, unavailable: Mutex::default() };
    let diagnosis = match request.sources(&cx.state, mesh) {
        Ok(Sources { proxies, omitted }) => {
            let all = join_all(proxies.iter().map(|proxy| cx.diagnose_from(proxy, &request))).await;
            let all = all.into_iter().collect::<Result<Vec<_>, _>>()?;
            let worst = all.into_iter().rev().max_by_key(|diagnosis| diagnosis.verdict);
            let mut worst = worst.expect("invariant: there is a source");
            let note = format!(
                "{omitted} other instances of {}: name a Dataplane to check it",
                request.source
            );
            worst.unchecked.extend((omitted > 0).then_some(note));
            worst
        }
        Err(error) => cx.unregistered_source(&request).ok_or(error)?,
    };
    Ok(ApiResponse::ok(cx.state.version(), cx.with_authors(diagnosis).await))
}

impl Context<'_> {
    async fn query<T: DeserializeOwned>(&self, zone: &str, query: Query) -> Result<T, QueryError> {
        let unavailable = || self.unavailable.lock().unwrap_or_else(PoisonError::into_inner);
        if unavailable().contains(zone) {
            return Err(QueryError::ZoneUnavailable);
        }
        let result = self.api.query(zone, &query).await;
        let is_stuck =
            matches!(result, Err(QueryError::Timeout)) && !matches!(query, Query::Agent(..));
        unavailable().extend(is_stuck.then(|| zone.to_owned()));
        result
    }

    fn diagnosis(
        &self,
        (from, zone): (&str, &str),
        request: &Request,
        mut steps: Vec<Step>,
    ) -> Diagnosis {
        let mut seen = Vec::new();
        steps.retain(|step| {
            !seen.contains(step) && {
                seen.push(step.clone());
                true
            }
        });
        let (verdict, unknown) =
            (Verdict::of(&steps), steps.iter().filter(|it| it.status == Status::Unknown));
        let mut unchecked: Vec<_> = unknown.map(|step| step.message.clone()).collect();
        unchecked.extend(
            (verdict != Verdict::Fails)
                .then(|| "the application's response: no request was sent".to_owned()),
        );
        let (mesh, to) = (self.mesh.to_owned(), request.destination.clone());
        Diagnosis {
            mesh,
            from: from.to_owned(),
            zone: zone.to_owned(),
            to,
            verdict,
            steps,
            unchecked,
        }
    }

    /// Explains a caller that has no Dataplane, if its proxy was rejected.
    fn unregistered_source(&self, request: &Request) -> Option<Diagnosis> {
        let notice = self.rejected_like(&request.source)?;
        Some(self.diagnosis(
            (&notice.proxy, &notice.zone),
            request,
            vec![proxy::rejected(Hop::Source, notice)],
        ))
    }

    /// Finds a rejected proxy that is named after a service. Without a Dataplane, its tags are unknown.
    fn rejected_like(&self, service: &str) -> Option<&Notice> {
        let is_named = |name: &str| {
            name.strip_prefix(service).is_some_and(|it| it.is_empty() || it.starts_with(['-', '.']))
        };
        self.rejected.iter().find(|notice| notice.mesh == self.mesh && is_named(&notice.proxy))
    }

    async fn diagnose_from(
        &self,
        proxy: &Resource,
        request: &Request,
    ) -> Result<Diagnosis, ApiError> {
        let source = Proxy { zone: zone_of(proxy).to_owned(), id: proxy_id(proxy) };
        let status = self.statuses(&source.zone, vec![source.id.clone()]).await;
        let call = query::Call {
            mesh: self.mesh.to_owned(),
            proxy: source.id.name.clone(),
            binds_outbounds: status.iter().flatten().next().map(|status| status.binds_outbounds),
            ..request.call.clone()
        };
        let trace: Trace = match self.query(&source.zone, Query::Trace(call.clone())).await {
            Ok(trace) => trace,
            Err(_) => {
                let (key, call) =
                    (proxy.key.clone(), query::Call { binds_outbounds: None, ..call });
                with_index(self.api, &self.state, &source.zone, self.mesh, move |it| {
                    it.world().trace(&key, &call)
                })
                .await?
            }
        };
        let is_tls = trace.backends.iter().any(|it| it.arrival.is_tls && it.servers.is_empty());
        let mut steps = self.proxy_steps((Hop::Source, &source), &status, &trace.resources, is_tls);
        steps.extend(trace.steps);
        let backends =
            trace.backends.iter().take(MAX_BACKENDS).map(|backend| self.follow(&source, backend));
        for followed in join_all(backends).await {
            steps.extend(followed?);
        }
        if steps.iter().any(|step| step.cause == Some(Cause::UnknownName)) {
            steps.retain(|step| step.hop < Hop::Dns || step.status != Status::Pass);
        }
        let too_many = || {
            Step::unknown(
                Hop::Route,
                format!("only the first {MAX_BACKENDS} backends were checked"),
            )
        };
        steps.extend((trace.backends.len() > MAX_BACKENDS).then(too_many));
        Ok(self.diagnosis((&source.id.name, &source.zone), request, steps))
    }

    /// Adds who last changed the policy of each step that does not pass.
    async fn with_authors(&self, mut diagnosis: Diagnosis) -> Diagnosis {
        for step in diagnosis.steps.iter_mut().filter(|step| step.status != Status::Pass) {
            let Some(policy) = step.policy.as_ref().and_then(|policy| self.stored(policy)) else {
                continue;
            };
            let page = self
                .api
                .store
                .history()
                .page(Filter::for_key(&policy.key), Some(policy.modified_at + 1), 1)
                .await;
            step.changed = page
                .ok()
                .and_then(|page| Some(last_change(&history::change(page.changes.first()?))));
            if policy.owner != self.api.role.owner() {
                // The history of a copy records the control plane that synced it.
                step.changed.iter_mut().for_each(|change| change.who = None);
                diagnosis.unchecked.push(format!(
                    "who changed {}: that is recorded by {}",
                    policy.name_at_owner(),
                    policy.owner
                ));
            }
        }
        let is_unexplained =
            |step: &Step| step.cause == Some(Cause::PermissionDenied) && step.policy.is_none();
        if let Some(index) = diagnosis.steps.iter().position(is_unexplained) {
            diagnosis.steps.splice(index + 1..index + 1, self.latest_permission_change().await);
        }
        diagnosis
    }

    fn stored(&self, PolicyRef { r#type, name, zone }: &PolicyRef) -> Option<&Arc<Resource>> {
        let kind: Kind = r#type.parse().ok()?;
        let mut all =
            self.state.in_mesh(kind, if kind.scope() == Scope::Mesh { self.mesh } else { "" });
        let is_standalone = matches!(self.api.role, Role::Standalone(_));
        all.find(|it| {
            it.name_at_owner() == name
                && (is_standalone || zone_of(it) == zone.as_deref().unwrap_or_default())
        })
    }

    /// Describes the latest change of a permission, if it may have taken access away.
    async fn latest_permission_change(&self) -> Option<Step> {
        let mut changes = Vec::new();
        for kind in [Kind::MeshTrafficPermission, Kind::TrafficPermission] {
            let filter = Filter { kind: Some(kind), mesh: Some(self.mesh.to_owned()), name: None };
            changes.extend(self.api.store.history().page(filter, None, 1).await.ok()?.changes);
        }
        let latest = changes.iter().max_by_key(|change| change.version)?;
        let change = history::change(latest);
        let (edit, stored) = change
            .changes
            .iter()
            .zip(&latest.edits)
            .find(|(it, _)| it.operation != Operation::Created)?;
        let verb = if edit.operation == Operation::Deleted { "deleted" } else { "updated" };
        let name = stored
            .before
            .as_ref()
            .map_or_else(|| stored.key.name(), |it| it.name_at_owner())
            .to_owned();
        let step = Step::warning(
            Hop::Permission,
            format!("the latest change of the mesh's permissions {verb} {name}"),
        );
        Some(Step {
            changed: Some(last_change(&change)),
            ..step.by(Some(PolicyRef { r#type: edit.r#type.clone(), name, zone: None }))
        })
    }
}

fn last_change(change: &higuma_api::history::Change) -> LastChange {
    LastChange {
        version: change.version,
        at: change.at.clone(),
        who: change.who.clone(),
        reason: change.reason.clone(),
    }
}
