//! Test connections for `higuma diagnose`. They send nothing that an application would act on.

use std::io;
use std::time::Duration;

use higuma_api::query::{HttpVersion, ProbeOutcome, Target};
use higuma_model::Capabilities;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use crate::host;

/// For connecting, and again for the response. Both fit in the query's timeout.
const TIMEOUT: Duration = Duration::from_millis(1500);

/// Refers to the server instead of a resource (RFC 9110, section 9.3.7).
const HTTP1_REQUEST: &[u8] = b"OPTIONS * HTTP/1.1\r\nhost: localhost\r\nuser-agent: higuma-diagnose\r\nconnection: close\r\n\r\n";
/// The connection preface, with an empty SETTINGS frame (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const SETTINGS_FRAME: u8 = 4;

pub(super) async fn connect(target: &Target, capabilities: Capabilities) -> ProbeOutcome {
    let mut stream = match timeout(TIMEOUT, open(target, capabilities)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.raw_os_error().is_some() => {
            return ProbeOutcome::Unreachable(error.kind().to_string());
        }
        Ok(Err(error)) => return ProbeOutcome::Unreachable(error.to_string()),
        Err(_) => return ProbeOutcome::Unreachable("connection timed out".to_owned()),
    };
    let Some(version) = target.protocol else { return ProbeOutcome::Reachable };
    let exchange = async {
        let mut start = [0; 5];
        stream
            .write_all(if version == HttpVersion::Http1 { HTTP1_REQUEST } else { HTTP2_PREFACE })
            .await?;
        stream.read_exact(&mut start).await.map(|_| start)
    };
    match (timeout(TIMEOUT, exchange).await, version) {
        (Err(_), _) => ProbeOutcome::NoResponse,
        (Ok(Ok(start)), HttpVersion::Http1) if start == *b"HTTP/" => ProbeOutcome::Reachable,
        (Ok(Ok([0, _, _, SETTINGS_FRAME, _])), HttpVersion::Http2) => ProbeOutcome::Reachable,
        _ => ProbeOutcome::WrongProtocol,
    }
}

async fn open(
    Target { address, source, .. }: &Target,
    capabilities: Capabilities,
) -> io::Result<TcpStream> {
    let addresses = host::resolve(capabilities, address).await?;
    let Some(source) = source else { return TcpStream::connect(&addresses[..]).await };

    let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind((*source, 0).into())?;
    socket.connect(addresses[0]).await
}
