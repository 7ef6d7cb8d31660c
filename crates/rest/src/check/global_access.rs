//! Checks that each zone could fail over to another global node.

use std::collections::BTreeMap;

use futures::future::join_all;
use higuma_api::check::{Finding, Status};
use higuma_api::query::{GlobalAccess, Query, QueryError};
use higuma_model::Snapshot;

use super::{finding, shorten};
use crate::api::Api;
use crate::expiry;

pub(super) async fn check(api: &Api, state: &Snapshot) -> Vec<Finding> {
    let zones = expiry::zones(api, state);
    join_all(zones.iter().map(|zone| check_zone(api, zone))).await.concat()
}

async fn check_zone(api: &Api, zone: &str) -> Vec<Finding> {
    let reply: Result<BTreeMap<u64, GlobalAccess>, _> = api.query(zone, &Query::GlobalAccess).await;
    match reply {
        Ok(replicas) => {
            replicas.iter().filter_map(|(id, access)| check_replica(zone, *id, access)).collect()
        }
        // A standalone zone has no global. Other checks report an older or disconnected zone.
        Err(QueryError::Unsupported | QueryError::ZoneUnavailable) => Vec::new(),
        Err(error) => {
            let error = shorten(&error.to_string());
            let message = format!("zone {zone} did not test its global addresses: {error}");
            vec![finding(Status::Unknown, message, "run `higuma check` in the zone")]
        }
    }
}

fn check_replica(zone: &str, id: u64, access: &GlobalAccess) -> Option<Finding> {
    let replica = format!("replica {id} of zone {zone}");
    let reach = describe_reach(access);

    if access.errors.is_empty() {
        if access.survives_failures() {
            return None;
        }
        // A load balancer with client affinity looks the same, so this is not a failure.
        let fix = "add the other nodes to its `global` setting, unless that names a load balancer";
        return Some(finding(Status::Warning, format!("{replica} {reach}"), fix));
    }

    let errors: Vec<String> =
        access.errors.iter().map(|(address, error)| format!("{address}: {error}")).collect();
    let errors = shorten(&errors.join("; "));
    let fix = "check its `global` setting, DNS, the firewall and the certificates";
    if access.survives_failures() {
        let message = format!("{replica} cannot use all of its global addresses: {errors}");
        return Some(finding(Status::Warning, message, fix));
    }
    Some(finding(Status::Fail, format!("{replica} {reach}: {errors}"), fix))
}

fn describe_reach(access: &GlobalAccess) -> String {
    if access.nodes.is_empty() {
        return "cannot open a new connection to any global node".to_owned();
    }

    let reached = access.nodes.len();
    let members = access.members;
    format!("can connect to only {reached} of {members} global nodes")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(nodes: &[u64], members: u32, failed: &[&str]) -> Option<Status> {
        let mut access =
            GlobalAccess { nodes: nodes.iter().copied().collect(), members, ..Default::default() };
        for address in failed {
            access.errors.insert((*address).to_owned(), "timed out".to_owned());
        }
        check_replica("east", 1, &access).map(|finding| finding.status)
    }

    #[test]
    fn zone_must_reach_more_nodes_than_may_fail() {
        assert_eq!(status(&[1], 1, &[]), None);
        assert_eq!(status(&[1, 2], 3, &[]), None);
        assert_eq!(status(&[1, 2], 3, &["c"]), Some(Status::Warning));
        assert_eq!(status(&[1], 3, &[]), Some(Status::Warning));
        assert_eq!(status(&[1], 3, &["b", "c"]), Some(Status::Fail));
        assert_eq!(status(&[1, 2], 5, &["c"]), Some(Status::Fail));
        assert_eq!(status(&[], 0, &["a"]), Some(Status::Fail));
    }

    #[test]
    fn older_global_is_not_reported() {
        assert_eq!(status(&[0], 0, &[]), None);
    }
}
