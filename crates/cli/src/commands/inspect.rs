//! `higuma inspect`: status of the cluster, zones, services, proxies and policies.

mod credentials;
pub(super) mod insights;
mod overview;
mod policies;
mod quotas;

use higuma_api::query::RetainedResources;
use higuma_model::{Key, Kind, Scope};
use higuma_serve::{MAX_JSON_VALUES, count_json_values};
use reqwest::Method;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::get::{display_name, documents, find, list, list_at};
use super::zone::require_global;
use super::{Session, cluster};
use crate::args::{InspectArgs, InspectTarget, ProxyView};
use crate::client::{Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, print};

pub(crate) async fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let is_in_mesh = match args.target {
        InspectTarget::Resources(kind) => kind.scope() == Scope::Mesh,
        target => target == InspectTarget::Services,
    };
    if args.mesh.is_some() && !is_in_mesh {
        return Err(Failure::usage("--mesh is only valid with dataplanes, services and policies"));
    }
    if args.include_eds && args.view != Some(ProxyView::ConfigDump) {
        return Err(Failure::usage("--include-eds is only valid with --type config-dump"));
    }
    match (args.target, args.policies.then_some(ProxyView::Policies).or(args.view)) {
        (_, Some(ProxyView::Policies)) => policies::show(&session, args).await,
        (_, Some(view)) => envoy(&session, args, view).await,
        _ if args.verify => verify(&session.client, args).await,
        (InspectTarget::Cluster, _) if args.name.is_some() => Err(Failure::usage(
            "`inspect cluster` takes no NAME; select a cluster with --server or --context",
        )),
        (InspectTarget::Cluster, _) => {
            let notices = credentials::fetch(&session.client, None).await;
            credentials::warnings(&notices).for_each(output::note);
            cluster::show(&session.client, args.output).await
        }
        (InspectTarget::Quotas, _) => quotas::show(&session.client, args).await,
        (InspectTarget::Services, _) => insights::services(&session, args).await,
        (InspectTarget::Resources(Kind::Mesh), _) => insights::meshes(&session, args).await,
        (InspectTarget::Resources(kind), _) if kind.info().policy.is_some() => {
            insights::policy(&session, args, kind).await
        }
        (InspectTarget::Resources(kind), _) => overviews(&session, args, kind).await,
    }
}

/// Prints a page of Envoy's admin interface.
async fn envoy(session: &Session, args: &InspectArgs, view: ProxyView) -> Result<(), Failure> {
    let key = match (args.target, &args.name) {
        (InspectTarget::Resources(kind), Some(name)) if kind.is_proxy() => Key::new(
            kind,
            if kind.is_zone_proxy() { "" } else { session.mesh(args.mesh.as_ref()) },
            name,
        ),
        _ => return Err(Failure::usage("--type requires a dataplane, zoneingress or zoneegress")),
    };
    let request = |key: &Key| {
        let request = Request::resource(Method::GET, key).inspection().unparsed();
        match view {
            ProxyView::Stats => request.segment("stats"),
            ProxyView::Clusters => request.segment("clusters"),
            _ => request.segment("xds").query("include_eds", args.include_eds.to_string()),
        }
    };
    let (_, response) = find(&session.client, &key, request).await?;
    let page = response.body.as_str().unwrap_or_default();
    match (view, args.output) {
        (ProxyView::ConfigDump, format) => print(format_config_dump(page, format)?),
        (_, Format::Table) => print(page),
        (_, format) => print(output::value(&response.body, format)?),
    }
}

/// Formats a config dump within bounded memory, because the proxy's owner decides what it contains.
fn format_config_dump(json: &str, format: Format) -> Result<String, Failure> {
    let malformed = |error: serde_json::Error| {
        Failure::error(format!("the proxy's config dump is not valid JSON: {error}"))
    };
    if format != Format::Yaml {
        serde_json::from_str::<IgnoredAny>(json).map_err(malformed)?;
        return Ok(output::escape_json(json));
    }

    if count_json_values(json.as_bytes()) > MAX_JSON_VALUES {
        return Err(Failure::error(format!(
            "the config dump has more than {MAX_JSON_VALUES} values, too many to convert to YAML: use -o json"
        )));
    }
    output::value(&serde_json::from_str(json).map_err(malformed)?, format)
}

/// Formats the status of one zone or proxy.
pub(super) fn status_table(kind: Kind, overview: Value) -> String {
    overview::table(kind, &[overview], OffsetDateTime::now_utc())
}

async fn overviews(session: &Session, args: &InspectArgs, kind: Kind) -> Result<(), Failure> {
    let notices = credentials::fetch(&session.client, args.mesh.as_deref()).await;
    credentials::warnings(&notices).for_each(output::note);
    let request = Request::list(kind, args.mesh.as_deref()).segment("_overview");
    let mut items = list(&session.client, &request).await?;
    fill_missing_versions(&session.client, &request, &mut items).await;
    credentials::annotate(kind, &mut items, &notices);
    if let Some(name) = &args.name {
        items.retain(|item| display_name(item) == *name || item["name"] == **name);
        if items.is_empty() {
            return Err(Failure::error(format!("{name:?} not found in {}", kind.path())));
        }
    }
    match args.output {
        Format::Table if items.is_empty() => {
            output::note(format!("no {} found", kind.path()));
            Ok(())
        }
        Format::Table => print(overview::table(kind, &items, OffsetDateTime::now_utc())),
        Format::Json => {
            print(output::value(&json!({"total": items.len(), "items": items}), Format::Json)?)
        }
        Format::Yaml => print(documents(&items)?),
    }
}

/// Requests that the global control plane compare a zone's resources with the expected state.
async fn verify(client: &Client, args: &InspectArgs) -> Result<(), Failure> {
    let Some(zone) =
        args.name.as_ref().filter(|_| args.target == InspectTarget::Resources(Kind::Zone))
    else {
        return Err(Failure::usage(
            "--verify requires a zone: `higuma inspect zone NAME --verify`",
        ));
    };
    let request = Request::post(&["zones", zone, "_verify"], json!({})).inspection();
    let report = require_global(client.send(&request).await)?.body;
    let gaps = unverified_replicas(&report);
    let subject = if gaps.is_empty() { "zone" } else { "the leader of zone" };
    let compared = &report["compared"];
    let differing = report["differing"].as_u64();

    // An older release retains nothing, and omits the field.
    let retained: RetainedResources =
        serde_json::from_value(report["retained"].clone()).unwrap_or_default();

    print(match (differing, report["first"].as_str()) {
        _ if args.output != Format::Table => output::value(&report, args.output)?,
        (Some(differing @ 1..), Some(first)) => format!(
            "{subject} {zone} differed in {differing} of {compared} resources, which were \
             resent\nfirst difference: {first}"
        ),
        _ if retained.total > 0 => {
            format!("{subject} {zone} has all {compared} resources of the global control plane")
        }
        _ => format!(
            "{subject} {zone} is in sync with the global control plane: {compared} resources"
        ),
    })?;

    let mut problems = Vec::new();
    if !gaps.is_empty() {
        problems.push(format!(
            "zone {zone} is not fully verified: {}. Run `higuma cluster status` against the zone",
            gaps.join("; ")
        ));
    }
    if let Some(description) = retained.describe(zone) {
        problems.push(format!("{description}; {}", RetainedResources::remedy(zone)));
    }
    if problems.is_empty() {
        return Ok(());
    }
    Err(Failure::new(Exit::Unconfirmed, problems.join("\n")))
}

/// Describes each replica that a verification does not cover.
fn unverified_replicas(report: &Value) -> Vec<String> {
    let Some(replicas) = report["replicas"].as_array().filter(|all| !all.is_empty()) else {
        return vec![
            "its replicas are not reported (older releases do not report them)".to_owned(),
        ];
    };
    let describe = |replica: &Value| match replica["silent"] == true {
        true => format!("replica {} is not responding", replica["id"]),
        false => format!("replica {} has not confirmed the same resources", replica["id"]),
    };
    replicas.iter().filter(|replica| replica["inSync"] != true).map(describe).collect()
}

/// Returns the zones whose proxies are not all confirmed to be up to date.
pub(super) async fn lagging_zones(client: &Client) -> Result<Vec<String>, Failure> {
    let request = Request::list(Kind::Zone, None).segment("_overview");
    let mut items = list(client, &request).await?;
    fill_missing_versions(client, &request, &mut items).await;
    let lagging = items.iter().filter(|zone| zone["higuma"]["upToDate"] != true);
    Ok(lagging.map(display_name).collect())
}

/// Fills in missing versions from the other servers. Only the node that holds a zone's stream knows
/// its proxies' versions. Unreachable servers are skipped.
async fn fill_missing_versions(client: &Client, request: &Request, items: &mut [Value]) {
    let request = request.clone().query("consistency", "stale");
    for server in client.servers() {
        if !items.iter().any(overview::lacks_version) {
            return;
        }
        if let Ok(peer_items) = list_at(client, server, &request).await {
            overview::merge(items, &peer_items);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_a_config_dump_only_if_it_is_small() {
        assert_eq!(format_config_dump(r#"{"a": 1}"#, Format::Yaml).unwrap().trim(), "a: 1");
        format_config_dump("{", Format::Json).unwrap_err();

        let large = format!("[{}0]", "{},".repeat(MAX_JSON_VALUES));
        assert_eq!(format_config_dump(&large, Format::Json).unwrap(), large);
        let failure = format_config_dump(&large, Format::Yaml).unwrap_err();
        assert!(failure.message.contains("use -o json"), "{}", failure.message);
    }
}
