//! A global node for simulation, without certificate files, listeners or REST.

use higuma_rest::Progress;
use higuma_serve::{Metrics, Tasks};
use higuma_store::Store;
use tonic::service::Routes;

use crate::run::spawn_zone_tasks;

/// Starts the zone background tasks and returns the KDS routes and the progress source.
pub fn zones(store: &Store, tasks: &mut Tasks) -> (Routes, Box<dyn Progress>) {
    let (registry, routes) = spawn_zone_tasks(store, Default::default(), &Metrics::new(), tasks);
    (routes, Box::new(registry.reports))
}
