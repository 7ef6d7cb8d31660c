//! Parsing and formatting of server addresses.

use reqwest::Url;

use super::kubernetes;

/// Maximum number of servers. A cluster has three or five nodes, so a longer list is a mistake.
pub(crate) const MAX_SERVERS: usize = 16;
/// Default REST ports of a control plane.
const REST_PORT: u16 = 5681;
const HTTPS_PORT: u16 = 5682;

/// Parses `host`, `host:port`, `http://host:port`, `https://host:port` or `kubernetes://namespace`.
pub(crate) fn parse(input: &str) -> Result<Url, String> {
    let input = input.trim();
    let text = if input.contains("://") { input.to_owned() } else { format!("http://{input}") };
    let invalid = |reason: &str| {
        format!("invalid server address {input:?}: {reason} (example: 127.0.0.1:5681)")
    };
    let mut url = Url::parse(&text).map_err(|error| invalid(&format!("malformed URL: {error}")))?;
    let default_port = match url.scheme() {
        "http" => REST_PORT,
        "https" => HTTPS_PORT,
        kubernetes::SCHEME => return kubernetes::check_address(url),
        _ => return Err(invalid("not an HTTP address")),
    };
    if url.host_str().is_none_or(str::is_empty) {
        return Err(invalid("not an HTTP address"));
    }
    if url.query().is_some() || url.fragment().is_some() || !matches!(url.path(), "" | "/") {
        return Err(invalid("expected only a host and port"));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(invalid("user names are not supported"));
    }
    // `Url` drops the scheme's default port even if it was specified explicitly.
    let scheme_port = if url.scheme() == "http" { ":80" } else { ":443" };
    if url.port().is_none() && !text.trim_end_matches('/').ends_with(scheme_port) {
        url.set_port(Some(default_port)).map_err(|()| invalid("cannot have a port"))?;
    }
    Ok(url)
}

/// Parses a list of addresses, preserving order and removing duplicates.
pub(crate) fn parse_all<S: AsRef<str>>(input: &[S]) -> Result<Vec<Url>, String> {
    let mut servers = Vec::new();
    for item in input.iter().flat_map(|item| item.as_ref().split(',')) {
        if item.trim().is_empty() {
            continue;
        }
        let server = parse(item)?;
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    if servers.len() > 1 && servers.iter().any(|server| server.scheme() == kubernetes::SCHEME) {
        return Err(
            "a kubernetes:// address covers all replicas, so it must be the only one".to_owned()
        );
    }

    match servers.len() {
        0 => Err("no server specified (example: 127.0.0.1:5681,127.0.0.2:5681)".to_owned()),
        1..=MAX_SERVERS => Ok(servers),
        n => Err(format!("too many servers: {n} specified, at most {MAX_SERVERS} allowed")),
    }
}

/// Formats a server as `host:port` or `https://host:port`, which parses back to the same URL.
pub(crate) fn display(url: &Url) -> String {
    if url.scheme() == kubernetes::SCHEME {
        return url.to_string();
    }

    let host = url.host_str().unwrap_or_default();
    let scheme = if url.scheme() == "https" { "https://" } else { "" };
    format!("{scheme}{host}:{}", url.port_or_known_default().unwrap_or(REST_PORT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_validates_addresses() {
        struct Case {
            input: &'static str,
            expected: Result<&'static str, &'static str>,
        }
        for Case { input, expected } in [
            Case { input: "127.77.0.1:5681", expected: Ok("127.77.0.1:5681") },
            Case { input: "127.77.0.1", expected: Ok("127.77.0.1:5681") },
            Case { input: " http://global.example:80/ ", expected: Ok("global.example:80") },
            Case { input: "[::1]:5681", expected: Ok("[::1]:5681") },
            Case { input: "https://g:5682", expected: Ok("https://g:5682") },
            Case { input: "https://g", expected: Ok("https://g:5682") },
            Case { input: "https://g:443/", expected: Ok("https://g:443") },
            Case { input: "https://g:80", expected: Ok("https://g:80") },
            Case { input: "http://g:443", expected: Ok("g:443") },
            Case { input: "https://g/meshes", expected: Err("expected only a host and port") },
            Case { input: "http://g/meshes", expected: Err("expected only a host and port") },
            Case { input: "http://me@g", expected: Err("user names are not supported") },
            Case { input: "kubernetes://mesh", expected: Ok("kubernetes://mesh") },
            Case { input: "kubernetes://mesh/a@b:c/d", expected: Ok("kubernetes://mesh/a@b:c/d") },
            Case { input: "kubernetes://", expected: Err("NAMESPACE") },
            Case { input: "kubernetes://mesh:5681", expected: Err("NAMESPACE") },
            Case { input: "kubernetes://mesh?context=a", expected: Err("NAMESPACE") },
            Case { input: "ftp://g", expected: Err("not an HTTP address") },
            Case { input: "a b", expected: Err("malformed URL") },
            Case { input: "g:99999", expected: Err("malformed URL") },
        ] {
            match (parse(input), expected) {
                (Ok(url), Ok(expected)) => {
                    assert_eq!(display(&url), expected, "{input}");
                    assert_eq!(parse(expected), Ok(url), "{input}");
                }
                (Err(error), Err(expected)) => {
                    assert!(error.contains(expected), "{input}: {error}");
                }
                (actual, expected) => panic!("{input}: expected {expected:?}, got {actual:?}"),
            }
        }
        let all = parse_all(&["a,b", "a:5681", ""]).unwrap();
        assert_eq!(all.iter().map(display).collect::<Vec<_>>(), ["a:5681", "b:5681"]);
        assert!(parse_all::<&str>(&[]).unwrap_err().starts_with("no server specified"));
    }
}
