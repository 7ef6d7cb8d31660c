//! The `admission` workload: rejections and writes that change nothing must be linearizable too.
//!
//! Each client owns a mesh with at most one resource, and sends each request to a random node as
//! soon as the previous one returns. That node often lags behind, yet only one response is correct.
//! After an unknown outcome, the client moves to a new mesh.

mod check;

use std::path::Path;

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{
    Context, Workload, create_mesh, globals, pace, permission, plain_mesh, recovery, run_all,
};
use crate::client::{self, Client};
use crate::history::Outcome;
use crate::rng::Rng;
use crate::verdict::Verdict;

const CLASS: &str = "change";
const CLIENTS: usize = 6;
/// The mesh for the writes that show recovery.
const RECOVERY_MESH: &str = "admission";

/// A client request.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Call {
    mesh: String,
    change: Change,
}

/// A change to a mesh or its resource.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "is")]
enum Change {
    PutMesh,
    DeleteMesh,
    Put { value: u64, if_match: Option<u64> },
    Delete,
}

/// The decision on a [`Call`], which may be a rejection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Response {
    status: u16,
    etag: Option<u64>,
}

/// The `admission` workload.
pub(crate) struct Admission;

#[async_trait]
impl Workload for Admission {
    fn name(&self) -> &'static str {
        "admission"
    }

    fn needs_zones(&self) -> bool {
        false
    }

    async fn prepare(&self, context: &Context) -> anyhow::Result<()> {
        create_mesh(context, RECOVERY_MESH).await
    }

    async fn run(&self, context: &Context, stop: CancellationToken) -> anyhow::Result<()> {
        let names = (1..=CLIENTS).map(|number| format!("client-{number}"));
        let clients = names.map(|name| run_client(name, context.clone(), stop.clone()));
        run_all(clients.collect()).await
    }

    async fn finish(&self, context: &Context) -> anyhow::Result<()> {
        recovery::wait_for_globals(context, RECOVERY_MESH).await
    }

    fn check(&self, dir: &Path) -> anyhow::Result<Vec<Verdict>> {
        check::check(dir)
    }
}

async fn run_client(name: String, context: Context, stop: CancellationToken) -> anyhow::Result<()> {
    let mut rng = Rng::new(context.seed, &format!("admission {name}"));
    let nodes = globals(&*context.cluster);
    let mut clients: Vec<_> =
        nodes.iter().map(|node| Client::new(context.cluster.clone(), node)).collect();
    let mut generation = 0;
    let mut last_etag = None;

    while !stop.is_cancelled() {
        let client = &mut clients[rng.below(nodes.len() as u64) as usize];
        let change = next_change(&mut rng, last_etag);
        let call = Call { mesh: format!("{name}-{generation}"), change };

        let pending = context.recorder.begin(&name, client.node(), CLASS, call.clone());
        let outcome = execute(client, &call).await;
        let operation = context.recorder.end(pending, outcome)?;

        match operation.outcome {
            Outcome::Done { response } => last_etag = response.etag.or(last_etag),
            Outcome::Rejected { .. } => pace(&mut rng, false, &stop).await,
            Outcome::Unknown { .. } => generation += 1,
        }
    }
    Ok(())
}

fn next_change(rng: &mut Rng, last_etag: Option<u64>) -> Change {
    // With two values, a write often equals the current or the previous content.
    let value = rng.below(2);
    match rng.below(100) {
        0..20 => Change::PutMesh,
        20..28 => Change::DeleteMesh,
        28..45 => Change::Delete,
        45..65 => Change::Put { value, if_match: last_etag },
        _ => Change::Put { value, if_match: None },
    }
}

async fn execute(client: &mut Client, call: &Call) -> Outcome<Response> {
    let result = client.call(request(call)).await;
    let outcome = match result {
        Ok(response) if response.status < 500 => Outcome::Done { response },
        result => client::write_outcome(result),
    };
    super::parse_outcome(outcome, |response| {
        Ok(Response { status: response.status, etag: response.etag })
    })
}

fn request(call: &Call) -> client::Call {
    let (mesh_path, mesh) = plain_mesh(&call.mesh);
    let resource = |value: u64| permission(&call.mesh, "subject", "subject", &format!("v{value}"));

    match call.change {
        Change::PutMesh => client::Call::put(mesh_path, mesh),
        Change::DeleteMesh => client::Call::delete(mesh_path),
        Change::Put { value, if_match } => {
            let (path, body) = resource(value);
            let put = client::Call::put(path, body);
            match if_match {
                Some(etag) => put.if_match(etag),
                None => put,
            }
        }
        Change::Delete => {
            let (path, _) = resource(0);
            client::Call::delete(path)
        }
    }
}
