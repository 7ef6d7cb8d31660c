//! Carries the zone's queries, and the agent's replies, on the ADS stream.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use higuma_api::query::{AGENT_TYPE_URL, AgentQuery, QueryError, Reply, encode};
use higuma_model::Capabilities;
use prost::Message as _;
use tokio::sync::mpsc;

use super::wire::{Request, Resource, Response};
use crate::AdminAddress;
use crate::query::Inspector;

/// The number of queries that are answered concurrently, and that may wait for that.
const MAX_QUERIES: usize = 16;

/// Returns the sender of queries, and the future that answers them on `requests`.
pub(super) fn serve(
    admin: &AdminAddress,
    capabilities: Capabilities,
    requests: &mpsc::Sender<Bytes>,
) -> (mpsc::Sender<Response>, impl Future<Output = Infallible>) {
    let (sender, mut receiver) = mpsc::channel(MAX_QUERIES);
    let answers = async move {
        if let Ok(inspector) = &Inspector::new(admin, capabilities) {
            let queries = stream::poll_fn(|context| receiver.poll_recv(context));
            queries
                .for_each_concurrent(MAX_QUERIES, |query| answer(inspector, query, requests))
                .await;
        }
        std::future::pending().await
    };
    (sender, answers)
}

async fn answer(
    inspector: &Inspector,
    Response { resources, nonce, .. }: Response,
    requests: &mpsc::Sender<Bytes>,
) {
    let send = |payload: String| {
        let (type_url, nonce) = (AGENT_TYPE_URL.to_owned(), nonce.clone());
        let request = Request { type_url, nonce, subscribe: vec![payload], ..Request::default() };
        requests.send(request.encode_to_vec().into())
    };
    let query = resources.first().and_then(|resource| Resource::decode(resource.clone()).ok());
    let reply: Reply = match query.and_then(|query| serde_json::from_str(&query.name).ok()) {
        Some(AgentQuery::Traffic) => {
            while send(inspector.next_report().await).await.is_ok() {}
            return;
        }
        Some(AgentQuery::Admin(page)) => inspector.page(page).await,
        Some(AgentQuery::Probe(probe)) => inspector.probe(&probe).await,
        None => Err(QueryError::Unsupported),
    };
    // If the replica has closed the stream, the relay's next read reports why.
    drop(send(encode(&reply)).await);
}
