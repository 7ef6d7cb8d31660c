//! The proxy's Prometheus endpoint, which merges Envoy and application metrics. Envoy forwards
//! scrapes here, with the mesh's metrics settings in a header.

mod issued;
mod otlp;
mod queue;
mod select;
mod text;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use higuma_model::spec::TransparentProxying;
use higuma_serve::axum::Router;
use higuma_serve::axum::body::Body;
use higuma_serve::axum::extract::State;
use higuma_serve::axum::http::{HeaderMap, StatusCode, header};
use higuma_serve::axum::response::{IntoResponse, Response};
use higuma_serve::axum::routing::get;
use reqwest::Client;
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub(crate) use issued::IssuedConfigs;
use queue::ScrapeQueue;
use text::{Families, escape_label};

use crate::call::{self, CallError};
use crate::{Admin, AdminAddress};

/// Hex-encoded JSON. Envoy overwrites any value from the client.
const SCRAPE_CONFIG_HEADER: &str = "x-higuma-metrics";
/// The client's address, which Envoy sets as well.
const SCRAPER_HEADER: &str = "x-higuma-scraper";
/// The kernel would otherwise take megabytes of a response that is not read, and end its turn.
const SEND_BUFFER_BYTES: usize = 64 << 10;
/// Distinguishes series if several applications are scraped.
const APPLICATION_LABEL: &str = "higuma_application";
/// Shorter than Prometheus' default scrape timeout.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_APPLICATION_BYTES: usize = 16 << 20;
/// Chunk size for streaming Envoy's metrics.
const CHUNK_BYTES: usize = 16 << 10;
const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ScrapeConfig {
    filter_regex: String,
    used_only: bool,
    applications: Vec<Application>,
    names: Option<select::Names>,
    /// Added to each of Envoy's series.
    labels: BTreeMap<String, String>,
    export: Option<otlp::Export>,
}

#[derive(Clone, Debug, Deserialize)]
struct Application {
    name: String,
    address: IpAddr,
    port: u16,
    path: String,
}

struct Scraper {
    envoy: Admin,
    /// Envoy's admin address, which must not be scraped as an application.
    admin: AdminAddress,
    client: Client,
    is_transparent: bool,
    exporter: otlp::Exporter,
    issued: Arc<IssuedConfigs>,
    queue: ScrapeQueue,
}

/// Binds a loopback port: `preferred` if it is free, otherwise any.
///
/// # Errors
/// Fails if no port is available.
pub(crate) async fn bind(preferred: Option<u16>) -> std::io::Result<(TcpListener, SocketAddr)> {
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, preferred.unwrap_or(0))).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    rustix::net::sockopt::set_socket_send_buffer_size(&listener, SEND_BUFFER_BYTES)?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

pub(crate) fn router(
    admin: AdminAddress,
    issued: Arc<IssuedConfigs>,
    is_transparent: bool,
) -> Result<Router, CallError> {
    let client = call::client(None, SCRAPE_TIMEOUT)?;
    let exporter = otlp::Exporter::new();
    let envoy = Admin::new(&admin)?;
    let scraper = Arc::new(Scraper {
        envoy,
        admin,
        client,
        is_transparent,
        exporter,
        issued,
        queue: ScrapeQueue::new(),
    });
    Ok(Router::new()
        .route("/metrics", get(handle))
        .route("/export", get(export))
        .with_state(scraper))
}

type Failure = (StatusCode, String);

/// Returns the configuration that a request selects.
fn requested_config(scraper: &Scraper, headers: &HeaderMap) -> Result<ScrapeConfig, Failure> {
    let header = headers.get(SCRAPE_CONFIG_HEADER);
    let Some(header) = header.filter(|header| scraper.issued.contains(header.as_bytes())) else {
        let reason = "this port serves only Envoy; scrape the port that the mesh configures";
        return Err((StatusCode::FORBIDDEN, reason.to_owned()));
    };

    let json = hex::decode(header).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    serde_json::from_slice(&json).map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))
}

async fn handle(
    State(scraper): State<Arc<Scraper>>,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let config = requested_config(&scraper, &headers)?;
    let address = headers.get(SCRAPER_HEADER).and_then(|value| value.to_str().ok());
    let Some(turn) = scraper.queue.wait_for_turn(address.unwrap_or_default()).await else {
        let reason = "too many scrapes from this address are waiting; send one at a time";
        return Err((StatusCode::TOO_MANY_REQUESTS, reason.to_owned()));
    };

    let metrics = collect(&scraper, &config).await?;
    let chunks = metrics.into_data_stream().inspect(move |_| {
        // The turn lasts as long as the body.
        let _turn = &turn;
    });
    Ok(([(header::CONTENT_TYPE, TEXT_FORMAT)], Body::from_stream(chunks)).into_response())
}

/// Exports once. Envoy's health checks request this at the configured interval.
async fn export(State(scraper): State<Arc<Scraper>>, headers: HeaderMap) -> Result<(), Failure> {
    let mut config = requested_config(&scraper, &headers)?;
    let to =
        config.export.take().ok_or_else(|| (StatusCode::BAD_REQUEST, "no collector".to_owned()))?;
    let labels = std::mem::take(&mut config.labels);
    let exported = scraper.exporter.export(&to, collect(&scraper, &config).await?, &labels).await;
    exported.map_err(|error| (StatusCode::BAD_GATEWAY, format!("{error:#}")))
}

async fn collect(scraper: &Arc<Scraper>, config: &ScrapeConfig) -> Result<Body, Failure> {
    let selection = select::Selection::new(config.names.as_ref(), &config.labels);
    let selection = selection.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
    let add_label = config.applications.len() > 1;
    let mut request = JoinSet::new();
    for (i, application) in config.applications.iter().cloned().enumerate() {
        let scraper = scraper.clone();
        request.spawn(async move { (i, scraper.scrape(&application).await) });
    }
    let mut families = Families::default();
    let envoy = match scraper.envoy.prometheus(config.used_only, &config.filter_regex).await {
        Ok(response) => response,
        Err(error) => return Err((StatusCode::BAD_GATEWAY, format!("Envoy: {error}"))),
    };
    let mut responses: Vec<_> = request.join_all().await;
    responses.sort_by_key(|(i, _)| *i);
    let up = "higuma_application_up";
    if !responses.is_empty() {
        families.add(
            &format!("# HELP {up} Whether the application scrape succeeded\n# TYPE {up} gauge\n"),
            None,
        );
    }
    for (i, response) in responses {
        let name = escape_label(&config.applications[i].name);
        let is_up = u8::from(response.is_ok());
        match response {
            Ok(text) => families.add(&text, add_label.then_some(&*name)),
            Err(error) => {
                tracing::debug!(application = config.applications[i].name, %error, "application scrape failed")
            }
        }
        families.add(&format!("{up}{{{APPLICATION_LABEL}=\"{name}\"}} {is_up}\n"), None);
    }
    Ok(merge(envoy, Arc::new(selection), families))
}

/// Streams Envoy's metrics, which take megabytes with many services, and adds the applications'.
fn merge(
    envoy: reqwest::Response,
    selection: Arc<select::Selection>,
    applications: Families,
) -> Body {
    let start = Some((envoy, applications, Bytes::new(), Vec::new()));
    Body::from_stream(futures::stream::try_unfold(start, move |state| {
        let selection = selection.clone();
        async move {
            let Some((mut envoy, mut applications, unread, mut lines)) = state else {
                return Ok(None);
            };
            let chunk = if unread.is_empty() { envoy.chunk().await? } else { Some(unread) };
            let Some(mut chunk) = chunk else {
                let last =
                    applications.interleave(&selection.apply(&String::from_utf8_lossy(&lines)));
                return Ok(Some((last + &applications.text(), None)));
            };
            lines.extend_from_slice(&chunk.split_to(chunk.len().min(CHUNK_BYTES)));
            let end = lines.iter().rposition(|byte| *byte == b'\n').map_or(0, |i| i + 1);
            let partial = lines.split_off(end);
            let text = applications.interleave(&selection.apply(&String::from_utf8_lossy(&lines)));
            reqwest::Result::Ok(Some((text, Some((envoy, applications, chunk, partial)))))
        }
    }))
}

/// A failed application scrape.
#[derive(Debug, thiserror::Error)]
enum ScrapeError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0} is Envoy's admin interface")]
    Admin(SocketAddr),
    #[error(transparent)]
    Parse(#[from] text::InvalidMetrics),
}

impl Scraper {
    /// Scrapes an application. Only valid metrics are returned, so a scrape target cannot expose
    /// other content.
    async fn scrape(&self, app: &Application) -> Result<String, ScrapeError> {
        let address = SocketAddr::new(app.address, app.port);
        if matches!(self.admin, AdminAddress::Port(admin) if admin.port() == app.port) {
            return Err(ScrapeError::Admin(address));
        }
        let url = format!("http://{address}{}", app.path);
        // A connection to this host's own address would be redirected to the proxy.
        let client = if self.is_transparent && crate::health::is_own_address(app.address) {
            let source = TransparentProxying::source_for(app.address);
            call::builder(SCRAPE_TIMEOUT).local_address(source).build().map_err(CallError::from)?
        } else {
            self.client.clone()
        };
        let response = client.get(url).header(header::ACCEPT, TEXT_FORMAT).send().await;
        let response =
            response.and_then(reqwest::Response::error_for_status).map_err(CallError::from)?;
        let body = call::read_body(response, MAX_APPLICATION_BYTES).await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        text::validate(&text)?;
        Ok(text)
    }
}
