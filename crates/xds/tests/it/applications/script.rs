//! What one side does on a connection, step by step, and what it saw meanwhile.

use std::io::{Error, ErrorKind, Result};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::TcpStream;

/// How headers begin that the mesh changes by design: what it says of a request and of who sent it,
/// what Envoys tell each other, how messages are put on a connection, and offers of other protocols
/// that a server may ignore.
const BY_DESIGN: [&str; 13] = [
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
    Say(Vec<u8>),
    /// Reads as many bytes as this has.
    Hear(&'static str),
    /// Reads the first line and the headers of an HTTP message.
    Head,
    /// Reads what is left of that message.
    Body,
    /// Reads one chunk of it.
    Chunk,
    /// Does nothing for so long; the connection has to last.
    Pause(Duration),
    /// Sends so many bytes of a known pattern.
    Pour(usize),
    /// Reads them.
    Drain(usize),
    /// Sends nothing more.
    Finish,
    /// Reads until the other side sends nothing more.
    End,
}

/// How the body of a message ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Framing {
    #[default]
    None,
    Length(usize),
    Chunks,
    End,
}

/// Walks through the steps. What it saw ends with the reason if one of them fails.
pub(super) async fn play(stream: TcpStream, steps: &[Step]) -> (TcpStream, Vec<String>) {
    let mut side = Side { stream, ahead: Vec::new(), framing: Framing::None, saw: Vec::new() };
    for (at, step) in steps.iter().enumerate() {
        if let Err(error) = side.take(step).await {
            side.saw.push(format!("{FAILED} {at}: {error}"));
            break;
        }
    }
    (side.stream, side.saw)
}

pub(super) const FAILED: &str = "failed at step";

struct Side {
    stream: TcpStream,
    /// Read, and not looked at yet.
    ahead: Vec<u8>,
    framing: Framing,
    saw: Vec<String>,
}

impl Side {
    async fn take(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Say(bytes) => self.stream.write_all(bytes).await?,
            Step::Hear(text) => {
                let bytes = self.exactly(text.len()).await?;
                self.saw.push(text_of(&bytes));
            }
            Step::Head => self.head().await?,
            Step::Body => self.body().await?,
            Step::Chunk => {
                let chunk = self.chunk().await?;
                self.saw.push(text_of(&chunk));
            }
            Step::Pause(long) => {
                let breaks = self.stream.ready(Interest::ERROR);
                if tokio::time::timeout(*long, breaks).await.is_ok() {
                    return Err(Error::other("the connection breaks in a pause"));
                }
            }
            Step::Pour(bytes) => {
                for at in (0..*bytes).step_by(BLOCK) {
                    self.stream.write_all(&pattern(at)[..BLOCK.min(bytes - at)]).await?;
                }
            }
            Step::Drain(bytes) => {
                for at in (0..*bytes).step_by(BLOCK) {
                    let length = BLOCK.min(bytes - at);
                    if self.exactly(length).await? != pattern(at)[..length] {
                        return Err(Error::other(format!("other bytes than sent at {at}")));
                    }
                }
                self.saw.push(format!("{bytes} bytes"));
            }
            Step::Finish => self.stream.shutdown().await?,
            Step::End => {
                while self.more().await? {}
                let rest = std::mem::take(&mut self.ahead);
                self.saw.push(format!("{:?} and the end", text_of(&rest)));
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
        let has = |wanted: &str| {
            headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
        };
        let status = first.strip_prefix("HTTP/1.").map(|rest| &rest[2..5]);
        self.framing = match (has("transfer-encoding"), has("content-length"), status) {
            (_, _, Some("100" | "101" | "103" | "204" | "304")) => Framing::None,
            (Some(_), _, _) => Framing::Chunks,
            (None, Some(length), _) => Framing::Length(length.parse().map_err(Error::other)?),
            (None, None, Some(_)) => Framing::End,
            (None, None, None) => Framing::None,
        };
        let first = match status {
            Some(status) => status.to_owned(),
            None => first.rsplit_once(' ').map_or(&*first, |(asked, _)| asked).to_owned(),
        };
        self.saw.push(format!("{first}\n{}", listed(headers)));
        Ok(())
    }

    async fn body(&mut self) -> Result<()> {
        let mut body = Vec::new();
        match self.framing {
            Framing::None => {}
            Framing::Length(length) => body = self.exactly(length).await?,
            Framing::End => {
                while self.more().await? {}
                body = std::mem::take(&mut self.ahead);
            }
            Framing::Chunks => loop {
                let chunk = self.chunk().await?;
                if chunk.is_empty() {
                    break;
                }
                body.extend(chunk);
            },
        }
        self.saw.push(text_of(&body));
        let mut trailers = Vec::new();
        while self.framing == Framing::Chunks {
            let line = self.line().await?;
            let Some((name, value)) = line.split_once(':') else { break };
            trailers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        if !trailers.is_empty() {
            self.saw.push(format!("trailers\n{}", listed(trailers)));
        }
        Ok(())
    }

    /// Without bytes it is the last one.
    async fn chunk(&mut self) -> Result<Vec<u8>> {
        let line = self.line().await?;
        let length = usize::from_str_radix(&line, 16).map_err(Error::other)?;
        let chunk = self.exactly(length).await?;
        if length > 0 {
            self.line().await?;
        }
        Ok(chunk)
    }

    async fn line(&mut self) -> Result<String> {
        loop {
            if let Some(end) = self.ahead.windows(2).position(|two| two == b"\r\n") {
                let line = text_of(&self.ahead[..end]);
                self.ahead.drain(..end + 2);
                return Ok(line);
            }
            self.must_have_more().await?;
        }
    }

    async fn exactly(&mut self, length: usize) -> Result<Vec<u8>> {
        while self.ahead.len() < length {
            self.must_have_more().await?;
        }
        let rest = self.ahead.split_off(length);
        Ok(std::mem::replace(&mut self.ahead, rest))
    }

    async fn must_have_more(&mut self) -> Result<()> {
        if self.more().await? {
            return Ok(());
        }
        let rest = text_of(&self.ahead);
        Err(Error::new(ErrorKind::UnexpectedEof, format!("the connection ends after {rest:?}")))
    }

    async fn more(&mut self) -> Result<bool> {
        self.ahead.reserve(BLOCK);
        Ok(self.stream.read_buf(&mut self.ahead).await? > 0)
    }
}

/// Sorted, without what is the mesh's by design.
fn listed(headers: Vec<(String, String)>) -> String {
    let lines = headers.into_iter().map(|(name, value)| format!("{name}: {value}\n"));
    let mut lines: Vec<String> =
        lines.filter(|line| !BY_DESIGN.iter().any(|begin| line.starts_with(begin))).collect();
    lines.sort();
    lines.concat()
}

fn text_of(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

const BLOCK: usize = 1 << 16;

/// Each block of a large body begins at another byte, so that one lost or doubled is seen.
fn pattern(at: usize) -> Vec<u8> {
    vec![(at / BLOCK % 251) as u8; BLOCK]
}
