//! `higuma inspect meshes`, `services` and `POLICY NAME`.

use higuma_api::insight::{AffectedProxy, MeshInsight, ProxyCounts, ServiceInsight, ServiceStatus};
use higuma_model::{Key, Kind, Scope};
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::args::InspectArgs;
use crate::client::{Client, Request};
use crate::commands::get::{find, list};
use crate::commands::{Session, describe_key};
use crate::failure::Failure;
use crate::output::{Format, note, report, table};

pub(super) async fn meshes(session: &Session, args: &InspectArgs) -> Result<(), Failure> {
    let items: Vec<MeshInsight> = fetch(session, &["mesh-insights"], args.name.as_deref()).await?;
    let rows = items.iter().map(|mesh| {
        let policies: usize = mesh.policies.values().map(|it| it.total).sum();
        let mtls = mesh.mtls_mode.clone().unwrap_or_else(|| "off".to_owned());
        let counts =
            [online(mesh.dataplanes), mesh.services.total.to_string(), policies.to_string()];
        [mesh.name.clone(), mtls].into_iter().chain(counts).collect()
    });
    let header = ["MESH", "MTLS", "DATAPLANES", "SERVICES", "POLICIES"];
    show(&items, args.output, "no meshes found", || table(&header, &rows.collect::<Vec<_>>()))
}

pub(super) async fn services(session: &Session, args: &InspectArgs) -> Result<(), Failure> {
    let path = ["meshes", session.mesh(args.mesh.as_ref()), "service-insights"];
    let items: Vec<ServiceInsight> = fetch(session, &path, args.name.as_deref()).await?;
    let rows = items.iter().map(|service| {
        let status = match service.status {
            ServiceStatus::Online => "Online",
            ServiceStatus::PartiallyDegraded => "Partially degraded",
            ServiceStatus::Offline => "Offline",
            ServiceStatus::NotAvailable => "Unknown",
        };
        let (name, kind) = (service.name.clone(), service.service_type.clone());
        let (zones, protocols) = (joined(&service.zones), joined(&service.protocols));
        vec![name, status.to_owned(), online(service.dataplanes), zones, protocols, kind]
    });
    let header = ["SERVICE", "STATUS", "DATAPLANES", "ZONES", "PROTOCOL", "TYPE"];
    show(&items, args.output, "no services found", || table(&header, &rows.collect::<Vec<_>>()))
}

pub(super) async fn policy(
    session: &Session,
    args: &InspectArgs,
    kind: Kind,
) -> Result<(), Failure> {
    let missing =
        || Failure::usage(format!("specify a policy; `higuma get {}` lists them", kind.path()));
    let mesh = if kind.scope() == Scope::Mesh { session.mesh(args.mesh.as_ref()) } else { "" };
    let key = Key::new(kind, mesh, args.name.as_ref().ok_or_else(missing)?);
    let (stored, _) =
        find(&session.client, &key, |key| Request::resource(Method::GET, key)).await?;
    let items = affected(&session.client, &stored).await?;
    let empty = format!("{} selects no Dataplane", describe_key(&key));
    show(&items, args.output, &empty, || affected_table(&items))
}

/// Returns the Dataplanes that a policy selects.
pub(in crate::commands) async fn affected(
    client: &Client,
    policy: &Key,
) -> Result<Vec<AffectedProxy>, Failure> {
    let request = Request::resource(Method::GET, policy).segment("dataplanes").inspection();
    parse(list(client, &request).await?)
}

pub(in crate::commands) fn affected_table(items: &[AffectedProxy]) -> String {
    let rows =
        items.iter().map(|AffectedProxy { dataplane, display_name, attachments, .. }| {
            let parts: Vec<_> = attachments
                .iter()
                .map(|it| format!("{} {}", it.r#type, it.service).trim_end().to_owned())
                .collect();
            vec![display_name.clone(), dataplane.zone.clone(), parts.join(", ")]
        });
    table(&["DATAPLANE", "ZONE", "APPLIES TO"], &rows.collect::<Vec<_>>())
}

/// Returns the items of the list at `path`, or the one with this name.
async fn fetch<T: DeserializeOwned>(
    session: &Session,
    path: &[&str],
    name: Option<&str>,
) -> Result<Vec<T>, Failure> {
    match name {
        Some(name) => Ok(vec![session.client.fetch(&Request::get(path).segment(name)).await?]),
        None => parse(list(&session.client, &Request::get(path)).await?),
    }
}

fn parse<T: DeserializeOwned>(items: Vec<Value>) -> Result<Vec<T>, Failure> {
    serde_json::from_value(items.into())
        .map_err(|error| Failure::error(format!("invalid response: {error}")))
}

fn show<T: serde::Serialize>(
    items: &[T],
    format: Format,
    empty: &str,
    render: impl FnOnce() -> String,
) -> Result<(), Failure> {
    if items.is_empty() && format == Format::Table {
        note(empty);
        return Ok(());
    }
    report(&json!({"total": items.len(), "items": items}), format, |_| render())
}

fn online(counts: ProxyCounts) -> String {
    format!("{}/{}", counts.online, counts.total)
}

fn joined<'a>(values: impl IntoIterator<Item = &'a String>) -> String {
    let values: Vec<&str> = values.into_iter().map(String::as_str).collect();
    if values.is_empty() { "-".to_owned() } else { values.join(",") }
}
