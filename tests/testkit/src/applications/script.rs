//! Scripted connection peers that record what they receive.

use std::io::{Error, ErrorKind, Result};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;

/// Prefixes of the headers that the mesh may change: request and client metadata, Envoy's internal
/// headers, hop-by-hop headers, and upgrades that a server may ignore.
const IGNORED_HEADERS: [&str; 13] = [
    "connection: ",
    "date: ",
    "keep-alive: ",
    "server: ",
    "transfer-encoding: ",
    "upgrade: TLS/",
    "upgrade: h2c",
    "upgrade: made-up/",
    "x-envoy-",
    "x-forwarded-client-cert: ",
    "x-forwarded-proto: ",
    "x-higuma-",
    "x-request-id: ",
];

#[derive(Debug, Clone)]
pub(super) enum Step {
    Write(Vec<u8>),
    /// Reads as many bytes as the string contains.
    Read(&'static str),
    /// Reads the first line and the headers of an HTTP message.
    Head,
    /// Reads the rest of the HTTP message.
    Body,
    /// Reads one body chunk.
    Chunk,
    /// Idles. The connection must stay open.
    Pause(Duration),
    /// Writes this many bytes of a known pattern.
    WriteBulk(usize),
    /// Reads and verifies this many bytes of the pattern.
    ReadBulk(usize),
    /// Closes the write half.
    Shutdown,
    /// Reads until EOF.
    ReadToEnd,
}

/// The framing of an HTTP body.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Framing {
    #[default]
    None,
    Length(usize),
    Chunked,
    UntilEof,
}

/// Runs the steps and returns the transcript, which ends with the error if a step fails.
pub(super) async fn run_script(stream: TcpStream, steps: &[Step]) -> (TcpStream, Vec<String>) {
    let mut peer =
        Peer { stream, buffer: Vec::new(), framing: Framing::None, transcript: Vec::new() };
    for (i, step) in steps.iter().enumerate() {
        if let Err(error) = peer.run_step(step).await {
            peer.transcript.push(format!("{FAILED} {i}: {error}"));
            break;
        }
    }
    (peer.stream, peer.transcript)
}

pub(super) const FAILED: &str = "failed at step";

struct Peer {
    stream: TcpStream,
    /// Received bytes that have not been consumed.
    buffer: Vec<u8>,
    framing: Framing,
    transcript: Vec<String>,
}

impl Peer {
    async fn run_step(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Write(bytes) => self.stream.write_all(bytes).await?,
            Step::Read(text) => {
                let bytes = self.read_exact(text.len()).await?;
                self.transcript.push(to_text(&bytes));
            }
            Step::Head => self.head().await?,
            Step::Body => self.body().await?,
            Step::Chunk => {
                let chunk = self.chunk().await?;
                self.transcript.push(to_text(&chunk));
            }
            Step::Pause(duration) => {
                let error = self.stream.ready(Interest::ERROR);
                if tokio::time::timeout(*duration, error).await.is_ok() {
                    return Err(Error::other("connection failed while idle"));
                }
            }
            Step::WriteBulk(bytes) => {
                for offset in (0..*bytes).step_by(BLOCK_BYTES) {
                    self.stream
                        .write_all(&pattern(offset)[..BLOCK_BYTES.min(bytes - offset)])
                        .await?;
                }
            }
            Step::ReadBulk(bytes) => {
                for offset in (0..*bytes).step_by(BLOCK_BYTES) {
                    let length = BLOCK_BYTES.min(bytes - offset);
                    if self.read_exact(length).await? != pattern(offset)[..length] {
                        return Err(Error::other(format!("data mismatch at offset {offset}")));
                    }
                }
                self.transcript.push(format!("{bytes} bytes"));
            }
            Step::Shutdown => self.stream.shutdown().await?,
            Step::ReadToEnd => {
                while self.fill().await? {}
                let rest = std::mem::take(&mut self.buffer);
                self.transcript.push(format!("{:?} then EOF", to_text(&rest)));
            }
        }
        Ok(())
    }

    async fn head(&mut self) -> Result<()> {
        let first = self.line().await?;
        let mut headers = Vec::new();
        loop {
            let line = self.line().await?;
            let Some((name, value)) = line.split_once(':') else { break };
            headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        let header = |wanted: &str| {
            headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        let status = first.strip_prefix("HTTP/1.").map(|rest| &rest[2..5]);
        self.framing = match (header("transfer-encoding"), header("content-length"), status) {
            (_, _, Some("100" | "101" | "103" | "204" | "304")) => Framing::None,
            (Some(_), _, _) => Framing::Chunked,
            (None, Some(length), _) => Framing::Length(length.parse().map_err(Error::other)?),
            (None, None, Some(_)) => Framing::UntilEof,
            (None, None, None) => Framing::None,
        };
        let first = match status {
            Some(status) => status.to_owned(),
            None => {
                first.rsplit_once(' ').map_or(&*first, |(request_line, _)| request_line).to_owned()
            }
        };
        self.transcript.push(format!("{first}\n{}", format_headers(headers)));
        Ok(())
    }

    async fn body(&mut self) -> Result<()> {
        let mut body = Vec::new();
        match self.framing {
            Framing::None => {}
            Framing::Length(length) => body = self.read_exact(length).await?,
            Framing::UntilEof => {
                while self.fill().await? {}
                body = std::mem::take(&mut self.buffer);
            }
            Framing::Chunked => loop {
                let chunk = self.chunk().await?;
                if chunk.is_empty() {
                    break;
                }
                body.extend(chunk);
            },
        }
        self.transcript.push(to_text(&body));
        let mut trailers = Vec::new();
        while self.framing == Framing::Chunked {
            let line = self.line().await?;
            let Some((name, value)) = line.split_once(':') else { break };
            trailers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        if !trailers.is_empty() {
            self.transcript.push(format!("trailers\n{}", format_headers(trailers)));
        }
        Ok(())
    }

    /// Reads a chunk. The last one is empty.
    async fn chunk(&mut self) -> Result<Vec<u8>> {
        let line = self.line().await?;
        let length = usize::from_str_radix(&line, 16).map_err(Error::other)?;
        let chunk = self.read_exact(length).await?;
        if length > 0 {
            self.line().await?;
        }
        Ok(chunk)
    }

    async fn line(&mut self) -> Result<String> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\r\n") {
                let line = to_text(&self.buffer[..end]);
                self.buffer.drain(..end + 2);
                return Ok(line);
            }
            self.fill_or_fail().await?;
        }
    }

    async fn read_exact(&mut self, length: usize) -> Result<Vec<u8>> {
        while self.buffer.len() < length {
            self.fill_or_fail().await?;
        }
        let rest = self.buffer.split_off(length);
        Ok(std::mem::replace(&mut self.buffer, rest))
    }

    async fn fill_or_fail(&mut self) -> Result<()> {
        if self.fill().await? {
            return Ok(());
        }
        let rest = to_text(&self.buffer);
        Err(Error::new(ErrorKind::UnexpectedEof, format!("connection closed after {rest:?}")))
    }

    async fn fill(&mut self) -> Result<bool> {
        self.buffer.reserve(BLOCK_BYTES);
        Ok(self.stream.read_buf(&mut self.buffer).await? > 0)
    }
}

/// Formats headers in sorted order, without the ignored ones.
fn format_headers(headers: Vec<(String, String)>) -> String {
    let lines = headers.into_iter().map(|(name, value)| format!("{name}: {value}\n"));
    let mut lines: Vec<String> = lines
        .filter(|line| !IGNORED_HEADERS.iter().any(|prefix| line.starts_with(prefix)))
        .collect();
    lines.sort();
    lines.concat()
}

fn to_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const BLOCK_BYTES: usize = 1 << 16;

/// Fills each block with a different byte, to detect lost or duplicated blocks.
fn pattern(offset: usize) -> Vec<u8> {
    vec![(offset / BLOCK_BYTES % 251) as u8; BLOCK_BYTES]
}
