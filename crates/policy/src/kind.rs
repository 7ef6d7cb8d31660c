//! The definition of a policy kind, and the parsing and validation that all kinds share.

mod shape;

use std::cell::RefCell;

use schemars::JsonSchema;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::evaluate::{Apply, Target};
use crate::plan::{Client, ClusterSettings, InboundPlan, OutboundPlan, ProxySettings, RoutePlan};
use crate::policy::References;
use crate::schema::{self, Node, Walker};
use crate::violation::{Field, Path, Violation, Violations};
pub(crate) use shape::{Section, Shape};

/// Why a configuration cannot be applied to an inbound or outbound. The plan must be unchanged.
pub(crate) type Applied = Result<(), String>;

/// A policy kind. Its functions write a merged configuration into a plan, and do nothing by default.
pub(crate) trait PolicyType {
    const NAME: &'static str;
    /// What the kind does, for its schema.
    const ABOUT: &'static str;
    const SHAPE: Shape;
    const PHASE: Phase = Phase::Settings;
    /// The kinds that replace this one on any inbound or outbound where they apply.
    const OVERRIDDEN_BY: &'static [&'static str] = &[];
    /// Whether [`inbound`](Self::inbound) gets every matching item in turn, instead of their merge.
    const INBOUND_IS_ADDITIVE: bool = false;
    /// Applied in place of a stored policy that this version does not fully understand.
    const FAIL_CLOSED: Option<fn(&mut InboundPlan)> = None;

    /// Whether the inbound items of a policy for whole proxies also go to [`proxy`](Self::proxy).
    const INBOUND_CONFIGURES_PROXY: bool = false;

    /// The configuration in `to`, or the one for a whole proxy.
    type Outbound: DeserializeOwned;
    type Inbound: DeserializeOwned;

    fn outbound(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut OutboundPlan) -> Applied {
        Ok(())
    }

    /// Configures one HTTP route of an outbound.
    fn route(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut RoutePlan) -> Applied {
        Ok(())
    }

    /// Configures the connections to a service, whichever outbound's traffic they carry.
    fn cluster(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut ClusterSettings) -> Applied {
        Ok(())
    }

    fn proxy(_: &Self::Outbound, _: &mut Apply<'_>, _: &mut ProxySettings) -> Applied {
        Ok(())
    }

    /// Checks the rules that relate a canonical spec's references to its configurations.
    fn validate_spec(_: &Value, _: &Field<'_>) {}

    fn inbound(_: &Self::Inbound, _: &Client, _: &mut Apply<'_>, _: &mut InboundPlan) -> Applied {
        Ok(())
    }

    /// Lists the instance tags that a configuration depends on.
    fn references(_: &Self::Outbound, _: &mut References) {}
}

/// The order in which kinds are applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// Builds an outbound's routes, which determine its protocol.
    Routes,
    Settings,
}

/// The configuration in one section of a policy.
pub(crate) trait Conf: DeserializeOwned + JsonSchema {
    /// Checks the rules that the schema cannot express.
    fn validate(&self, usage: Usage, at: &Field<'_>);
}

/// Validates a canonical configuration as a `C`.
pub(crate) fn validate<C: Conf>(conf: &Value, usage: Usage, at: &Field<'_>) {
    match C::deserialize(conf) {
        Ok(conf) => conf.validate(usage, at),
        Err(error) => at.reject(error.to_string()),
    }
}

/// The traffic that a configuration is written for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// A whole inbound or outbound.
    Connection,
    /// The requests of a MeshHTTPRoute.
    Route,
    /// The requests of some clients of an inbound.
    Client,
}

/// Where a spec comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpecSource {
    /// A user is writing it.
    User,
    /// A control plane has admitted it. Rules that earlier versions lacked are not enforced, so an
    /// upgrade leaves stored policies in effect.
    Stored,
}

/// The result of parsing a policy's spec.
#[derive(Debug, Clone)]
pub struct ParsedSpec {
    /// The canonical JSON to store, without unknown fields. Equal specs produce identical text.
    pub canonical: Value,
    /// All validation errors, with paths relative to the spec.
    pub violations: Vec<Violation>,
    /// Paths of unknown fields.
    pub unknown: Vec<String>,
}

/// A type-erased policy kind.
#[derive(Debug, Clone, Copy)]
pub struct PolicyKind {
    pub name: &'static str,
    about: &'static str,
    pub(crate) shape: Shape,
    pub(crate) phase: Phase,
    pub(crate) overridden_by: &'static [&'static str],
    pub(crate) inbound_is_additive: bool,
    pub(crate) inbound_configures_proxy: bool,
    validate_spec: fn(&Value, &Field<'_>),
    pub(crate) fail_closed: Option<fn(&mut InboundPlan)>,
    pub(crate) apply: fn(&Value, &mut Apply<'_>, &mut Target<'_>) -> Applied,
    pub(crate) references: fn(&Value, &mut References),
}

fn apply<T: PolicyType>(conf: &Value, cx: &mut Apply<'_>, target: &mut Target<'_>) -> Applied {
    let outbound = || T::Outbound::deserialize(conf).map_err(|error| error.to_string());
    match target {
        Target::Outbound(plan) => T::outbound(&outbound()?, cx, plan),
        Target::Route(plan) => T::route(&outbound()?, cx, plan),
        Target::Cluster(settings) => T::cluster(&outbound()?, cx, settings),
        Target::Proxy(settings) => T::proxy(&outbound()?, cx, settings),
        Target::Inbound(client, plan) => {
            let conf = T::Inbound::deserialize(conf).map_err(|error| error.to_string())?;
            T::inbound(&conf, client, cx, plan)
        }
    }
}

fn references<T: PolicyType>(conf: &Value, references: &mut References) {
    if let Ok(conf) = T::Outbound::deserialize(conf) {
        T::references(&conf, references);
    }
}

impl PolicyKind {
    pub(crate) const fn new<T: PolicyType>() -> Self {
        Self {
            name: T::NAME,
            about: T::ABOUT,
            shape: T::SHAPE,
            phase: T::PHASE,
            overridden_by: T::OVERRIDDEN_BY,
            inbound_is_additive: T::INBOUND_IS_ADDITIVE,
            inbound_configures_proxy: T::INBOUND_CONFIGURES_PROXY,
            validate_spec: T::validate_spec,
            fail_closed: T::FAIL_CLOSED,
            apply: apply::<T>,
            references: references::<T>,
        }
    }

    /// Returns whether the kind selects by `sources` and `destinations`, and has no `spec` envelope.
    pub const fn is_legacy(&self) -> bool {
        !matches!(self.shape, Shape::TargetRef { .. } | Shape::Proxy { .. })
    }

    /// Returns the JSON Schema of the kind's spec, with all subschemas inlined.
    pub fn schema(&self) -> &'static Value {
        self.root_node().json
    }

    fn root_node(&self) -> &'static Node {
        schema::cached(self.name, || schema::describe(self.shape.schema(), self.about))
    }

    /// Validates a spec and converts it to its canonical form.
    pub fn parse(&self, spec: &Value, source: SpecSource) -> ParsedSpec {
        let mut walker = Walker::new(source, self.is_legacy());
        let canonical = walker.walk(self.root_node(), spec, &Path::Root);
        let violations = RefCell::new(Violations::default());
        let root = Field::root(&violations);
        if source == SpecSource::User || !self.is_legacy() {
            self.shape.validate(&canonical, &root);
            (self.validate_spec)(&canonical, &root);
        }
        walker.add_independent(violations.into_inner());
        ParsedSpec { canonical, violations: walker.violations.into_vec(), unknown: walker.unknown }
    }
}

impl PartialEq for PolicyKind {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// Returns the items of a list in a canonical spec.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Deserializes a part of a canonical spec. An absent part yields the default.
pub(crate) fn part<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}
