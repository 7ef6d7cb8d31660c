//! Attributes the traffic of Envoy's clusters to services.

use std::collections::{BTreeMap, HashMap};

use higuma_api::insight::Edge;
use higuma_api::query::ClusterTraffic;
use higuma_model::Key;

use super::{Service, World};
use crate::names;

/// Bounds the size of the reply of a zone with many services that all call each other.
const MAX_EDGES: usize = 20_000;

impl Service {
    /// Returns the name in graphs and plans: the service tag of its instances, if they share one.
    pub(crate) fn display_name(&self) -> String {
        match Vec::from_iter(&self.facts.identities)[..] {
            [only] if self.facts.externals.is_empty() => only.to_string(),
            _ => names::short(&self.name).to_string(),
        }
    }
}

impl World {
    /// Sums the reports of a mesh's Dataplanes by calling and called service, the busiest first. Clusters
    /// that belong to no known service are ignored.
    pub fn edges<'a>(
        &self,
        name: &str,
        reports: impl Iterator<Item = (&'a Key, Vec<ClusterTraffic>)>,
    ) -> Vec<Edge> {
        let Some(mesh) = self.mesh(name) else { return Vec::new() };
        let by_stat = mesh.services().map(|service| {
            let port = service.facts.port.as_ref().map(|port| names::port_stat(name, port));
            (port.unwrap_or_else(|| names::stat(&service.name)), service.display_name())
        });
        let (services, mut edges) = (by_stat.collect::<HashMap<_, _>>(), BTreeMap::new());
        for (key, clusters) in reports.filter(|(key, _)| mesh.dataplanes.contains_key(*key)) {
            let from = mesh.caller_name(key);
            for ClusterTraffic { cluster, zones, rates } in clusters {
                let subset = || services.get(names::without_subset(&cluster)?);
                let Some(to) = services.get(&cluster).or_else(subset) else { continue };
                let edge = edges.entry((from, to)).or_insert_with(|| Edge {
                    zone: self.zone.to_string(),
                    from: from.to_owned(),
                    to: to.clone(),
                    ..Edge::default()
                });
                let is_known = |zone: &String| {
                    **zone == *self.zone || self.ingresses.values().any(|it| *it.zone == **zone)
                };
                edge.to_zones.extend(zones.into_iter().filter(is_known));
                edge.rates += rates;
            }
        }
        let mut edges: Vec<Edge> = edges.into_values().collect();
        edges.sort_by(|a, b| b.rates.volume().total_cmp(&a.rates.volume()));
        edges.truncate(MAX_EDGES);
        edges
    }
}
