//! Application requests to a mesh service through the sidecar proxy.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::dns::{self, Transport};
use super::{ApiResponse, Call, CallError, Connection, build_request, exchange};
use crate::cluster::Cluster;

/// The longest that a user would plausibly wait.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Connection reuse policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionMode {
    KeepAlive,
    PerRequest,
}

/// The host's resolver. A transparent proxy captures the queries to it.
const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 53);

/// HTTP client of a workload for one host. It resolves a name for each new connection.
pub(crate) struct Caller {
    cluster: Arc<dyn Cluster>,
    node: String,
    host: String,
    mode: ConnectionMode,
    idle: Option<Connection>,
}

impl Caller {
    /// Creates a client on `node` for port 80 of a host name or IPv4 address.
    pub(crate) fn new(
        cluster: Arc<dyn Cluster>,
        node: &str,
        host: &str,
        mode: ConnectionMode,
    ) -> Self {
        Self { cluster, node: node.to_owned(), host: host.to_owned(), mode, idle: None }
    }

    /// Sends a request and returns the response, whatever its status. Retries on a new connection
    /// if the peer closed the idle one before anything was sent.
    pub(crate) async fn get(&mut self) -> Result<ApiResponse, CallError> {
        let result = timeout(REQUEST_TIMEOUT, self.send()).await;
        result.unwrap_or_else(|_| {
            Err(CallError::NoResponse(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs())))
        })
    }

    async fn send(&mut self) -> Result<ApiResponse, CallError> {
        if let Some(mut idle) = self.idle.take() {
            match exchange(&mut idle.sender, build_request(&Call::get("/"))?).await {
                Err(CallError::NotSent(_)) => {}
                Err(error) => return Err(error),
                Ok(response) => {
                    self.release(idle);
                    return Ok(response);
                }
            }
        }
        let mut connection = self.connect().await?;
        let response = exchange(&mut connection.sender, build_request(&Call::get("/"))?).await?;
        self.release(connection);
        Ok(response)
    }

    fn release(&mut self, connection: Connection) {
        if self.mode == ConnectionMode::KeepAlive {
            self.idle = Some(connection);
        }
    }

    async fn resolve(&self) -> anyhow::Result<Ipv4Addr> {
        if let Ok(address) = self.host.parse() {
            return Ok(address);
        }
        let (server, query) = (RESOLVER.into(), (&*self.host, 1));
        let answer = dns::resolve(&self.cluster, &self.node, server, Transport::Udp, query).await?;
        let address = answer.addresses.first().copied();
        address.ok_or_else(|| anyhow::anyhow!("not resolved (response code {})", answer.code))
    }

    async fn connect(&self) -> Result<Connection, CallError> {
        let not_sent = |reason: String| CallError::NotSent(format!("{}: {reason}", self.host));
        let address = self.resolve().await.map_err(|error| not_sent(format!("{error:#}")))?;
        let stream = self.cluster.connect(&self.node, SocketAddr::from((address, 80))).await;
        let stream = stream.map_err(|error| not_sent(error.to_string()))?;
        Connection::new(stream).await.map_err(|error| not_sent(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::task::JoinSet;

    use super::*;
    use crate::testing::StubCluster;

    const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 18\r\n\r\n{\"instance\":\"web\"}";

    /// Serves the given number of requests on each connection, then closes it. The task returns the
    /// number of connections.
    async fn serve(requests_per_connection: Vec<usize>) -> (Arc<StubCluster>, JoinSet<usize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let count = requests_per_connection.len();
            for requests in requests_per_connection {
                let (mut stream, _) = listener.accept().await.unwrap();
                for _ in 0..requests {
                    let mut bytes = [0; 1024];
                    if stream.read(&mut bytes).await.unwrap() > 0 {
                        stream.write_all(OK.as_bytes()).await.unwrap();
                    }
                }
            }
            count
        });
        (Arc::new(StubCluster::new(address)), tasks)
    }

    #[tokio::test]
    async fn keep_alive_reuses_connection_and_reconnects() {
        let (cluster, mut tasks) = serve(vec![2, 1]).await;
        let mut caller = Caller::new(cluster, "web", "127.0.0.1", ConnectionMode::KeepAlive);
        for _ in 0..2 {
            assert_eq!(caller.get().await.unwrap().body["instance"], "web");
        }
        // Wait until the client notices that the server closed the connection.
        while !caller.idle.as_ref().unwrap().sender.is_closed() {
            tokio::task::yield_now().await;
        }
        assert_eq!(caller.get().await.unwrap().status, 200);
        assert_eq!(tasks.join_next().await.unwrap().unwrap(), 2);
    }

    #[tokio::test]
    async fn per_request_mode_reconnects_and_reports_errors() {
        let (cluster, mut tasks) = serve(vec![1, 1, 0]).await;
        let mut caller = Caller::new(cluster, "web", "127.0.0.1", ConnectionMode::PerRequest);
        for _ in 0..2 {
            assert_eq!(caller.get().await.unwrap().status, 200);
        }
        // The server closes this connection without responding, then stops listening.
        assert!(caller.get().await.is_err());
        assert_eq!(tasks.join_next().await.unwrap().unwrap(), 3);
        assert!(matches!(caller.get().await, Err(CallError::NotSent(_))));
    }
}
