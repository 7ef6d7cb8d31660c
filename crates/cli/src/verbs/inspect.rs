//! `higuma inspect`: how the cluster, its zones and their proxies are doing.

mod credentials;
mod overview;

use higuma_model::Kind;
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::get::{display_name, documents, list, list_at};
use super::zone::at_global;
use super::{Session, cluster};
use crate::args::{InspectArgs, Inspected};
use crate::client::{Client, Request};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, print};

pub(crate) async fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection)?;
    if args.scope.mesh.is_some() && args.what != Inspected::Dataplanes {
        return Err(Failure::usage("--mesh is for `inspect dataplanes` only"));
    }
    if args.verify {
        return verify(&session.client, args).await;
    }
    let notices = credentials::fetch(&session.client, args.scope.mesh.as_deref()).await;
    credentials::warnings(&notices).for_each(output::note);
    if args.what == Inspected::Cluster {
        return cluster::show(&session.client, args.output).await;
    }
    let kind = match args.what {
        Inspected::Zones => Kind::Zone,
        Inspected::Zoneingresses => Kind::ZoneIngress,
        Inspected::Dataplanes | Inspected::Cluster => Kind::Dataplane,
    };
    let request = Request::all(kind, args.scope.mesh.as_deref()).below("_overview");
    let mut items = list(&session.client, &request).await?;
    ask_holders(&session.client, &request, &mut items).await;
    credentials::annotate(kind, &mut items, &notices);
    if let Some(name) = &args.name {
        items.retain(|item| display_name(item) == *name || item["name"] == **name);
        if items.is_empty() {
            return Err(Failure::refused(format!(
                "there is no {name:?} among the {}",
                kind.path()
            )));
        }
    }
    match args.output {
        Format::Table if items.is_empty() => {
            output::note(format!("there are no {}", kind.path()));
            Ok(())
        }
        Format::Table => print(overview::table(args.what, &items, OffsetDateTime::now_utc())),
        Format::Json => {
            print(output::value(&json!({"total": items.len(), "items": items}), Format::Json)?)
        }
        Format::Yaml => print(documents(&items)?),
    }
}

/// Has the global compare a zone with what it would send it.
async fn verify(client: &Client, args: &InspectArgs) -> Result<(), Failure> {
    let Some(zone) = args.name.as_ref().filter(|_| args.what == Inspected::Zones) else {
        return Err(Failure::usage(
            "--verify is for one zone: `higuma inspect zone NAME --verify`",
        ));
    };
    let request = Request::post(&["zones", zone, "_verify"], json!({}));
    let verified = at_global(client.send(&request).await)?.body;
    let gaps = unverified_replicas(&verified);
    let subject = if gaps.is_empty() { "zone" } else { "the leader of zone" };
    let (compared, differing) = (&verified["compared"], verified["differing"].as_u64());
    print(match (differing, verified["first"].as_str()) {
        _ if args.output != Format::Table => output::value(&verified, args.output)?,
        (Some(differing @ 1..), Some(first)) => format!(
            "{subject} {zone} differed in {differing} of {compared} resources, which were sent again\nthe first of them: {first}"
        ),
        _ => format!("{subject} {zone} has what the global would send it: {compared} resources"),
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
fn unverified_replicas(verified: &Value) -> Vec<String> {
    let Some(replicas) = verified["replicas"].as_array().filter(|all| !all.is_empty()) else {
        return vec![
            "its replicas are not reported (older releases do not report them)".to_owned(),
        ];
    };
    let describe = |replica: &Value| match replica["silent"] == true {
        true => format!("replica {} does not respond", replica["id"]),
        false => format!("replica {} has not confirmed the same resources", replica["id"]),
    };
    replicas.iter().filter(|replica| replica["inSync"] != true).map(describe).collect()
}

/// Zones of which it is not known that all of their proxies run the newest that concerns them.
pub(super) async fn zones_behind(client: &Client) -> Result<Vec<String>, Failure> {
    let request = Request::all(Kind::Zone, None).below("_overview");
    let mut items = list(client, &request).await?;
    ask_holders(client, &request, &mut items).await;
    let behind = items.iter().filter(|zone| zone["higuma"]["upToDate"] != true);
    Ok(behind.map(display_name).collect())
}

/// What a proxy runs is known only to the node that holds its zone's stream: where the answer
/// lacks it, the other servers are asked. One that can't be asked leaves the answer as it is.
async fn ask_holders(client: &Client, request: &Request, items: &mut [Value]) {
    let request = request.clone().query("consistency", "stale");
    for server in client.servers() {
        if !items.iter().any(overview::lacks_version) {
            return;
        }
        if let Ok(others) = list_at(client, server, &request).await {
            overview::complete(items, &others);
        }
    }
}
