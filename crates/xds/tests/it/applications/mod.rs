//! Transparency tests. Each case runs directly, through two sidecars in one zone, and through
//! another zone's ingress. Client and application must observe the same in all three.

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
use mesh::{Location, Mesh, Service};
use script::{FAILED, Step, run_script};

use crate::process::Envoy;

/// The data received by the client and, per connection, by the application.
#[derive(Debug, PartialEq, Eq)]
struct Transcripts {
    client: Vec<String>,
    application: Vec<Vec<String>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_is_transparent_to_applications() {
    let cases = cases::all();
    let service = |case: &Case| Service { protocol: case.protocol, instances: 1, ipv6: case.ipv6 };
    let services: Vec<Service> = cases.iter().map(service).collect();
    let mut mesh = Mesh::start(&services).await;
    mesh.permit(true).await;
    let before: Vec<usize> = mesh.envoys.iter().map(Envoy::peak_memory).collect();
    let mut runs = JoinSet::new();
    for (i, case) in cases.iter().enumerate() {
        for location in [Location::Direct, Location::OneZone, Location::TwoZones] {
            let route = mesh.route(i, location);
            let (client, application) = (case.client.clone(), case.application.clone());
            runs.spawn(async move {
                let transcripts =
                    run_case(route.outbound, route.applications[0], &client, &application);
                (i, location, tokio::time::timeout(cases::timeout(), transcripts).await)
            });
        }
    }
    let mut transcripts = BTreeMap::new();
    while let Some(run) = runs.join_next().await {
        let (i, location, result) = run.unwrap();
        transcripts.insert((i, location), result.map_err(|_| "timed out"));
    }
    let mut differences = Vec::new();
    for (i, Case { name, .. }) in cases.iter().enumerate() {
        let direct = &transcripts[&(i, Location::Direct)];
        let text = format!("{direct:#?}");
        assert!(direct.is_ok() && !text.contains(FAILED), "{name}, without a mesh: {text}");
        for location in [Location::OneZone, Location::TwoZones] {
            let meshed = &transcripts[&(i, location)];
            if meshed != direct {
                differences.push(format!("{name}, {location:?}: {meshed:#?}\ndirectly: {text}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
    for (envoy, before) in mesh.envoys.iter().zip(before) {
        // An Envoy carries eight large bodies concurrently and buffers at most one 16 MiB window of
        // each.
        let growth = envoy.peak_memory() - before;
        assert!(
            growth < 2 * cases::LARGE_BODY_BYTES,
            "Envoy's memory grew by {growth} bytes for large bodies"
        );
    }
}

/// Runs the client and application scripts against each other.
async fn run_case(
    connect_to: SocketAddr,
    listen_on: SocketAddr,
    client: &[Step],
    application: &[Step],
) -> Transcripts {
    let listener = TcpListener::bind(listen_on).await.unwrap();
    let application: Arc<[Step]> = application.into();
    let mut connections = JoinSet::new();
    let mut transcripts = Transcripts { client: Vec::new(), application: Vec::new() };
    let client = async { run_script(TcpStream::connect(connect_to).await.unwrap(), client).await };
    tokio::pin!(client);
    let mut open = None;
    while open.is_none() || transcripts.application.is_empty() {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, steps) = (accepted.unwrap().0, application.clone());
                connections.spawn(async move { run_script(stream, &steps).await.1 });
            }
            (stream, transcript) = &mut client, if open.is_none() => {
                transcripts.client = transcript;
                open = Some(stream);
            }
            Some(transcript) = connections.join_next() => transcripts.application.push(transcript.unwrap()),
        }
    }
    while let Some(transcript) = connections.try_join_next() {
        transcripts.application.push(transcript.unwrap());
    }
    transcripts
}
