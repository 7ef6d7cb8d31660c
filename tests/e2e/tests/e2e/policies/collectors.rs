//! Destinations for access logs: a file, a TCP collector and an OpenTelemetry collector.

use std::sync::{Arc, Mutex};

use higuma_e2e::*;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

const EXPORT_PATH: &str = "/opentelemetry.proto.collector.logs.v1.LogsService/Export";

type Lines = Arc<Mutex<Vec<String>>>;

/// One destination of each type. Every row has its own, so that it never sees another row's lines.
pub(super) struct Collectors {
    file: NamedTempFile,
    variables: [(&'static str, String); 3],
    received: Lines,
    _servers: JoinSet<()>,
}

impl Collectors {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let file = NamedTempFile::new_in(lab.dir())?;
        let (tcp, otlp) = (lab.local("web", 0)?.listen()?, lab.local("web", 0)?.listen()?);
        let variables = [
            ("$FILE", file.path().display().to_string()),
            ("$TCP", tcp.local_addr()?.to_string()),
            ("$OTLP", otlp.local_addr()?.to_string()),
        ];
        let (received, mut servers) = (Lines::default(), JoinSet::new());
        servers.spawn(accept(tcp, received.clone(), receive_lines));
        servers.spawn(accept(otlp, received.clone(), receive_otlp));
        Ok(Self { file, variables, received, _servers: servers })
    }

    /// Replaces `$FILE`, `$TCP` and `$OTLP` with the destinations.
    pub(super) fn expand(&self, text: String) -> String {
        self.variables.iter().fold(text, |text, (name, value)| text.replace(name, value))
    }

    /// Returns all lines so far, each prefixed with `file: `, `tcp: ` or `otlp: `.
    pub(super) fn lines(&self) -> Result<Vec<String>> {
        let mut lines = self.received.lock().expect("not poisoned").clone();
        lines.extend(
            std::fs::read_to_string(&self.file)?.lines().map(|line| format!("file: {line}")),
        );
        Ok(lines)
    }
}

async fn accept<F>(listener: TcpListener, lines: Lines, receive: fn(TcpStream, Lines) -> F)
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        connections.spawn(receive(stream, lines.clone()));
    }
}

async fn receive_lines(stream: TcpStream, lines: Lines) -> Result<()> {
    let mut reader = BufReader::new(stream).lines();
    while let Some(line) = reader.next_line().await? {
        lines.lock().expect("not poisoned").push(format!("tcp: {line}"));
    }
    Ok(())
}

/// Serves OTLP's `LogsService`, and records each log record as `BODY KEY=VALUE…`.
async fn receive_otlp(stream: TcpStream, lines: Lines) -> Result<()> {
    let export = tower::service_fn(move |request: tonic::Request<ExportLogsServiceRequest>| {
        let scopes =
            request.into_inner().resource_logs.into_iter().flat_map(|logs| logs.scope_logs);
        for record in scopes.flat_map(|scope| scope.log_records) {
            let text = |value: Option<AnyValue>| value.unwrap_or_default().string_value;
            let attributes = record.attributes.into_iter();
            let attributes = attributes.map(|pair| format!(" {}={}", pair.key, text(pair.value)));
            let line = format!("otlp: {}{}", text(record.body), String::from_iter(attributes));
            lines.lock().expect("not poisoned").push(line);
        }
        std::future::ready(Ok(tonic::Response::new(())))
    });
    let service = hyper::service::service_fn(move |request: hyper::Request<Incoming>| {
        let export = export.clone();
        async move {
            ensure!(request.uri().path() == EXPORT_PATH, "unknown method {}", request.uri());
            let mut grpc = tonic::server::Grpc::new(tonic_prost::ProstCodec::default());
            Ok(grpc.unary(export, request).await)
        }
    });
    let server = http2::Builder::new(TokioExecutor::new());
    Ok(server.serve_connection(TokioIo::new(stream), service).await?)
}

// The fields of `opentelemetry.proto.logs.v1` and its related packages that the rows check.

#[derive(prost::Message)]
struct ExportLogsServiceRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

#[derive(prost::Message)]
struct ResourceLogs {
    #[prost(message, repeated, tag = "2")]
    scope_logs: Vec<ScopeLogs>,
}

#[derive(prost::Message)]
struct ScopeLogs {
    #[prost(message, repeated, tag = "2")]
    log_records: Vec<LogRecord>,
}

#[derive(prost::Message)]
struct LogRecord {
    #[prost(message, optional, tag = "5")]
    body: Option<AnyValue>,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
}

#[derive(prost::Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

#[derive(prost::Message)]
struct AnyValue {
    #[prost(string, tag = "1")]
    string_value: String,
}
