//! Progress reports from a zone, sent on change and periodically.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::Code;
use tonic::transport::Channel;

use crate::hello::Hello;
use crate::inbox::ZoneReport;
use crate::proto::higuma::kds::v1::report_client::ReportClient;

/// Minimum delay between reports. Changes are coalesced because only the latest report matters.
const MIN_REPORT_DELAY: Duration = Duration::from_millis(100);

/// Interval used when the global has not specified one.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);

/// Bounds on the interval that the global can request.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(
    zone: &Arc<str>,
    mut reports: watch::Receiver<ZoneReport>,
    channel: Channel,
) -> Infallible {
    let mut client = ReportClient::new(channel);
    loop {
        let report = ZoneReport { zone: zone.to_string(), ..reports.borrow_and_update().clone() };
        let mut call = tonic::Request::new(report);
        Hello::write(zone, None, None, call.metadata_mut());
        call.set_timeout(CALL_TIMEOUT);
        let interval = match client.send(call).await {
            Ok(response) => {
                let requested = Duration::from_millis(response.into_inner().interval_ms.into());
                // Report at two thirds of the interval to leave a margin for lost reports.
                (requested * 2 / 3).clamp(MIN_INTERVAL, MAX_INTERVAL)
            }
            Err(status) if status.code() == Code::Unimplemented => std::future::pending().await,
            Err(status) => {
                tracing::debug!(%status, "failed to send progress report");
                DEFAULT_INTERVAL
            }
        };
        tokio::time::sleep(MIN_REPORT_DELAY).await;
        // If the channel is closed, report on the interval only.
        let changed = async {
            if reports.changed().await.is_err() {
                futures::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = tokio::time::sleep(interval) => {}
        }
    }
}
