//! What Prometheus reads of a proxy: the metrics of Envoy and of the applications beside it, as one text. Envoy asks for it
//! here, with what the mesh wants of it in a header.

mod text;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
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

use text::{Families, label};

use crate::call::{self, CallError};
use crate::{Admin, AdminAddress};

/// Set by Envoy, over whatever came; JSON in hexadecimal.
const ASKS_HEADER: &str = "x-higuma-metrics";
/// Tells the series of one application from another's, where several are asked.
const APPLICATION: &str = "higuma_application";
/// Less than Prometheus waits by default.
const LIMIT: Duration = Duration::from_secs(5);
const MAX_APPLICATION_BYTES: usize = 16 << 20;
/// How much of Envoy's metrics is copied at a time.
const PIECE_BYTES: usize = 16 << 10;
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Asks {
    filter_regex: String,
    used_only: bool,
    applications: Vec<Application>,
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
    /// Where that is: not for applications.
    admin: AdminAddress,
    client: Client,
}

/// Binds a loopback port: `preferred` if it is free, otherwise any.
///
/// # Errors
/// There is none left.
pub(crate) async fn bind(preferred: Option<u16>) -> std::io::Result<(TcpListener, SocketAddr)> {
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, preferred.unwrap_or(0))).await {
        Ok(listener) => listener,
        Err(_) => TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?,
    };
    let address = listener.local_addr()?;
    Ok((listener, address))
}

pub(crate) fn router(admin: AdminAddress) -> Result<Router, CallError> {
    let client = call::client(None, LIMIT)?;
    let scraper = Arc::new(Scraper { envoy: Admin::new(&admin)?, admin, client });
    Ok(Router::new().route("/metrics", get(answer)).with_state(scraper))
}

async fn answer(State(scraper): State<Arc<Scraper>>, headers: HeaderMap) -> Response {
    let asked = headers.get(ASKS_HEADER).and_then(|asks| hex::decode(asks).ok());
    let asks: Asks = match asked.map(|json| serde_json::from_slice(&json)) {
        None => Asks::default(),
        Some(Ok(asks)) => asks,
        Some(Err(why)) => return (StatusCode::BAD_REQUEST, why.to_string()).into_response(),
    };
    let several = asks.applications.len() > 1;
    let mut asked = JoinSet::new();
    for (at, application) in asks.applications.iter().cloned().enumerate() {
        let scraper = scraper.clone();
        asked.spawn(async move { (at, scraper.application(&application).await) });
    }
    let mut families = Families::default();
    let envoy = match scraper.envoy.prometheus(asks.used_only, &asks.filter_regex).await {
        Ok(response) => response,
        Err(why) => return (StatusCode::BAD_GATEWAY, format!("Envoy: {why}")).into_response(),
    };
    let mut answers: Vec<_> = asked.join_all().await;
    answers.sort_by_key(|(at, _)| *at);
    let up = "higuma_application_up";
    if !answers.is_empty() {
        families.add(
            &format!("# HELP {up} The application gave its metrics\n# TYPE {up} gauge\n"),
            None,
        );
    }
    for (at, answer) in answers {
        let name = label(&asks.applications[at].name);
        let is_up = u8::from(answer.is_ok());
        match answer {
            Ok(text) => families.add(&text, several.then_some(&*name)),
            Err(why) => {
                tracing::debug!(application = asks.applications[at].name, %why, "no metrics")
            }
        }
        families.add(&format!("{up}{{{APPLICATION}=\"{name}\"}} {is_up}\n"), None);
    }
    ([(header::CONTENT_TYPE, TEXT)], merge(envoy, families)).into_response()
}

/// Streams Envoy's metrics, which take megabytes with many services, and adds the applications'.
fn merge(envoy: reqwest::Response, applications: Families) -> Body {
    let start = Some((envoy, applications, Bytes::new(), Vec::new()));
    Body::from_stream(futures::stream::try_unfold(start, |state| async move {
        let Some((mut envoy, mut applications, unread, mut lines)) = state else { return Ok(None) };
        let chunk = if unread.is_empty() { envoy.chunk().await? } else { Some(unread) };
        let Some(mut chunk) = chunk else {
            let last = applications.interleave(&String::from_utf8_lossy(&lines));
            return Ok(Some((last + &applications.text(), None)));
        };
        lines.extend_from_slice(&chunk.split_to(chunk.len().min(PIECE_BYTES)));
        let end = lines.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let partial = lines.split_off(end);
        let text = applications.interleave(&String::from_utf8_lossy(&lines));
        reqwest::Result::Ok(Some((text, Some((envoy, applications, chunk, partial)))))
    }))
}

/// Why an application has no metrics.
#[derive(Debug, thiserror::Error)]
enum NoMetrics {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0} is Envoy's own administration")]
    Admin(SocketAddr),
    #[error(transparent)]
    NotText(#[from] text::NotMetrics),
}

impl Scraper {
    /// Only metrics are passed on: whoever may say where they are need not see what else is there.
    async fn application(&self, of: &Application) -> Result<String, NoMetrics> {
        let address = SocketAddr::new(of.address, of.port);
        if matches!(self.admin, AdminAddress::Port(admin) if admin.port() == of.port) {
            return Err(NoMetrics::Admin(address));
        }
        let url = format!("http://{address}{}", of.path);
        let answer = self.client.get(url).header(header::ACCEPT, TEXT).send().await;
        let answer =
            answer.and_then(reqwest::Response::error_for_status).map_err(CallError::from)?;
        let body = call::body(answer, MAX_APPLICATION_BYTES).await?;
        let text = String::from_utf8_lossy(&body).into_owned();
        text::check(&text)?;
        Ok(text)
    }
}
