//! What each attacker writes, and where.

use std::time::Duration;

use higuma_model::{
    Author, Capabilities, Capability, Document, Kind, Labels, Principal, Role, Scope, labels,
};
use higuma_testkit::specs::Generator;
use serde_json::json;

use crate::checks::{Bystanders, limit_address_space};
use crate::documents;
use crate::system::{Place, System};

/// The most copies of a document in one step. That exceeds every quota that large documents count toward.
const MAX_COPIES: usize = 28;

/// Sizes around the limits of a resource, a KDS batch and a log entry.
const LABEL_BYTES: [usize; 3] = [900_000, 1_700_000, 1_900_000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attacker {
    /// The namespace `evil` of zone east.
    Namespace,
    /// A user who may write all kinds in mesh `default`, with the default capabilities.
    Role,
    /// The same with all capabilities.
    PrivilegedRole,
    /// The zone north, which may serve mesh `default`.
    Zone,
}

impl Attacker {
    pub(crate) const ALL: [Self; 4] =
        [Self::Namespace, Self::Role, Self::PrivilegedRole, Self::Zone];

    /// Returns the kinds of one run, in order. Those whose cost is not per policy come several times.
    fn kinds(self, generator: &mut Generator) -> Vec<Kind> {
        let mut kinds = Vec::new();
        for kind in Kind::ALL.into_iter().filter(|kind| self.can_write(*kind)) {
            let count = match (self, kind) {
                (Self::Zone, Kind::ZoneIngress | Kind::MeshService) => 12,
                (Self::PrivilegedRole, Kind::MeshProxyPatch | Kind::ProxyTemplate) => 4,
                (Self::Namespace, _) => 3,
                _ => 1,
            };
            for _ in 0..count {
                kinds.insert(generator.below(kinds.len() + 1), kind);
            }
        }
        kinds
    }

    fn can_write(self, kind: Kind) -> bool {
        let is_zonal = kind.info().is_target_ref_policy()
            || matches!(kind, Kind::MeshService | Kind::Dataplane);
        match self {
            _ if kind.info().author == Author::ControlPlane => false,
            Self::Namespace => is_zonal,
            Self::Role | Self::PrivilegedRole => kind == Kind::Mesh || kind.scope() == Scope::Mesh,
            Self::Zone => true,
        }
    }

    /// Returns a service that the attacker runs and a bystander calls.
    fn service(self) -> &'static str {
        if self == Self::Zone { "far" } else { "h2" }
    }

    fn document(self, kind: Kind, generator: &mut Generator) -> Option<Document> {
        let mut document = documents::generate(kind, generator)?;
        if self == Self::Zone && kind.scope() == Scope::Mesh && generator.chance(15) {
            "other".clone_into(&mut document.mesh);
        }

        let is_namespaced = self == Self::Namespace || generator.chance(60);
        if is_namespaced && (kind.info().is_target_ref_policy() || self == Self::Namespace) {
            document.labels.insert(labels::NAMESPACE.to_owned(), "evil".to_owned());
            if generator.chance(60) {
                documents::make_producer(&mut document, self.service());
            }
        }
        if self == Self::Namespace {
            confine_to_namespace(&mut document);
        }

        for _ in 0..generator.below(3) {
            documents::enlarge(&mut document, generator);
        }
        Some(document)
    }

    /// Returns whether the control plane that the attacker writes to has stored the document.
    fn write(self, system: &mut System, document: Document, generator: &mut Generator) -> bool {
        let addresses = Capabilities::new(&[Capability::Addresses]);
        let principal = match self {
            Self::Zone => return system.forge(document, &forged_labels(generator)),
            Self::Namespace if document.kind == Kind::Dataplane => Principal::Proxy,
            Self::Namespace => Principal::Namespace(
                addresses.union(Capabilities::new(&[Capability::LocalAddresses])),
            ),
            Self::Role => Principal::User(addresses),
            Self::PrivilegedRole => Principal::User(Capabilities::ALL),
        };

        let is_global =
            self != Self::Namespace && Role::Global.check_writable(document.kind).is_ok();
        system
            .write(if is_global { Place::Global } else { Place::East }, principal, document)
            .is_ok()
    }
}

/// Adds what the Kubernetes importer adds to an object of the namespace.
fn confine_to_namespace(document: &mut Document) {
    if document.kind != Kind::Dataplane {
        document.labels.insert(labels::SOURCE_CLUSTER.to_owned(), "cluster".to_owned());
        document.labels.insert(labels::SOURCE_NAMESPACE.to_owned(), "evil".to_owned());
    }
    if document.kind == Kind::MeshService {
        document.spec["selector"]["dataplaneTags"][labels::NAMESPACE] = json!("evil");
    }
}

/// Returns labels that a zone adds on the wire, beyond what its own sender would allow.
fn forged_labels(generator: &mut Generator) -> Labels {
    if !generator.chance(10) {
        return Labels::new();
    }
    let count = generator.pick(&[1, 1, 100, 150_000]);
    large_labels(count, generator.pick(&LABEL_BYTES))
}

fn large_labels(count: usize, total_bytes: usize) -> Labels {
    let value = "x".repeat(if count > 100 { 0 } else { total_bytes / count });
    (0..count).map(|number| (format!("{number:x}"), value.clone())).collect()
}

pub(crate) fn first_seed() -> u64 {
    std::env::var("HIGUMA_SEED").map_or(1, |seed| seed.parse().expect("HIGUMA_SEED is a number"))
}

/// Plays one attack, checks the bystanders after each step, and returns the longest time that a denial
/// took to reach them.
pub(crate) fn run(attacker: Attacker, seed: u64) -> Duration {
    limit_address_space();
    let mut generator = Generator::seeded(seed);
    let mut system = System::new();
    let mut bystanders = Bystanders::observe(&mut system);

    let kinds = attacker.kinds(&mut generator);
    let mut accepted_steps = 0;
    let mut slowest = Duration::ZERO;
    for (step, kind) in kinds.iter().enumerate() {
        let Some(document) = attacker.document(*kind, &mut generator) else { continue };
        let copies = if generator.chance(35) { 1 + generator.below(MAX_COPIES) } else { 1 };
        let text = json!(document.spec).to_string();
        eprintln!("{attacker:?}, seed {seed}, step {step}: {copies} of {kind} {text:.600}");

        let mut accepted = 0;
        for number in 0..copies {
            let copy = documents::numbered_copy(&document, step * MAX_COPIES + number, number);
            accepted += usize::from(attacker.write(&mut system, copy, &mut generator));
        }
        accepted_steps += usize::from(accepted > 0);

        let time = bystanders.check(&mut system, attacker);
        eprintln!("  {accepted} of {} bytes accepted; the denial took {time:.1?}", text.len());
        slowest = slowest.max(time);

        // Otherwise the first full quota would reject most of the later steps.
        if accepted < copies || generator.chance(15) {
            system.remove_hostile_resources();
        }
    }

    // Few random steps combine a large label with a document that is otherwise acceptable.
    if attacker == Attacker::Zone {
        for bytes in LABEL_BYTES {
            system.remove_hostile_resources();
            for kind in Kind::ALL.into_iter().filter(|kind| attacker.can_write(*kind)) {
                let Some(document) = documents::generate(kind, &mut generator) else { continue };
                system.forge(documents::numbered_copy(&document, 0, 0), &large_labels(1, bytes));
            }
            slowest = slowest.max(bystanders.check(&mut system, attacker));
        }
    }

    assert!(accepted_steps * 4 >= kinds.len(), "only {accepted_steps} steps had an effect");
    slowest
}
