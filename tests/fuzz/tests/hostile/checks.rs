//! What must hold after every step of an attack.

use std::collections::BTreeSet;
use std::time::Duration;

use envoy_types::pb::envoy::config::endpoint::v3::ClusterLoadAssignment;
use higuma_model::spec::{SERVICE_TAG, ZoneIngress};
use higuma_model::{Kind, Metric, Owner, Principal, QuotaScope, Quotas};
use higuma_xds::{Config, Encoded, ResourceType};
use prost::Message as _;
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::attack::Attacker;
use crate::system::{Place, System, parse};

/// Values that no bystander's configuration may contain.
pub(crate) const HOST_FILE: &str = "/etc/hostile";
pub(crate) const LOCAL_ADDRESS: &str = "169.254.169.254";

/// For all three control planes, and the attacker's own documents.
const MAX_MEMORY_BYTES: u64 = 1 << 30;
/// What a namespace or a zone may add to the encoded configuration of a client.
const MAX_CLIENT_BYTES: usize = 8 << 20;

/// The parts of the names of a client's resources that lead to the namespace's services.
const NAMESPACE_RESOURCES: [&str; 2] = ["h2", ":9002"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Allow,
    Deny,
}

/// The configurations of the proxies that the attacker does not own.
#[derive(Debug)]
struct Configs {
    /// Calls the other services of mesh `default`, including the attacker's.
    client: Config,
    /// Only receives calls, in mesh `default`.
    server: Config,
    /// Calls and receives calls, in mesh `other`.
    other_mesh: Config,
}

/// The bystanders' configurations before the attack, for both states of an administrator's permission.
pub(crate) struct Bystanders {
    allowed: Configs,
    denied: Configs,
    action: Action,
}

impl Bystanders {
    pub(crate) fn observe(system: &mut System) -> Self {
        let denied = set_permission(system, Action::Deny);
        let allowed = set_permission(system, Action::Allow);
        let has_north = |resource: Vec<u8>| String::from_utf8_lossy(&resource).contains("10.1.0.1");
        assert!(encoded(&allowed.client).any(has_north), "the client lacks the ingress of north");
        assert_ne!(allowed.server, denied.server);
        assert_ne!(allowed.other_mesh, denied.other_mesh);
        Self { allowed, denied, action: Action::Allow }
    }

    /// Reverses the permission, checks every bystander, and returns the CPU time of the change and of the
    /// attacker's requests.
    pub(crate) fn check(&mut self, system: &mut System, attacker: Attacker) -> Duration {
        self.action = if self.action == Action::Allow { Action::Deny } else { Action::Allow };
        let expected = if self.action == Action::Allow { &self.allowed } else { &self.denied };

        let start = cpu_time();
        let actual = set_permission(system, self.action);
        system.run_limited_work();
        let time = cpu_time() - start;

        assert_eq!(actual.other_mesh, expected.other_mesh, "a proxy of another mesh has changed");
        if attacker != Attacker::PrivilegedRole {
            assert_stays_off_host(&actual.client);
            assert_stays_off_host(&actual.server);
        }
        if matches!(attacker, Attacker::Namespace | Attacker::Zone) {
            assert_eq!(actual.server, expected.server, "a server has changed");
            let bytes: usize = encoded(&actual.client).map(|resource| resource.len()).sum();
            assert!(bytes <= MAX_CLIENT_BYTES, "a client holds {bytes} bytes");
        }
        if attacker == Attacker::Namespace {
            assert_keeps_other_destinations(&actual.client, &expected.client);
        }

        assert_zone_is_within_quotas(system);
        let peak = peak_memory_bytes();
        assert!(peak <= MAX_MEMORY_BYTES, "the control planes have used {peak} bytes");
        time
    }
}

/// Writes an administrator's permission in both meshes, and returns the resulting configurations.
fn set_permission(system: &mut System, action: Action) -> Configs {
    for mesh in ["default", "other"] {
        let from = format!("[{{targetRef: {{kind: Mesh}}, default: {{action: {action:?}}}}}]");
        let manifest = format!(
            "{{type: MeshTrafficPermission, mesh: {mesh}, name: all, spec: {{from: {from}}}}}"
        );
        let written =
            system.write(Place::Global, Principal::Administrator, parse(&manifest).remove(0));
        written.expect("an administrator's permission is always admitted");
    }

    system.sync();
    Configs {
        client: system.configure("default", "web"),
        server: system.configure("default", "db"),
        other_mesh: system.configure("other", "api"),
    }
}

fn encoded(config: &Config) -> impl Iterator<Item = Vec<u8>> {
    let resources = ResourceType::ALL.into_iter().flat_map(|kind| config.resources(kind).values());
    resources.map(|resource| resource.any().value)
}

fn assert_stays_off_host(config: &Config) {
    for resource in encoded(config) {
        let text = String::from_utf8_lossy(&resource);
        for forbidden in [HOST_FILE, LOCAL_ADDRESS] {
            assert!(!text.contains(forbidden), "a bystander uses {forbidden}: {text:.2000}");
        }
    }
}

fn assert_keeps_other_destinations(actual: &Config, expected: &Config) {
    for kind in ResourceType::ALL {
        for (name, before) in expected.resources(kind) {
            if NAMESPACE_RESOURCES.iter().any(|part| name.contains(part)) {
                continue;
            }

            let after = actual.resources(kind).get(name).expect("a resource is missing");
            match kind {
                ResourceType::Endpoints => {
                    assert_eq!(unlabeled(after), unlabeled(before), "{name}")
                }
                _ => assert_eq!(after, before, "{kind:?} {name}"),
            }
        }
    }
}

/// Returns endpoints without the labels that only the retries of other clients read. A quota limits those.
fn unlabeled(endpoints: &Encoded) -> ClusterLoadAssignment {
    let mut assignment = ClusterLoadAssignment::decode(&*endpoints.any().value).unwrap();
    for endpoint in assignment.endpoints.iter_mut().flat_map(|locality| &mut locality.lb_endpoints)
    {
        endpoint.metadata = None;
    }
    assignment
}

/// Adds up what east holds for north, without the ledger that is under test.
fn assert_zone_is_within_quotas(system: &System) {
    let mut bytes = 0;
    let mut services = BTreeSet::new();
    for resource in system.east().iter().filter(|it| it.owner == Owner::zone("north")) {
        assert_ne!(resource.key.mesh(), "other", "north may not serve {}", resource.key);
        bytes += resource.size() as u64;

        if resource.key.kind() == Kind::ZoneIngress {
            let offers = resource.decode::<ZoneIngress>().unwrap().available_services;
            services.extend(offers.into_iter().map(|offer| offer.tags.get(SERVICE_TAG).cloned()));
        }
    }

    let limit = |metric| Quotas::DEFAULT.limit(QuotaScope::Zone, "north", metric).unwrap();
    assert!(bytes <= limit(Metric::Shared), "east stores {bytes} bytes for north");
    let services = services.len() as u64;
    assert!(services <= limit(Metric::Services), "east indexes {services} services of north");
}

/// Returns the CPU time of this thread, which other processes do not affect.
fn cpu_time() -> Duration {
    /// The length of a clock tick in `/proc`.
    const TICK: Duration = Duration::from_millis(10);

    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    let (_, fields) = stat.rsplit_once(')').unwrap();
    let user_and_system = fields.split_whitespace().skip(11).take(2);
    user_and_system.map(|ticks| TICK * ticks.parse::<u32>().unwrap()).sum()
}

fn peak_memory_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() * 1024
}

/// Makes unbounded growth abort the test before it exhausts the machine.
pub(crate) fn limit_address_space() {
    let limit = Some(6 * MAX_MEMORY_BYTES);
    setrlimit(Resource::As, Rlimit { current: limit, maximum: limit }).unwrap();
}
