//! `POST /health`: the zone's control plane learns which applications answer.

use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use http::StatusCode;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Findings;
use crate::ControlPlane;
use crate::bootstrap::{Pace, Reasons};

/// Between reports of the same: a control plane that restarted meanwhile has what its state says until then.
const REPEAT: Duration = Duration::from_secs(10);

/// What is known of the application behind one inbound.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Finding {
    /// The inbound's, as the Dataplane has them.
    pub(super) port: u16,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) address: String,
    pub(super) ready: bool,
    /// Where it was found, if that is not where the Dataplane says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) service_address: Option<IpAddr>,
}

/// The body of `POST /health`.
#[derive(Serialize)]
struct Report<'a> {
    mesh: &'a str,
    name: &'a str,
    instance: &'a str,
    inbounds: &'a [Finding],
}

/// Keeps one replica up with the findings. Each gets them all: which one Envoy turns to is not known here.
pub(super) async fn tell(
    control_plane: &ControlPlane,
    address: String,
    [mesh, name, instance]: &[String; 3],
    mut findings: watch::Receiver<Findings>,
) -> Infallible {
    let (mut pace, mut reasons) = (Pace::default(), Reasons::default());
    // A report that names nobody would say that all is well.
    drop(findings.wait_for(|all| all.iter().any(Option::is_some)).await);
    loop {
        let inbounds: Vec<Finding> =
            findings.borrow_and_update().iter().flatten().cloned().collect();
        let report = Report { mesh, name, instance, inbounds: &inbounds };
        let pause = match control_plane.post(&address, "/health", &report).await {
            Ok(answer) if answer.status == StatusCode::OK => {
                (pace, reasons) = (Pace::default(), Reasons::default());
                REPEAT
            }
            failed => {
                let why =
                    failed.map_or_else(|why| why.to_string(), |answer| answer.status.to_string());
                if reasons.worth_a_line(&why, false, Instant::now()) {
                    tracing::warn!(
                        control_plane = address,
                        why,
                        "it does not learn which applications answer; telling it again"
                    );
                }
                pace.failed()
            }
        };
        // The other end of the channel lives as long as this.
        drop(timeout(pause, findings.changed()).await);
    }
}
