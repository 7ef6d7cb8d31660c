//! `higuma inspect`: status of the cluster, zones and proxies.

mod credentials;
mod overview;
mod policies;

use higuma_model::Kind;
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::get::{display_name, documents, list, list_at};
use super::zone::require_global;
use super::{Session, cluster};
use crate::args::{InspectArgs, InspectTarget};
use crate::client::{Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, print};

pub(crate) async fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    if args.scope.mesh.is_some() && args.target != InspectTarget::Dataplanes {
        return Err(Failure::usage("--mesh is only valid with `inspect dataplanes`"));
    }
    if args.policies {
        return policies::show(&session, args).await;
    }
    if args.verify {
        return verify(&session.client, args).await;
    }
    if args.name.is_some() && args.target == InspectTarget::Cluster {
        return Err(Failure::usage(
            "`inspect cluster` takes no NAME; select a cluster with --server or --context",
        ));
    }
    let notices = credentials::fetch(&session.client, args.scope.mesh.as_deref()).await;
    credentials::warnings(&notices).for_each(output::note);
    if args.target == InspectTarget::Cluster {
        return cluster::show(&session.client, args.output).await;
    }
    let kind = match args.target {
        InspectTarget::Zones => Kind::Zone,
        InspectTarget::Zoneingresses => Kind::ZoneIngress,
        InspectTarget::Zoneegresses => Kind::ZoneEgress,
        InspectTarget::Dataplanes | InspectTarget::Cluster => Kind::Dataplane,
    };
    let request = Request::list(kind, args.scope.mesh.as_deref()).segment("_overview");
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
        Format::Table => print(overview::table(args.target, &items, OffsetDateTime::now_utc())),
        Format::Json => {
            print(output::value(&json!({"total": items.len(), "items": items}), Format::Json)?)
        }
        Format::Yaml => print(documents(&items)?),
    }
}

/// Requests that the global control plane compare a zone's resources with the expected state.
async fn verify(client: &Client, args: &InspectArgs) -> Result<(), Failure> {
    let Some(zone) = args.name.as_ref().filter(|_| args.target == InspectTarget::Zones) else {
        return Err(Failure::usage(
            "--verify requires a zone: `higuma inspect zone NAME --verify`",
        ));
    };
    let request = Request::post(&["zones", zone, "_verify"], json!({}));
    let report = require_global(client.send(&request).await)?.body;
    let gaps = unverified_replicas(&report);
    let subject = if gaps.is_empty() { "zone" } else { "the leader of zone" };
    let (compared, differing) = (&report["compared"], report["differing"].as_u64());
    print(match (differing, report["first"].as_str()) {
        _ if args.output != Format::Table => output::value(&report, args.output)?,
        (Some(differing @ 1..), Some(first)) => format!(
            "{subject} {zone} differed in {differing} of {compared} resources, which were \
             resent\nfirst difference: {first}"
        ),
        _ => format!(
            "{subject} {zone} is in sync with the global control plane: {compared} resources"
        ),
    })?;
    if gaps.is_empty() {
        return Ok(());
    }
    let text = format!(
        "zone {zone} is not fully verified: {}. Run `higuma cluster status` against the zone",
        gaps.join("; ")
    );
    Err(Failure::new(Exit::Unconfirmed, text))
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
