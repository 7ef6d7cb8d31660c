//! A client's way to the REST API through its kubeconfig: a token and forwarded ports (ADR 0120).

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use hyper_util::client::proxy::matcher::Matcher;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, PostParams};
use kube::config::KubeConfigOptions;
use kube::{Client, Config};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::CONTROL_PLANE_SERVICE;
use crate::account::{AUDIENCE, Account, AccountToken};
use crate::api::{Type, text};

/// The plaintext REST port, which is on the pod's loopback interface.
const REST_PORT: u16 = 5681;
/// The chart runs one or three pods.
const MAX_PODS: usize = 3;
/// Any local user can connect, and each connection is a request to the API server. A browser needs six.
const MAX_CONNECTIONS: usize = 64;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A failure to reach a control plane through the API server.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    #[error("failed to load the kubeconfig: {0}")]
    Kubeconfig(String),
    #[error(
        "your Kubernetes user may not use the control plane: ask for a binding to the Role \
         higuma-viewer or higuma-admin in namespace {0}"
    )]
    Forbidden(String),
    #[error("no control plane runs in namespace {0}: see `kubectl -n {0} get pods`")]
    NotRunning(String),
    #[error(
        "the release in namespace {0} has no service accounts for clients: upgrade it, or pass a user token"
    )]
    NoAccount(String),
    #[error("a request to the Kubernetes API server failed: {0}")]
    Api(Box<kube::Error>),
    #[error("failed to forward a port to pod {pod}: {source}")]
    Forward { pod: String, source: Box<kube::Error> },
    #[error("failed to listen on loopback: {0}")]
    Listen(#[from] std::io::Error),
}

/// An installation of the chart, as the user of a kubeconfig sees it.
pub struct Release {
    client: Client,
    namespace: String,
}

/// Loopback ports that lead to the REST API until this is dropped. Requests through them need a token.
pub struct Tunnel {
    /// One for each running pod. The ready ones are first.
    pub addresses: Vec<SocketAddr>,
    tasks: JoinSet<()>,
}

impl Release {
    /// Loads a context of the kubeconfig. The default is the current one, or else the pod's service account.
    ///
    /// # Errors
    /// Fails if the context is unknown or invalid.
    pub async fn new(namespace: &str, context: Option<&str>) -> Result<Self, TunnelError> {
        let config = match context {
            Some(context) => {
                let options =
                    KubeConfigOptions { context: Some(context.to_owned()), ..Default::default() };
                Config::from_kubeconfig(&options).await.map_err(|error| error.to_string())
            }
            None => Config::infer().await.map_err(|error| error.to_string()),
        };
        let mut config = config.map_err(TunnelError::Kubeconfig)?;
        apply_no_proxy(&mut config);

        let client =
            Client::try_from(config).map_err(|error| TunnelError::Kubeconfig(error.to_string()))?;
        Ok(Self { client, namespace: namespace.to_owned() })
    }

    /// Requests a token of the most privileged [`Account`] that the user may use.
    ///
    /// # Errors
    /// Fails if there is none, or if the API server is unavailable.
    pub async fn token(&self) -> Result<String, TunnelError> {
        let accounts = Type::core("ServiceAccount").api(&self.client, &self.namespace);
        let params = PostParams::default();
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"audiences": [AUDIENCE], "expirationSeconds": AccountToken::MAX_LIFETIME.as_secs()},
        });

        for account in Account::ALL {
            let response: kube::Result<Value> =
                accounts.create_subresource("token", account.name(), &params, &request).await;
            match response {
                Ok(issued) => return Ok(text(&issued["status"]["token"]).to_owned()),
                Err(kube::Error::Api(status)) if status.is_forbidden() => {}
                Err(kube::Error::Api(status)) if status.is_not_found() => {
                    return Err(TunnelError::NoAccount(self.namespace.clone()));
                }
                Err(error) => return Err(TunnelError::Api(error.into())),
            }
        }
        Err(TunnelError::Forbidden(self.namespace.clone()))
    }

    /// Forwards a port to each of the control plane's pods. `report` receives the errors of later connections.
    ///
    /// # Errors
    /// Fails if no pod runs, or if the pods cannot be read.
    pub async fn tunnel(&self, report: fn(TunnelError)) -> Result<Tunnel, TunnelError> {
        let api = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let mut pods = self.running_pods(&api).await?;
        pods.sort_by_key(|pod| !is_ready(pod));

        let mut tunnel = Tunnel { addresses: Vec::new(), tasks: JoinSet::new() };
        for pod in pods {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            tunnel.addresses.push(listener.local_addr()?);

            let pod = pod.metadata.name.unwrap_or_default();
            tunnel.tasks.spawn(Forwarder { api: api.clone(), pod, report }.run(listener));
        }
        Ok(tunnel)
    }

    async fn running_pods(&self, api: &Api<Pod>) -> Result<Vec<Pod>, TunnelError> {
        let mut pods = Vec::new();
        // A list would need access to all pods of the namespace.
        for index in 0..MAX_PODS {
            match api.get_opt(&format!("{CONTROL_PLANE_SERVICE}-{index}")).await {
                Ok(pod) => pods.extend(pod.filter(is_running)),
                Err(kube::Error::Api(status)) if status.is_forbidden() => {
                    return Err(TunnelError::Forbidden(self.namespace.clone()));
                }
                Err(error) => return Err(TunnelError::Api(error.into())),
            }
        }

        if pods.is_empty() {
            return Err(TunnelError::NotRunning(self.namespace.clone()));
        }
        Ok(pods)
    }
}

/// kube 5.0 compares `NO_PROXY` with the address of the proxy, instead of that of the API server.
fn apply_no_proxy(config: &mut Config) {
    let variable = std::env::var("HTTPS_PROXY").or_else(|_| std::env::var("https_proxy"));
    let from_environment = variable.ok().and_then(|url| url.parse().ok());
    let is_excluded = Matcher::from_env().intercept(&config.cluster_url).is_none();
    if config.proxy_url == from_environment && is_excluded {
        config.proxy_url = None;
    }
}

fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The route to one pod. Each connection has its own stream, so the route outlives a restart of the pod.
#[derive(Clone)]
struct Forwarder {
    api: Api<Pod>,
    pod: String,
    report: fn(TunnelError),
}

impl Forwarder {
    async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            if connections.len() >= MAX_CONNECTIONS {
                connections.join_next().await;
            }

            match listener.accept().await {
                Ok((connection, _)) => {
                    connections.spawn(self.clone().forward(connection));
                }
                // The port stays bound, because another user who took it would receive the token.
                Err(error) => {
                    (self.report)(error.into());
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn forward(self, mut connection: TcpStream) {
        let mut ports = match self.api.portforward(&self.pod, &[REST_PORT]).await {
            Ok(ports) => ports,
            Err(error) => {
                return (self.report)(TunnelError::Forward { pod: self.pod, source: error.into() });
            }
        };

        let mut stream = ports.take_stream(REST_PORT).expect("invariant: the port was requested");
        // The HTTP client reports a broken connection.
        drop(tokio::io::copy_bidirectional(&mut connection, &mut stream).await);
        ports.abort();
    }
}
