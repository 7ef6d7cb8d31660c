//! The kinds that define services and their host names, and references to them.
//!
//! The rest of the engine knows a service only by a string: its `kuma.io/service` tag, or the
//! [`ServiceId`] of one port of a MeshService, MeshMultiZoneService or MeshExternalService.

mod external;
mod hostnames;
mod reference;
mod source;
mod spec;
pub(crate) mod template;

use std::cell::RefCell;

use serde_json::Value;

pub use external::{
    ExternalEndpoint, ExternalServers, ExternalService, MeshExternalService, Origination,
};
pub use hostnames::{HostnameGenerator, VirtualOutbound};
pub use reference::{
    MANAGED_BY_LABEL, MESH_SERVICE_GENERATOR, ServiceId, ServiceKind, ServiceMeta, ServicePort,
    ServiceRef, is_generated,
};
pub(crate) use source::DataSource;
pub use source::{Pem, Source};
pub(crate) use spec::LabelSelector;
pub use spec::{
    AppProtocol, Availability, DataplaneSelector, Identity, IdentityType, MAX_PORTS, MeshService,
    MultiZoneService, Port, TargetPort,
};

use crate::kind::{Conf, ParsedSpec, SpecSource, Usage};
use crate::schema::{self, Node, Walker};
use crate::violation::{Field, Path, Violations};

pub const MESH_SERVICE: SpecType = SpecType::new::<MeshService>("MeshService");
pub const MESH_MULTI_ZONE_SERVICE: SpecType =
    SpecType::new::<MultiZoneService>("MeshMultiZoneService");
pub const MESH_EXTERNAL_SERVICE: SpecType =
    SpecType::new::<MeshExternalService>("MeshExternalService");
pub const EXTERNAL_SERVICE: SpecType =
    SpecType { is_legacy: true, ..SpecType::new::<ExternalService>("ExternalService") };
pub const HOSTNAME_GENERATOR: SpecType = SpecType::new::<HostnameGenerator>("HostnameGenerator");
pub const VIRTUAL_OUTBOUND: SpecType =
    SpecType { is_legacy: true, ..SpecType::new::<VirtualOutbound>("VirtualOutbound") };

/// The schema and validation of a kind that is not a policy.
#[derive(Debug, Clone, Copy)]
pub struct SpecType {
    name: &'static str,
    /// Whether the manifest has its fields at the top level, not under `spec`.
    pub is_legacy: bool,
    generate: fn() -> Value,
    validate: fn(&Value, Usage, &Field<'_>),
}

impl SpecType {
    pub(crate) const fn new<C: Conf>(name: &'static str) -> Self {
        let (generate, validate) = (schema::generate::<C>, crate::kind::validate::<C>);
        Self { name, is_legacy: false, generate, validate }
    }

    /// Returns the JSON Schema of the kind's spec, with all subschemas inlined.
    pub fn schema(&self) -> &'static Value {
        self.root_node().json
    }

    fn root_node(&self) -> &'static Node {
        schema::cached(self.name, self.generate)
    }

    /// Validates a spec and converts it to its canonical form.
    pub fn parse(&self, spec: &Value, source: SpecSource) -> ParsedSpec {
        let mut walker = Walker::new(source, self.is_legacy);
        let canonical = walker.walk(self.root_node(), spec, &Path::Root);
        let violations = RefCell::new(Violations::default());
        if source == SpecSource::User {
            (self.validate)(&canonical, Usage::Connection, &Field::root(&violations));
        }
        walker.add_independent(violations.into_inner());
        ParsedSpec { canonical, violations: walker.violations.into_vec(), unknown: walker.unknown }
    }
}
