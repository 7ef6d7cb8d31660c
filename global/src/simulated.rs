//! A node of the global in a simulation: without files of certificates, listeners and REST.

use higuma_rest::Progress;
use higuma_serve::{Metrics, Tasks};
use higuma_store::Store;
use tonic::service::Routes;

use crate::run::follow_zones;

/// Starts what a node does for zones, and gives what they call and what they report.
pub fn zones(store: &Store, tasks: &mut Tasks) -> (Routes, Box<dyn Progress>) {
    let (endpoint, routes) =
        follow_zones(store, higuma_model::DEFAULT_QUOTA_BYTES, &Metrics::new(), tasks);
    (routes, Box::new(endpoint.reports))
}
