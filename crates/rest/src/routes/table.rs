//! Every operation of the API, with its authorization and its types.

use higuma_api::cluster::{AddRequest, Cluster, EmptyRequest, PromoteRequest, TransferRequest};
use higuma_api::insight::{AffectedProxy, Graph, MatchedPolicies, MeshInsight, ServiceInsight};
use higuma_api::local_admin::CredentialLocation;
use higuma_api::migration::{KumaApi, Migration, StopRequest};
use higuma_api::plan::{Plan, TransactionRequest, TransactionResult};
use higuma_api::progress::{Notices, Propagation};
use higuma_api::tokens::{DataplaneTokenRequest, UserTokenRequest, ZoneTokenRequest};
use higuma_api::{List, ResourceTypes, Server, User};
use higuma_model::{Kind, Scope};
use http::Method;

use super::{Content, Route, openapi};
use crate::permission::Rule::{self, Admin, AnyRead, History, Inspect, Public, Read, ReadKinds};
use crate::{
    admin, agent, backup, check, cluster, diagnose, expiry, guard, gui, history, insight,
    local_admin, overview, path, progress, rules, transaction, watch,
};

const TEXT: Content = Content::Other("text/plain");
const READ: &[&str] = &["consistency", "min-version"];
const PAGE: &[&str] = &["consistency", "min-version", "size", "offset", "name"];
const OVERVIEW_PAGE: &[&str] =
    &["consistency", "min-version", "size", "offset", "after", "name", "tag", "service", "gateway"];
const PROXY_PAGE: &[&str] =
    &["consistency", "min-version", "size", "offset", "name", "tag", "service", "gateway"];
const ZONES: Rule = ReadKinds(&[Kind::Zone]);
const PROXIES: Rule = ReadKinds(&[Kind::Dataplane]);

fn get(path: &'static str, rule: Rule, summary: &'static str) -> Route {
    Route::new(Method::GET, path, rule, summary)
}

fn post(path: &'static str, rule: Rule, summary: &'static str) -> Route {
    Route::new(Method::POST, path, rule, summary)
}

fn is_global(kind: Kind) -> bool {
    kind.scope() == Scope::Global
}

fn is_in_mesh(kind: Kind) -> bool {
    kind.scope() == Scope::Mesh
}

/// A path that ends in a fixed segment precedes those that have a name there.
pub(super) fn all() -> Vec<Route> {
    [server(), cluster(), changes(), zones(), tokens(), inspection(), proxies(), resources()]
        .into_iter()
        .flatten()
        .collect()
}

fn server() -> Vec<Route> {
    vec![
        get("/", Public, "Describe the server").returns(Content::of::<Server>()).to(cluster::index),
        get("/who-am-i", Public, "Get the authenticated user")
            .returns(Content::of::<User>())
            .to(guard::who_am_i),
        get("/_local-admin", Public, "Locate the local administrator's credential, over loopback")
            .returns(Content::of::<CredentialLocation>())
            .to(local_admin::location),
        get("/openapi.json", Public, "Get this document").to(openapi::document),
        get("/gui", Public, "").to(gui::file),
        get("/gui/{file}", Public, "").to(gui::file),
        get("/_resources", AnyRead, "List the resource types")
            .returns(Content::of::<ResourceTypes>())
            .to(cluster::resource_types),
        get("/_check", Inspect, "Check the health of the deployment")
            .returns(Content::of::<higuma_api::check::Checks>())
            .to(check::check),
        get("/_credentials", AnyRead, "List expiring and rejected credentials")
            .returns(Content::of::<Notices>())
            .to(expiry::list),
        get("/_quotas", AnyRead, "List the quotas and their use")
            .returns(Content::of::<higuma_api::quota::QuotaUsages>())
            .to(crate::quota::list),
        get("/_progress", AnyRead, "Get the propagation of changes")
            .returns(Content::of::<Propagation>())
            .to(progress::progress),
        get("/_backup", Admin, "Download a backup")
            .query(READ)
            .returns(Content::Other("application/octet-stream"))
            .to(backup::backup),
    ]
}

fn cluster() -> Vec<Route> {
    vec![
        get("/_cluster", ZONES, "Get the Raft members")
            .query(&["probe"])
            .returns(Content::of::<Cluster>())
            .to(cluster::cluster),
        post("/_cluster/leader", Admin, "Transfer leadership")
            .takes(Content::of::<TransferRequest>())
            .to(admin::transfer),
        post("/_cluster/secrets-key", Admin, "Re-encrypt the secrets")
            .takes(Content::of::<EmptyRequest>())
            .to(admin::rotate),
        post("/_cluster/members", Admin, "Add a learner")
            .takes(Content::of::<AddRequest>())
            .to(admin::add),
        post("/_cluster/members/{id}/vote", Admin, "Promote a learner")
            .takes(Content::of::<PromoteRequest>())
            .to(admin::promote),
        Route::new(Method::DELETE, "/_cluster/members/{id}", Admin, "Remove a member")
            .to(admin::remove),
    ]
}

fn changes() -> Vec<Route> {
    let history = |path, kinds| {
        get(path, History, "List changes, the newest first")
            .kinds(kinds)
            .query(&["consistency", "size", "before", "type"])
            .returns(Content::of::<higuma_api::history::History>())
            .to(history::list)
    };
    vec![
        post("/_transactions", Rule::AnyWrite, "Apply changes atomically")
            .query(&["dry-run", "strict", "disable-mtls", "bulk"])
            .takes(Content::of::<TransactionRequest>())
            .returns(Content::of::<TransactionResult>())
            .to(transaction::transactions),
        post("/_plan", AnyRead, "Predict the effect of changes that the user may write, in meshes that the user may inspect")
            .query(&["strict", "shadow"])
            .takes(Content::of::<TransactionRequest>())
            .returns(Content::of::<Plan>())
            .to(transaction::plan),
        get("/_diff", History, "Compare two versions")
            .query(&["consistency", "from", "to", "type", "mesh", "name"])
            .returns(Content::of::<higuma_api::history::Diff>())
            .to(history::diff),
        get("/_watch", History, "Stream changes as server-sent events")
            .query(&["from", "type", "mesh", "name"])
            .returns(Content::Other("text/event-stream"))
            .to(watch::watch),
        history("/_history", |_| true),
        history("/meshes/{mesh}/_history", |_| true),
        history("/{type}/_history", |_| true),
        history("/{type}/{name}/_history", is_global),
        history("/meshes/{mesh}/{type}/_history", is_in_mesh),
        history("/meshes/{mesh}/{type}/{name}/_history", is_in_mesh),
    ]
}

fn zones() -> Vec<Route> {
    vec![
        get(
            "/zones/{name}/_owned",
            ReadKinds(&[Kind::Zone, Kind::Dataplane]),
            "List a zone's resources, at the global",
        ),
        post("/zones/{name}/_replace", Admin, "Retire a zone's store, at the global")
            .takes(Content::Object),
        post("/zones/{name}/_rotate-cas", Admin, "Issue new zone CAs, at the global"),
        post("/zones/{name}/_revoke", Admin, "Revoke a zone's certificates, at the global")
            .takes(Content::Object),
        post(
            "/zones/{name}/_drain",
            Rule::WriteZones,
            "Shift traffic away from a zone, at the global",
        ),
        post("/zones/{name}/_undrain", Rule::WriteZones, "Stop draining a zone, at the global"),
        post(
            "/zones/{name}/_verify",
            Rule::WriteZones,
            "Compare and repair a zone's resources, at the global",
        ),
        get("/_kds", Admin, "Get the sync state, in a zone"),
        get("/_kds/difference", Admin, "Preview adopting the global, in a zone").query(&["prune"]),
        post("/_kds/adopt", Admin, "Adopt the global at a previewed position, in a zone")
            .query(&["prune"])
            .takes(Content::Object),
        get("/_migration", Admin, "Compare the proxies in Kuma and Higuma, in a zone")
            .query(&["ready"])
            .returns(Content::of::<Migration>()),
        Route::new(Method::PUT, "/_migration", Admin, "Start mirroring with Kuma, in a zone")
            .takes(Content::of::<KumaApi>()),
        post("/_migration/stop", Admin, "Stop mirroring with Kuma, in a zone")
            .takes(Content::of::<StopRequest>()),
    ]
}

fn tokens() -> Vec<Route> {
    let mut routes = vec![
        post("/tokens/user", Admin, "Issue a user token")
            .takes(Content::of::<UserTokenRequest>())
            .returns(TEXT),
        post("/tokens/zone", Admin, "Issue a zone token")
            .takes(Content::of::<ZoneTokenRequest>())
            .returns(TEXT),
        post("/tokens/dataplane", Rule::DataplaneTokens, "Issue a dataplane token")
            .takes(Content::of::<DataplaneTokenRequest>())
            .returns(TEXT),
        Route::new(
            Method::PUT,
            "/tokens/dataplane/{mesh}/kuma-keys",
            Admin,
            "Accept the tokens that Kuma issued",
        )
        .takes(Content::of::<higuma_api::tokens::KumaKeys>()),
    ];
    macro_rules! family {
        ($($prefix:literal),*) => {$(routes.extend([
            get(concat!($prefix, "/signing-keys"), Admin, "List the signing keys"),
            post(concat!($prefix, "/signing-keys"), Admin, "Generate a new active signing key"),
            Route::new(Method::DELETE, concat!($prefix, "/signing-keys/{id}"), Admin, "Delete a signing key"),
            post(concat!($prefix, "/_replace-keys"), Admin, "Replace all signing keys with a new one")
                .returns(Content::of::<higuma_api::tokens::ReplacedKeys>()),
            get(concat!($prefix, "/revocations"), Admin, "List the revoked tokens"),
            Route::new(Method::PUT, concat!($prefix, "/revocations/{id}"), Admin, "Revoke a token"),
            Route::new(Method::DELETE, concat!($prefix, "/revocations/{id}"), Admin, "Remove a revocation"),
        ]);)*};
    }
    family!("/tokens/user", "/tokens/zone", "/tokens/dataplane/{mesh}");
    routes
}

fn inspection() -> Vec<Route> {
    let is_policy = |kind: Kind| kind.info().policy.is_some();
    vec![
        get("/mesh-insights", AnyRead, "Summarize the meshes whose Dataplanes the user may read")
            .query(PAGE)
            .returns(Content::of::<List<MeshInsight>>())
            .to(insight::meshes),
        get("/mesh-insights/{mesh}", ReadKinds(&[Kind::Mesh, Kind::Dataplane]), "Summarize a mesh")
            .query(READ)
            .returns(Content::of::<MeshInsight>())
            .to(insight::meshes),
        get("/meshes/{mesh}/service-insights", PROXIES, "List the services")
            .query(PAGE)
            .returns(Content::of::<List<ServiceInsight>>())
            .to(insight::services),
        get("/meshes/{mesh}/service-insights/{name}", PROXIES, "Get a service")
            .query(READ)
            .returns(Content::of::<ServiceInsight>())
            .to(insight::services),
        get("/meshes/{mesh}/_graph", PROXIES, "Get the services and their traffic")
            .returns(Content::of::<Graph>())
            .to(insight::graph),
        get("/meshes/{mesh}/_diagnose", Inspect, "Follow a call and find the hop that fails it")
            .query(&["source", "destination", "zone", "method", "path", "header"])
            .returns(Content::of::<higuma_api::diagnose::Diagnosis>())
            .to(diagnose::diagnose),
        get(
            "/meshes/{mesh}/{type}/{name}/dataplanes",
            Inspect,
            "List the Dataplanes that a policy selects",
        )
        .kinds(is_policy)
        .query(PROXY_PAGE)
        .returns(Content::of::<List<AffectedProxy>>())
        .to(rules::dataplanes),
        get(
            "/meshes/{mesh}/{type}/{name}/_resources/dataplanes",
            Inspect,
            "List the metadata of the Dataplanes that a policy selects",
        )
        .kinds(is_policy)
        .query(PROXY_PAGE)
        .returns(Content::of::<List<serde_json::Value>>())
        .to(rules::dataplane_resources),
    ]
}

fn proxies() -> Vec<Route> {
    let is_dataplane = |kind| kind == Kind::Dataplane;
    let overviews = |path, kinds| {
        get(path, Read, "List with status").kinds(kinds).query(OVERVIEW_PAGE).to(overview::list)
    };
    let overview =
        |path, kinds| get(path, Read, "Get with status").kinds(kinds).query(READ).to(overview::get);
    let mut routes = vec![
        overviews("/{type}/_overview", |kind| overview::field_names(kind).is_some()),
        overviews("/meshes/{mesh}/{type}/_overview", is_dataplane),
        overview("/{type}/{name}/_overview", |kind| {
            is_global(kind) && overview::field_names(kind).is_some()
        }),
        overview("/meshes/{mesh}/{type}/{name}/_overview", is_dataplane),
        get(
            "/meshes/{mesh}/{type}/{name}/_rules",
            Inspect,
            "Get the effective settings and their origins",
        )
        .kinds(is_dataplane)
        .query(READ)
        .to(rules::rules),
        get(
            "/meshes/{mesh}/{type}/{name}/policies",
            Inspect,
            "List the policies that select a Dataplane",
        )
        .kinds(is_dataplane)
        .query(READ)
        .returns(Content::of::<MatchedPolicies>())
        .to(rules::policies),
    ];
    macro_rules! admin_pages {
        ($($prefix:literal: $kinds:expr),*) => {$(routes.extend([
            get(concat!($prefix, "/xds"), Inspect, "Get Envoy's configuration, without secrets").kinds($kinds).query(&["include_eds"]).to(agent::config_dump),
            get(concat!($prefix, "/stats"), Inspect, "Get Envoy's statistics").kinds($kinds).returns(TEXT).to(agent::stats),
            get(concat!($prefix, "/clusters"), Inspect, "Get Envoy's clusters").kinds($kinds).returns(TEXT).to(agent::clusters),
        ]);)*};
    }
    admin_pages!("/meshes/{mesh}/{type}/{name}": is_dataplane, "/{type}/{name}": Kind::is_zone_proxy);
    routes
}

fn resources() -> Vec<Route> {
    let list = |path, kinds| {
        get(path, Read, "List")
            .kinds(kinds)
            .query(&["consistency", "min-version", "size", "offset", "after", "name"])
            .returns(Content::ResourceList)
            .to(path::list)
    };
    let mut routes = vec![list("/{type}", |_| true), list("/meshes/{mesh}/{type}", is_in_mesh)];
    for (path, kinds) in [
        ("/{type}/{name}", is_global as fn(Kind) -> bool),
        ("/meshes/{mesh}/{type}/{name}", is_in_mesh),
    ] {
        let one = [
            get(path, Read, "Get")
                .query(&["consistency", "at"])
                .returns(Content::Resource)
                .to(path::get),
            Route::new(Method::PUT, path, Rule::Put, "Create or replace")
                .query(&["strict", "disable-mtls"])
                .takes(Content::Resource)
                .to(path::put),
            Route::new(Method::DELETE, path, Rule::Delete, "Delete")
                .query(&["cascade"])
                .to(path::delete),
        ];
        routes.extend(one.map(|route| route.kinds(kinds)));
    }
    routes
}
