//! Transparency tests. Each case runs directly, through two sidecars in one zone, and through
//! another zone's ingress. Client and application must observe the same in all three.

mod mesh;
mod requests;
mod stalls;

use higuma_testkit::applications::{Case, LARGE_BODY_BYTES, Runs, cases};
use tokio::net::{TcpListener, TcpStream};

use mesh::{Location, Mesh, Service};

use crate::process::Envoy;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mesh_is_transparent_to_applications() {
    let cases = cases();
    let service = |case: &Case| Service { protocol: case.protocol, instances: 1, ipv6: case.ipv6 };
    let services: Vec<Service> = cases.iter().map(service).collect();
    let mut mesh = Mesh::start(&services).await;
    mesh.permit(true).await;
    let before: Vec<usize> = mesh.envoys.iter().map(Envoy::peak_memory).collect();
    let mut runs = Runs::default();
    for (i, case) in cases.iter().enumerate() {
        for location in [Location::OneZone, Location::TwoZones] {
            let route = mesh.route(i, location);
            let application = TcpListener::bind(route.applications[0]).await.unwrap();
            let client = TcpStream::connect(route.outbound).await.unwrap();
            runs.start(case, &format!("{location:?}"), client, application);
        }
    }
    runs.finish().await.unwrap();
    for (envoy, before) in mesh.envoys.iter().zip(before) {
        // An Envoy carries eight large bodies concurrently and buffers at most one HTTP/2 window of
        // each.
        let growth = envoy.peak_memory() - before;
        assert!(
            growth < 2 * LARGE_BODY_BYTES,
            "Envoy's memory grew by {growth} bytes for large bodies"
        );
    }
}
