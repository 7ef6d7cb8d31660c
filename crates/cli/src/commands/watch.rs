//! `higuma watch`: streams changes.

use std::time::Duration;

use higuma_model::printable;
use serde_json::Value;

use super::{Session, changes};
use crate::args::WatchArgs;
use crate::client::Request;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, note, print};

/// Delay before reconnecting to the next server.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// Maximum time without data. The server sends a heartbeat every 10 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum event size: a 1 MiB transaction and the values it replaced, as JSON.
const MAX_EVENT_BYTES: usize = 64 << 20;

pub(crate) async fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let session = Session::open(&args.connection).await?;
    let mut from = args.from;
    if args.output == Format::Table {
        print(row(&changes::HEADER.map(str::to_owned)))?;
    }
    loop {
        let reason = watch_once(&session, args, &mut from).await?;
        note(format!("warning: watch interrupted ({reason}); resuming on another server"));
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Watches one server until the stream is interrupted, and returns the reason.
async fn watch_once(
    session: &Session,
    args: &WatchArgs,
    from: &mut Option<u64>,
) -> Result<String, Failure> {
    let mut request = Request::get(&["_watch"]);
    if let Some(from) = *from {
        request = request.query("from", from.to_string());
    }
    if let Some(kind) = args.kind {
        request = request.query("type", kind.name());
    }
    for (name, value) in [("name", &args.name), ("mesh", &args.mesh)] {
        if let Some(value) = value {
            request = request.query(name, &**value);
        }
    }
    let (mut stream, version) = session.client.open_stream(&request).await?;
    if let (Some(from), Some(version)) = (*from, version)
        && from > version
    {
        note(format!(
            "the server is at version {version}; waiting for changes after version {from}"
        ));
    }
    // Without --from, remember the starting version so that a reconnect resumes from it.
    *from = from.or(version);
    let mut buffer = Vec::new();
    loop {
        let chunk = match tokio::time::timeout(IDLE_TIMEOUT, stream.chunk()).await {
            Ok(Ok(Some(chunk))) => chunk,
            Ok(Ok(None)) => return Ok("server closed the stream".to_owned()),
            Ok(Err(error)) => return Ok(crate::client::call::reason(&error)),
            Err(_) => return Ok(format!("no data received for {} s", IDLE_TIMEOUT.as_secs())),
        };
        buffer.extend_from_slice(&chunk);
        while let Some(event) = next_event(&mut buffer) {
            if let Some(version) = print_event(&event, args.output)? {
                *from = Some(version);
            }
        }
        if buffer.len() > MAX_EVENT_BYTES {
            return Err(Failure::error(format!("event exceeds {MAX_EVENT_BYTES} bytes")));
        }
    }
}

/// Removes and returns the first complete event in the buffer.
fn next_event(buffer: &mut Vec<u8>) -> Option<String> {
    let end = buffer.windows(2).position(|pair| pair == b"\n\n")?;
    let event = buffer.drain(..end + 2).collect();
    String::from_utf8(event).ok()
}

/// Prints an event and returns the version to resume from.
fn print_event(event: &str, format: Format) -> Result<Option<u64>, Failure> {
    let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let Some(data) = field("data:") else { return Ok(None) };
    let data: Value = serde_json::from_str(data)
        .map_err(|error| Failure::error(format!("failed to parse event: {error}")))?;
    match field("event:") {
        Some("change") => match format {
            Format::Json => print(output::json_line(&data))?,
            Format::Yaml => print(format!("---\n{}", output::value(&data, format)?))?,
            Format::Table => {
                for cells in changes::rows(&data) {
                    print(row(&cells))?;
                }
            }
        },
        Some("compacted") => {
            let compacted = &data["compacted"];
            return Err(Failure::new(
                Exit::Failed,
                format!(
                    "the watch fell behind and its version was compacted; read the current \
                     state with `higuma get`, then run `higuma watch --from {compacted}`"
                ),
            ));
        }
        Some("ended") => {
            let reason = data["reason"].as_str().unwrap_or_default();
            return Err(Failure::error(format!("the server ended the watch: {reason}")));
        }
        _ => {}
    }
    Ok(data["version"].as_u64())
}

/// Formats a row with fixed column widths, because later rows are not known yet.
fn row(cells: &[String]) -> String {
    const WIDTHS: [usize; 6] = [9, 26, 17, 26, 11, 44];
    let padded = cells.iter().enumerate().map(|(index, cell)| {
        let width = WIDTHS.get(index).copied().unwrap_or_default();
        format!("{:<width$}", printable(cell))
    });
    padded.collect::<Vec<_>>().join(" ").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_only_complete_events() {
        let mut buffer = b": heartbeat\n\nid: 7\nevent: progress\ndata: {\"version\":7}\n".to_vec();
        let heartbeat = next_event(&mut buffer).unwrap();
        assert_eq!(print_event(&heartbeat, Format::Json).unwrap(), None);
        assert_eq!(next_event(&mut buffer), None);
        buffer.push(b'\n');
        let progress = next_event(&mut buffer).unwrap();
        assert_eq!(print_event(&progress, Format::Json).unwrap(), Some(7));
        assert!(buffer.is_empty());
        let compacted = "event: compacted\ndata: {\"compacted\":30}\n\n";
        let failure = print_event(compacted, Format::Table).unwrap_err();
        assert!(failure.message.contains("--from 30"), "{failure}");
        let ended = "event: ended\ndata: {\"reason\":\"the token is revoked\"}\n\n";
        let failure = print_event(ended, Format::Table).unwrap_err();
        assert!(failure.message.ends_with("the watch: the token is revoked"), "{failure}");
    }
}
