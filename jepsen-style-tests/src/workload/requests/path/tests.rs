//! Topology tests, and fixtures shared by the checker tests.

use super::super::{Request, RequestOp, Response};
use super::*;
use crate::history::Outcome;

pub(crate) fn both_zones() -> Topology {
    let node = |(name, role, zone): (&str, &str, &str)| NodeInfo {
        name: name.to_owned(),
        role: role.to_owned(),
        zone: (!zone.is_empty()).then(|| zone.to_owned()),
    };
    let nodes = [
        ("global-1", "global", ""),
        ("global-2", "global", ""),
        ("global-3", "global", ""),
        ("east", "remote", "east"),
        ("west", "remote", "west"),
        ("east-ingress", "ingress", "east"),
        ("west-ingress", "ingress", "west"),
        ("web", "workload", "east"),
        ("backend-v1", "workload", "east"),
        ("backend-v1-2", "workload", "east"),
        ("backend-v2", "workload", "west"),
        ("billing", "workload", "west"),
        ("billing-2", "workload", "west"),
    ];
    Topology { nodes: nodes.map(node).to_vec() }
}

/// Builds a 10 ms request served by the service's instance in zone west.
pub(crate) fn request(id: u64, from: &str, service: &str, start: u64, status: u16) -> RequestOp {
    let (instance, version) =
        if service == "billing" { ("billing", "v1") } else { ("backend-v2", "v2") };
    let mut response = Response { status, ..Response::default() };
    if status == 200 {
        response.instance = instance.to_owned();
        response.version = version.to_owned();
        response.zone = "west".to_owned();
    }
    Operation {
        id,
        client: format!("{from} to {service}"),
        node: from.to_owned(),
        class: super::super::class(service).to_owned(),
        start,
        end: start + 10_000,
        call: Request { service: service.to_owned(), keep_alive: true },
        outcome: Outcome::Done { response },
    }
}

fn names(nodes: &[&str]) -> Vec<String> {
    nodes.iter().map(|&node| node.to_owned()).collect()
}

/// Builds a fault event. Times are in seconds.
pub(crate) fn event(fault: Fault, from: u64, to: u64) -> FaultEvent {
    let (from, to) = (from * 1_000_000, to * 1_000_000);
    FaultEvent {
        fault,
        installing: from,
        installed: Some(from),
        healing: Some(to),
        healed: Some(to),
        failure: None,
        fail_stop: None,
    }
}

pub(crate) fn kill(nodes: &[&str], from: u64, to: u64) -> FaultEvent {
    event(Fault::Kill { nodes: names(nodes) }, from, to)
}

pub(crate) fn partition(left: &[&str], right: &[&str], from: u64, to: u64) -> FaultEvent {
    event(Fault::Partition { left: names(left), right: names(right) }, from, to)
}

#[test]
fn proxy_count_excludes_spares() {
    let topology = both_zones();
    assert_eq!((topology.proxies("east"), topology.proxies("west")), (3, 3));
    assert_eq!(topology.zones_of("backend").into_iter().collect::<Vec<_>>(), ["east", "west"]);
    assert_eq!(topology.zones_of("billing").into_iter().collect::<Vec<_>>(), ["west"]);
}

#[test]
fn full_disk_affects_only_control_paths() {
    let topology = both_zones();
    let full = |node: &str| event(Fault::DiskFull { node: node.to_owned() }, 1, 2);
    let covered =
        |path: &Path, fault| topology.exemptions(path, &[fault]).cover(1_500_000, 1_600_000);
    assert!(covered(&topology.control_path("web"), full("east")));
    assert!(!covered(&topology.control_path("web"), full("west")));
    assert!(!covered(&topology.request_path("web", "billing"), full("east")));
    assert!(covered(&topology.global_path("east"), full("global-2")));
    let both = topology.control_path("web").merge(topology.global_path("east"));
    assert!(covered(&both, full("global-2")) && covered(&both, full("east")));
}
