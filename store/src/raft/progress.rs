//! Reports the parts of an append to the election timer as they arrive.
//!
//! On a narrow link, one append can take longer than an election timeout. It also fills the link's buffer,
//! so heartbeats are dropped, and TCP takes as long to repeat them.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::server::NamedService;
use tower::Service;

use super::network::FROM_KEY;
use super::node::RaftNode;
use super::types::NodeId;

/// A wrapper of the peer service. That reads the body of a request only after it has validated the sender.
#[derive(Clone)]
pub(super) struct ReportProgress<S> {
    pub(super) inner: S,
    pub(super) raft_node: Arc<OnceLock<RaftNode>>,
}

impl<S: NamedService> NamedService for ReportProgress<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for ReportProgress<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(sender) = sender_of_appends(&request)
            && let Some(raft_node) = self.raft_node.get()
        {
            let elections = Arc::downgrade(&raft_node.elections);
            let report = move |frame| {
                if let Some(elections) = elections.upgrade() {
                    elections.record_progress(sender);
                }
                frame
            };
            request = request.map(|body| Body::new(body.map_frame(report)));
        }
        self.inner.call(request)
    }
}

fn sender_of_appends(request: &Request<Body>) -> Option<NodeId> {
    if !request.uri().path().ends_with("/AppendStream") {
        return None;
    }
    request.headers().get(FROM_KEY)?.to_str().ok()?.parse().ok()
}
