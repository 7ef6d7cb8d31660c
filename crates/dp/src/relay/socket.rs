//! The Unix sockets between the agent and Envoy.

use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tempfile::TempDir;
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use super::wire::{self, Reader};
use crate::control_plane::Body;

/// `sockaddr_un` holds a path of 107 bytes, of which `/higuma-agent-XXXXXX/admin.sock` takes 31.
const MAX_PARENT_BYTES: usize = 107 - 31;
/// The zone's pings stop at the agent, so the agent must detect a hung Envoy and close its stream.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
const ADS: &str = "ads.sock";

/// Envoy's ADS stream. Dropping it makes Envoy open a new one.
pub(super) struct Downstream {
    pub(super) requests: Reader,
    pub(super) responses: mpsc::Sender<Bytes>,
}

/// An owner-only directory for the ADS and admin sockets, removed on drop.
pub(crate) struct Sockets {
    directory: TempDir,
    listener: UnixListener,
}

impl Sockets {
    /// Creates the directory in `work_dir`, or in the temporary directory if a socket's path
    /// would be too long there.
    pub(crate) fn bind(work_dir: Option<&Path>) -> anyhow::Result<Self> {
        let parents = work_dir.map(Path::to_owned).into_iter().chain([std::env::temp_dir()]);
        let parent = parents
            .filter_map(|parent| std::path::absolute(parent).ok())
            .find(|parent| parent.to_str().is_some_and(|text| text.len() <= MAX_PARENT_BYTES))
            .unwrap_or_else(|| "/tmp".into());
        Self::bind_in(&parent).with_context(|| {
            format!(
                "failed to create a Unix socket in {}; set --work-dir to a writable \
                 directory with a path of at most {MAX_PARENT_BYTES} bytes",
                parent.display()
            )
        })
    }

    fn bind_in(parent: &Path) -> io::Result<Self> {
        fs::create_dir_all(parent)?;
        let directory = tempfile::Builder::new()
            .prefix("higuma-agent-")
            .rand_bytes(6)
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)?;
        let listener = UnixListener::bind(directory.path().join(ADS))?;
        fs::set_permissions(directory.path().join(ADS), Permissions::from_mode(0o600))?;
        Ok(Self { directory, listener })
    }

    pub(crate) fn ads(&self) -> PathBuf {
        self.directory.path().join(ADS)
    }

    pub(crate) fn admin(&self) -> PathBuf {
        self.directory.path().join("admin.sock")
    }

    /// Serves one connection at a time, and sends each ADS stream to `streams`.
    pub(super) async fn serve(&self, streams: mpsc::Sender<Downstream>) -> Infallible {
        let mut builder = Builder::new(TokioExecutor::new());
        builder.timer(TokioTimer::new());
        builder.keep_alive_interval(PING_INTERVAL).keep_alive_timeout(PING_TIMEOUT);
        loop {
            let socket = match self.listener.accept().await {
                Ok((socket, _)) => TokioIo::new(socket),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept Envoy's ADS connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let streams = streams.clone();
            let service = service_fn(move |request| {
                std::future::ready(Ok::<_, Infallible>(respond(request, &streams)))
            });
            if let Err(error) = builder.serve_connection(socket, service).await {
                tracing::debug!(%error, "Envoy's ADS connection failed");
            }
        }
    }
}

fn respond(request: Request<Incoming>, streams: &mpsc::Sender<Downstream>) -> Response<Body> {
    // Streams always close with OK. The agent logs the reason, so Envoy need not.
    let ok = HeaderMap::from_iter([(tonic::Status::GRPC_STATUS, HeaderValue::from(0))]);
    let (responses, body) = wire::channel(Some(ok));
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(wire::GRPC));
    if request.uri().path() == wire::PATH {
        // If the queue is full, the stream closes and Envoy retries.
        drop(
            streams.try_send(Downstream { requests: Reader::new(request.into_body()), responses }),
        );
    } else {
        *response.status_mut() = StatusCode::NOT_FOUND;
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_paths_fit_length_limit() {
        let root = tempfile::tempdir_in("/tmp").unwrap();
        let max_len = MAX_PARENT_BYTES - root.path().as_os_str().len() - 1;
        for (length, fits) in [(max_len, true), (max_len + 1, false)] {
            let work_dir = root.path().join("d".repeat(length));
            let sockets = Sockets::bind(Some(&work_dir)).unwrap();
            assert_eq!(sockets.admin().starts_with(&work_dir), fits);
            UnixListener::bind(sockets.admin()).unwrap();
        }
    }
}
