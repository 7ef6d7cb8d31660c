//! Keeps expensive zones off the runtime's workers, which also run Raft.
//!
//! A zone decides what its calls cost: a few compressed kilobytes can expand to 10 MiB, and it can ask for all its
//! resources again and again. Such a zone continues on threads of its own, which the kernel schedules fairly.

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, stream};
use higuma_kds::CLIENT_ID;
use higuma_serve::axum::Router;
use higuma_serve::axum::body::{Body, HttpBody as _};
use higuma_serve::axum::extract::{Request, State};
use higuma_serve::axum::middleware::{self, Next};
use higuma_serve::axum::response::Response;
use higuma_serve::{Throttle, Turns};
use http_body_util::{BodyExt as _, StreamBody};

/// A shorter poll is not charged. The limit on a zone's calls bounds how many can precede another task.
const QUICK_POLL: Duration = Duration::from_millis(2);
/// The time that a zone's other polls may take on the workers.
const MILLIS_PER_MINUTE: u64 = 200;
/// One for each direction, so that a large batch from a zone does not delay its policies.
const THREADS_PER_ZONE: usize = 2;

struct Scheduler {
    worker_time: Throttle,
    threads: Turns,
}

impl Scheduler {
    fn new() -> Arc<Self> {
        Arc::new(Self { worker_time: Throttle::default(), threads: Turns::new(THREADS_PER_ZONE) })
    }

    async fn run<T>(&self, zone: &str, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let step = if self.worker_time.delay(zone).is_zero() {
                let start = Instant::now();
                let step = futures::poll!(work.as_mut());
                self.charge(zone, start.elapsed());
                step
            } else {
                self.threads.poll_blocking(zone, work.as_mut()).await
            };

            match step {
                Poll::Ready(output) => return output,
                Poll::Pending => futures::pending!(),
            }
        }
    }

    fn charge(&self, zone: &str, time: Duration) {
        if time > QUICK_POLL {
            let millis = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
            self.worker_time.charge(zone, millis.into(), MILLIS_PER_MINUTE);
        }
    }
}

/// Schedules the handlers and response streams of `routes`, whose callers must be authenticated.
pub(super) fn layer(routes: Router) -> Router {
    routes.layer(middleware::from_fn_with_state(Scheduler::new(), schedule))
}

async fn schedule(
    State(scheduler): State<Arc<Scheduler>>,
    request: Request,
    next: Next,
) -> Response {
    let zone = request.headers().get(CLIENT_ID).and_then(|zone| zone.to_str().ok());
    let zone = Arc::<str>::from(zone.unwrap_or_default());

    let response = scheduler.run(&zone, next.run(request.map(one_frame_per_poll))).await;
    // gRPC requires that headers with a status end the stream.
    if response.body().is_end_stream() {
        return response;
    }

    let (parts, body) = response.into_parts();
    let frames = stream::unfold(body, move |mut body| {
        let scheduler = scheduler.clone();
        let zone = zone.clone();
        async move {
            let frame = scheduler.run(&zone, body.frame()).await?;
            Some((frame, body))
        }
    });
    Response::from_parts(parts, Body::new(StreamBody::new(frames.fuse())))
}

/// Otherwise one poll could last for as long as the zone keeps sending.
fn one_frame_per_poll(body: Body) -> Body {
    let frames = stream::unfold(body, async |mut body| {
        tokio::task::yield_now().await;
        let frame = body.frame().await?;
        Some((frame, body))
    });
    Body::new(StreamBody::new(frames.fuse()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::sync::oneshot;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn expensive_zone_leaves_the_worker_to_others() {
        let scheduler = Scheduler::new();
        scheduler.charge("evil", Duration::from_secs(1));

        let (start, started) = oneshot::channel();
        let (finish, finished) = mpsc::channel();
        let expensive = async move {
            start.send(()).unwrap();
            finished.recv_timeout(Duration::from_secs(30)).unwrap();
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(async move { scheduler.run("evil", expensive).await });
        started.await.unwrap();
        tasks.spawn(async move { finish.send(()).unwrap() });
        tasks.join_all().await;
    }
}
