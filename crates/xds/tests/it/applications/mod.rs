//! Applications behave behind the mesh as without it: each case is played directly, through two
//! sidecars of one zone, and through the ingress of another one, and both sides see the same.

mod cases;
mod mesh;
mod requests;
mod script;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use cases::Case;
use mesh::{Mesh, Place, Service};
use script::{FAILED, Step, play};

use crate::running::Envoy;

/// What both sides saw; the application, on each connection on which it saw anything.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    client: Vec<String>,
    application: Vec<Vec<String>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applications_behave_behind_the_mesh_as_without_it() {
    let cases = cases::all();
    let service = |case: &Case| Service { protocol: case.protocol, instances: 1, ipv6: case.ipv6 };
    let services: Vec<Service> = cases.iter().map(service).collect();
    let mut mesh = Mesh::start(&services).await;
    mesh.permit(true).await;
    let before: Vec<usize> = mesh.envoys.iter().map(Envoy::most_memory).collect();
    let mut plays = JoinSet::new();
    for (at, case) in cases.iter().enumerate() {
        for place in [Place::Direct, Place::OneZone, Place::TwoZones] {
            let way = mesh.way(at, place);
            let (client, application) = (case.client.clone(), case.application.clone());
            plays.spawn(async move {
                let seen = meet(way.outbound, way.applications[0], &client, &application);
                (at, place, tokio::time::timeout(cases::patience(), seen).await)
            });
        }
    }
    let mut seen = BTreeMap::new();
    while let Some(play) = plays.join_next().await {
        let (at, place, both) = play.unwrap();
        seen.insert((at, place), both.map_err(|_| "it takes too long"));
    }
    let mut differences = Vec::new();
    for (at, Case { name, .. }) in cases.iter().enumerate() {
        let directly = &seen[&(at, Place::Direct)];
        let text = format!("{directly:#?}");
        assert!(directly.is_ok() && !text.contains(FAILED), "{name}, without a mesh: {text}");
        for place in [Place::OneZone, Place::TwoZones] {
            let meshed = &seen[&(at, place)];
            if meshed != directly {
                differences.push(format!("{name}, {place:?}: {meshed:#?}\ndirectly: {text}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    for (envoy, before) in mesh.envoys.iter().zip(before) {
        // Eight large bodies pass through one at a time, and of each it holds a window (16 MiB) at most.
        let grown = envoy.most_memory() - before;
        assert!(grown < 2 * cases::LARGE, "an Envoy took {grown} bytes more for large bodies");
    }
}

/// A client calls one address, and an application listens on another.
async fn meet(call: SocketAddr, listen: SocketAddr, client: &[Step], application: &[Step]) -> Seen {
    let listener = TcpListener::bind(listen).await.unwrap();
    let application: Arc<[Step]> = application.into();
    let mut connections = JoinSet::new();
    let mut seen = Seen { client: Vec::new(), application: Vec::new() };
    let client = async { play(TcpStream::connect(call).await.unwrap(), client).await };
    tokio::pin!(client);
    let mut open = None;
    while open.is_none() || seen.application.is_empty() {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, steps) = (accepted.unwrap().0, application.clone());
                connections.spawn(async move { play(stream, &steps).await.1 });
            }
            (stream, saw) = &mut client, if open.is_none() => {
                seen.client = saw;
                open = Some(stream);
            }
            Some(saw) = connections.join_next() => seen.application.push(saw.unwrap()),
        }
    }
    while let Some(saw) = connections.try_join_next() {
        seen.application.push(saw.unwrap());
    }
    seen
}
