//! MeshFaultInjection: delays and errors for testing.

use schemars::JsonSchema;
use serde::Deserialize;

use super::{PROXIES, Unused};
use crate::duration::GoDuration;
use crate::evaluate::{Apply, Severity};
use crate::kind::{Applied, Conf, PolicyType, Section, Shape, Usage};
use crate::plan::{Client, Fault, InboundPlan, MAX_FAULTS};
use crate::schema::formats::Percent;
use crate::target::TargetKind::{Mesh, MeshService, MeshServiceSubset, MeshSubset};
use crate::violation::Field;

/// The faults. Every matching item of `rules` applies, and the last matching item of `from`.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct MeshFaultInjection {
    /// The faults for HTTP requests, in order.
    #[schemars(length(max = MAX_FAULTS))]
    http: Option<Vec<Faults<Percent>>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("minProperties" = 1))]
pub(super) struct Faults<P> {
    /// Responds without calling the application.
    abort: Option<Abort<P>>,
    /// Delays the request.
    delay: Option<Delay<P>>,
    /// Slows the response down.
    response_bandwidth: Option<Bandwidth<P>>,
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Abort<P> {
    /// The status of the response.
    #[schemars(range(min = 200, max = 599), extend("examples" = [503]))]
    http_status: u16,
    /// The percentage of requests.
    percentage: P,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Delay<P> {
    /// The length of the delay.
    #[schemars(extend("x-positive" = true))]
    value: GoDuration,
    /// The percentage of requests.
    percentage: P,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct Bandwidth<P> {
    /// A whole number with kbps, Mbps or Gbps. As in Kuma and Envoy, 1kbps means 1 KiB per second.
    #[schemars(extend("examples" = ["100kbps"]))]
    limit: String,
    /// The percentage of requests.
    percentage: P,
}

fn kibibytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let factor = match &*unit.trim_start().to_ascii_lowercase() {
        "kbps" => 1,
        "mbps" => 1_000,
        "gbps" => 1_000_000,
        _ => return None,
    };
    Some(u64::from(number.parse::<u32>().ok()?) * factor).filter(|limit| *limit > 0)
}

impl<P> Faults<P> {
    pub(super) fn validate(&self, at: &Field<'_>) {
        let has_any =
            self.abort.is_some() || self.delay.is_some() || self.response_bandwidth.is_some();
        at.ensure(
            has_any,
            "",
            "at least one of abort, delay and responseBandwidth must be defined",
        );
        let is_valid =
            self.response_bandwidth.as_ref().is_none_or(|it| kibibytes(&it.limit).is_some());
        at.ensure(
            is_valid,
            "responseBandwidth.limit",
            "must be a positive whole number with kbps, Mbps or Gbps",
        );
    }

    pub(super) fn to_plan(&self, per_million: impl Fn(&P) -> u32) -> Fault {
        let bandwidth = self.response_bandwidth.as_ref();
        Fault {
            delay: self.delay.as_ref().map(|it| (it.value.0, per_million(&it.percentage))),
            abort: self.abort.as_ref().map(|it| (it.http_status, per_million(&it.percentage))),
            bandwidth: bandwidth
                .and_then(|it| Some((kibibytes(&it.limit)?, per_million(&it.percentage)))),
        }
    }
}

impl Conf for MeshFaultInjection {
    fn validate(&self, _: Usage, at: &Field<'_>) {
        at.each("http", self.http.iter().flatten()).for_each(|(at, faults)| faults.validate(&at));
    }
}

pub(super) fn add_faults(
    faults: Vec<Fault>,
    client: &Client,
    cx: &mut Apply<'_>,
    plan: &mut InboundPlan,
) -> Applied {
    if !plan.protocol.is_http() {
        cx.note("", Severity::Overridden, "faults apply only to HTTP".to_owned());
    }
    let longest = plan.faults_by_client.iter().map(|(_, all)| all.len()).max().unwrap_or_default();
    if plan.faults.len() + faults.len() + if cx.is_from_item() { 0 } else { longest } > MAX_FAULTS {
        return Err(format!("an inbound can have at most {MAX_FAULTS} faults"));
    }
    match cx.is_from_item() {
        true => plan.faults_by_client.insert(0, (client.clone(), faults)),
        false => plan.faults.extend(faults.into_iter().map(|fault| (client.clone(), fault))),
    }
    Ok(())
}

impl PolicyType for MeshFaultInjection {
    const NAME: &'static str = "MeshFaultInjection";
    const ABOUT: &'static str =
        "Delays or fails the HTTP requests to an inbound, to test its clients.";
    const SHAPE: Shape = Shape::TargetRef {
        top: PROXIES,
        to: None,
        from: Some(Section::new::<Self>(&[Mesh, MeshSubset, MeshService, MeshServiceSubset])),
        rules: Some(Section::new::<Self>(&[]).with_matches()),
    };
    const INBOUND_IS_ADDITIVE: bool = true;

    type Outbound = Unused;
    type Inbound = Self;

    fn inbound(
        conf: &Self,
        client: &Client,
        cx: &mut Apply<'_>,
        plan: &mut InboundPlan,
    ) -> Applied {
        let Some(faults) = &conf.http else { return Ok(()) };
        add_faults(
            faults.iter().map(|it| it.to_plan(Percent::per_million)).collect(),
            client,
            cx,
            plan,
        )
    }
}
