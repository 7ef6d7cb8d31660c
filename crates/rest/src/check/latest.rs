//! Lets concurrent requests share one measurement, which involves every member and every zone.

use std::sync::Arc;

use higuma_api::check::{Check, Status};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::ApiError;

/// The checks whose results do not depend on the caller.
pub(super) struct Measurement {
    /// The version of the state that they refer to.
    pub(super) version: u64,
    pub(super) checks: Vec<Check>,
}

#[derive(Default)]
pub(crate) struct LatestMeasurement(Mutex<Option<Entry>>);

struct Entry {
    measurement: Arc<Measurement>,
    /// Requests that arrived before this time get the measurement.
    answers_until: Instant,
}

impl LatestMeasurement {
    /// Returns a measurement that started after this call. Only one runs at a time.
    ///
    /// A failure that was being measured during this call is returned too. It usually involves
    /// timeouts, and the client would not wait for them twice.
    pub(super) async fn get(
        &self,
        measure: impl Future<Output = Result<Measurement, ApiError>>,
    ) -> Result<Arc<Measurement>, ApiError> {
        let requested = Instant::now();
        let mut latest = self.0.lock().await;
        if let Some(entry) = &*latest
            && requested < entry.answers_until
        {
            return Ok(entry.measurement.clone());
        }

        let started = Instant::now();
        let measurement = Arc::new(measure.await?);
        let has_failed = measurement.checks.iter().any(|check| check.status > Status::Warning);
        let answers_until = if has_failed { Instant::now() } else { started };
        *latest = Some(Entry { measurement: measurement.clone(), answers_until });
        Ok(measurement)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures::future::join_all;

    use super::*;

    /// Sends ten requests during the first measurement, and returns the number of the measurement
    /// that answered each.
    async fn concurrent_requests(status: Status) -> Vec<u64> {
        let latest = LatestMeasurement::default();
        let count = Cell::new(0);
        let measure = async || {
            count.set(count.get() + 1);
            // The other requests arrive, and then the measurement takes a second.
            tokio::task::yield_now().await;
            tokio::time::advance(Duration::from_secs(1)).await;
            let check = Check {
                name: "quorum".to_owned(),
                description: String::new(),
                status,
                findings: Vec::new(),
            };
            Ok(Measurement { version: count.get(), checks: vec![check] })
        };
        let request = async |_| latest.get(measure()).await.ok().unwrap().version;
        join_all((0..10).map(request)).await
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_share_next_measurement() {
        assert_eq!(concurrent_requests(Status::Pass).await, [1, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_share_failure_in_progress() {
        assert_eq!(concurrent_requests(Status::Fail).await, [1; 10]);
    }
}
