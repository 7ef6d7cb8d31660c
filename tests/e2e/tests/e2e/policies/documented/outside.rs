//! The servers outside the mesh. They append what they receive to the file `received` in the lab's directory.

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;

use bytes::Bytes;
use higuma_e2e::*;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Protocol {
    /// Responds with the request's host, or with 404 if that is not a domain or an address. Also accepts OTLP.
    Http,
    /// The same over TLS. The response ends with `+certificate` if the client presented one.
    Https,
    /// Reads lines.
    Lines,
    /// Sends `hello` before the client speaks, like MySQL or SMTP.
    Greeting,
}

#[derive(Clone)]
pub(super) struct Server {
    received: Arc<File>,
    acceptor: TlsAcceptor,
}

impl Server {
    /// Loads `ca.pem`, and the certificate and key in `server.pem`.
    pub(super) fn new(lab: &Lab) -> Result<Self> {
        let provider = Arc::new(higuma_testkit::crypto_provider());
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(lab.dir().join("ca.pem"))?)?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());

        let identity = lab.dir().join("server.pem");
        let certificate = CertificateDer::from_pem_file(&identity)?;
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(clients.allow_unauthenticated().build()?)
            .with_single_cert(vec![certificate], PrivateKeyDer::from_pem_file(&identity)?)?;

        let received =
            File::options().create(true).append(true).open(lab.dir().join("received"))?;
        Ok(Self { received: Arc::new(received), acceptor: Arc::new(config).into() })
    }

    pub(super) async fn serve(self, protocol: Protocol, listener: TcpListener) {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(self.clone().serve_connection(protocol, stream));
            while connections.try_join_next().is_some() {}
        }
    }

    async fn serve_connection(self, protocol: Protocol, mut stream: TcpStream) -> Result<()> {
        match protocol {
            Protocol::Http => self.serve_http(stream, "").await?,
            Protocol::Https => {
                let stream = self.acceptor.accept(stream).await?;
                let (_, session) = stream.get_ref();
                let suffix =
                    if session.peer_certificates().is_some() { "+certificate" } else { "" };
                self.serve_http(stream, suffix).await?;
            }
            Protocol::Lines => {
                let mut lines = BufReader::new(stream).lines();
                while let Some(line) = lines.next_line().await? {
                    self.record(&line)?;
                }
            }
            Protocol::Greeting => stream.write_all(b"hello\n").await?,
        }
        Ok(())
    }

    async fn serve_http<S>(self, stream: S, suffix: &'static str) -> Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let service =
            hyper::service::service_fn(move |request| self.clone().respond(request, suffix));
        let server = auto::Builder::new(TokioExecutor::new());
        server
            .serve_connection(TokioIo::new(stream), service)
            .await
            .map_err(anyhow::Error::from_boxed)
    }

    async fn respond(
        self,
        request: Request<Incoming>,
        suffix: &'static str,
    ) -> Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let host = match head.headers.get("host") {
            Some(host) => host.to_str()?,
            None => head.uri.host().unwrap_or_default(),
        };
        let body = body.collect().await?.to_bytes();
        self.record(&format!("{host}{} {}", head.uri.path(), String::from_utf8_lossy(&body)))?;

        let response = Response::builder().status(if host.contains('.') { 200 } else { 404 });
        if head.headers.get("content-type").is_some_and(|value| value == "application/grpc") {
            let response =
                response.header("content-type", "application/grpc").header("grpc-status", 0);
            return Ok(response.body(Full::default())?);
        }
        Ok(response.body(Full::from(format!("{host}{suffix}")))?)
    }

    /// Appends one line, in which the strings of a protobuf message stay readable.
    fn record(&self, text: &str) -> Result<()> {
        let line = text.replace(|c: char| !c.is_ascii_graphic(), " ") + "\n";
        Ok((&*self.received).write_all(line.as_bytes())?)
    }
}
