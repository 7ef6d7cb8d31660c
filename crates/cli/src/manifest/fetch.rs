//! Resolution of `-f` arguments, including download of URLs.

use std::path::PathBuf;
use std::time::Duration;

use reqwest::redirect::{Attempt, Policy};
use reqwest::{Response, Url};

use super::{Source, read};

/// Maximum size of a downloaded manifest: ten maximum-size transactions.
const MAX_BYTES: usize = 16 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Total timeout for one URL, including redirects.
const TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REDIRECTS: usize = 5;

/// A source of documents.
#[derive(Debug)]
pub(crate) enum Input {
    /// `-` is standard input.
    Path(PathBuf),
    Fetched(Source),
}

/// Converts `-f` arguments to inputs, downloading URLs and collecting every error.
pub(crate) async fn inputs(names: &[String]) -> Result<Vec<Input>, Vec<String>> {
    let (mut inputs, mut errors) = (Vec::new(), Vec::new());
    for name in names {
        if !name.contains("://") {
            inputs.push(Input::Path(name.into()));
            continue;
        }
        if !name.starts_with("http://") && !name.starts_with("https://") {
            errors.push(format!("cannot fetch {name:?}: only http:// and https:// are supported"));
            continue;
        }
        match fetch(name).await {
            Ok(source) => inputs.push(Input::Fetched(source)),
            Err(reason) => errors.push(reason),
        }
    }
    if errors.is_empty() { Ok(inputs) } else { Err(errors) }
}

async fn fetch(text: &str) -> Result<Source, String> {
    let url = Url::parse(text).map_err(|error| format!("invalid URL {text:?}: {error}"))?;
    // The name may be printed or logged, so strip credentials and the query string.
    let mut redacted = url.clone();
    redacted.set_query(None);
    redacted.set_fragment(None);
    if redacted.set_password(None).is_err() || redacted.set_username("").is_err() {
        return Err(format!("invalid URL {text:?}: missing host"));
    }
    let name = redacted.to_string();
    let fetch_error = |reason: String| format!("failed to fetch {name}: {reason}");
    let client = reqwest::Client::builder()
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(TIMEOUT)
        .redirect(Policy::custom(redirect_policy))
        .user_agent(concat!("higuma/", env!("CARGO_PKG_VERSION")))
        .build()
        .map_err(|error| fetch_error(crate::client::call::reason(&error)))?;
    let reason = |error: reqwest::Error| match error.is_timeout() {
        true => fetch_error(format!("timed out after {} s", TIMEOUT.as_secs())),
        false => fetch_error(crate::client::call::reason(&error)),
    };
    let response = client.get(url).send().await.map_err(reason)?;
    if !response.status().is_success() {
        return Err(fetch_error(format!("server returned {}", response.status())));
    }
    let bytes = read_body(response, MAX_BYTES).await.map_err(reason)?;
    let bytes = bytes.ok_or_else(|| fetch_error(format!("response exceeds {MAX_BYTES} bytes")))?;
    read::from_bytes(name, bytes)
}

/// Reads a response body. Returns `None` if it exceeds `max` bytes.
async fn read_body(mut response: Response, max: usize) -> reqwest::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if bytes.len() + chunk.len() > max {
            return Ok(None);
        }
        bytes.extend_from_slice(&chunk);
    }
    Ok(Some(bytes))
}

/// Limits the number of redirects and forbids downgrades from HTTPS to HTTP.
fn redirect_policy(attempt: Attempt<'_>) -> reqwest::redirect::Action {
    if attempt.previous().len() > MAX_REDIRECTS {
        return attempt.error(format!("more than {MAX_REDIRECTS} redirects"));
    }
    let secure = attempt.previous().last().is_some_and(|url| url.scheme() == "https");
    if secure && attempt.url().scheme() != "https" {
        return attempt.error("redirect from https to http is not allowed");
    }
    attempt.follow()
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;

    use super::*;

    /// Starts a server whose response depends on the path.
    fn serve() -> String {
        let listener = TcpListener::bind((higuma_testkit::loopback(), 0)).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let mut reader = BufReader::new(stream.try_clone().unwrap());
                let mut first = String::new();
                reader.read_line(&mut first).unwrap();
                let mut line = first.clone();
                while !line.trim().is_empty() {
                    line.clear();
                    reader.read_line(&mut line).unwrap();
                }
                let path = first.split(' ').nth(1).unwrap();
                let mesh = "type: Mesh\nname: default\n";
                let head = match path.split('?').next().unwrap() {
                    "/mesh.yaml" => {
                        format!("200 OK\r\nContent-Length: {}\r\n\r\n{mesh}", mesh.len())
                    }
                    "/once" => "302 Found\r\nLocation: /mesh.yaml\r\n\r\n".to_owned(),
                    "/loop" => "302 Found\r\nLocation: /loop\r\n\r\n".to_owned(),
                    "/large" => format!("200 OK\r\n\r\n{}", " ".repeat(MAX_BYTES + 1)),
                    _ => "404 Not Found\r\nContent-Length: 0\r\n\r\n".to_owned(),
                };
                // The client disconnects partway through /large.
                let _ = write!(
                    stream,
                    "HTTP/1.1 {}",
                    head.replacen("\r\n", "\r\nConnection: close\r\n", 1)
                );
            }
        });
        address
    }

    #[tokio::test]
    async fn fetch_enforces_limits_and_redacts_urls() {
        higuma_serve::install_crypto_provider();
        let server = serve();
        for path in ["mesh.yaml?token=s3cret", "once"] {
            let fetched = inputs(&[format!("http://user:pass@{server}/{path}")]).await.unwrap();
            let [Input::Fetched(source)] = &fetched[..] else { panic!("{fetched:?}") };
            assert_eq!(source.text, "type: Mesh\nname: default\n");
            assert!(!source.name.contains("s3cret") && !source.name.contains("pass"));
        }
        for (path, reason) in [
            ("none", "server returned 404"),
            ("loop", "more than 5 redirects"),
            ("large", "exceeds 16777216 bytes"),
        ] {
            let errors = inputs(&[format!("http://{server}/{path}")]).await.unwrap_err();
            assert!(errors[0].contains(reason), "{path}: {errors:?}");
        }
        let dead = format!("http://{}/", higuma_testkit::free_addr());
        let other = "ftp://example.com/mesh.yaml".to_owned();
        let errors = inputs(&[dead, "http://".to_owned(), other]).await.unwrap_err();
        assert_eq!(errors.len(), 3);
        assert!(errors[0].contains("connection refused"), "{errors:?}");
        assert!(errors[2].contains("http:// and https:// are supported"), "{errors:?}");
    }
}
