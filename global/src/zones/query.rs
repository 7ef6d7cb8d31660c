//! Routes a query to the node that holds the zone's stream.

use std::time::Duration;

use higuma_api::query::{Query, QueryError, Reply, decode_reply, encode};
use higuma_kds::ZoneQueries;
use higuma_model::spec::ZoneInsight;
use higuma_model::{Key, Kind};
use higuma_store::Store;
use prost::bytes::Bytes;
use tokio::time::timeout;

/// Longer than the timeout of any query. The querying node usually cancels the call before.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers the queries that peers forward. An empty reply means that the zone is not connected here.
pub(super) fn serve_peers(store: &Store) -> ZoneQueries {
    let queries = ZoneQueries::default();
    let local = queries.clone();
    store.set_call_handler(move |request: Bytes| {
        let local = local.clone();
        async move {
            let Ok((zone, query)) = serde_json::from_slice::<(String, String)>(&request) else {
                return Bytes::new();
            };
            let reply = timeout(FORWARD_TIMEOUT, local.send(&zone, query.into_bytes())).await;
            reply.ok().flatten().unwrap_or_default().into()
        }
    });
    queries
}

pub(super) async fn send(store: &Store, local: &ZoneQueries, zone: &str, query: &Query) -> Reply {
    let query = encode(query);
    if let Some(reply) = local.send(zone, query.clone().into_bytes()).await {
        return decode_reply(&reply);
    }
    let insight = store.snapshot().get(&Key::new(Kind::ZoneInsight, "", zone)).cloned();
    let subscriptions =
        insight.and_then(|it| it.decode::<ZoneInsight>().ok()).unwrap_or_default().subscriptions;
    let holder = subscriptions
        .iter()
        .rfind(|it| it.is_open())
        .and_then(|it| it.global_instance_id.parse().ok());
    let reply = store
        .call_peer(holder.ok_or(QueryError::ZoneUnavailable)?, encode(&(zone, query)).into())
        .await;
    decode_reply(&reply.filter(|reply| !reply.is_empty()).ok_or(QueryError::ZoneUnavailable)?)
}
