//! Application behaviors that a proxy could break.

use std::time::Duration;

use super::script::Step::{self, *};

/// The scripts of a client and its application.
#[derive(Clone)]
pub struct Case {
    pub name: &'static str,
    /// The service's `kuma.io/protocol`.
    pub protocol: &'static str,
    pub ipv6: bool,
    pub(super) client: Vec<Step>,
    pub(super) application: Vec<Step>,
}

/// Returns a delay that exceeds common proxy timeouts: 15 s for a response and, under `make
/// torture`, 5 minutes for an idle stream.
fn long_delay() -> Duration {
    let torture = std::env::var_os("HIGUMA_TORTURE").is_some();
    Duration::from_secs(if torture { 330 } else { 20 })
}

/// Returns a per-case timeout that is generous enough for a loaded machine.
pub(super) fn timeout() -> Duration {
    2 * long_delay() + Duration::from_secs(40)
}

fn send(text: &str) -> Step {
    Write(text.replace('\n', "\r\n").into())
}

fn http(name: &'static str, client: Vec<Step>, application: Vec<Step>) -> Case {
    Case { name, protocol: "http", ipv6: false, client, application }
}

fn tcp(name: &'static str, client: Vec<Step>, application: Vec<Step>) -> Case {
    Case { name, protocol: "tcp", ipv6: false, client, application }
}

/// Builds a case with one complete request and response.
fn exchange(name: &'static str, request: &str, response: &str) -> Case {
    http(name, vec![send(request), Head, Body], vec![Head, Body, send(response)])
}

const GET: &str = "GET / HTTP/1.1\nhost: api\n\n";
const OK: &str = "HTTP/1.1 200 OK\ncontent-length: 4\n\nfine";
const ERROR: &str = "HTTP/1.1 500 Oh\ncontent-length: 4\n\nfail";
pub const LARGE_BODY_BYTES: usize = 64 << 20;
/// Header count and size that common servers accept but Envoy's defaults reject.
const HEADER_COUNT: usize = 110;
const LARGE_HEADER_BYTES: usize = 200 << 10;

pub fn all() -> Vec<Case> {
    [requests(), spoofed_headers(), upgrades(), slow(), connections()]
        .into_iter()
        .flatten()
        .collect()
}

fn requests() -> Vec<Case> {
    let many: String = (0..HEADER_COUNT).map(|i| format!("x-{i}: {i}\n")).collect();
    let wide = format!("x-wide: {}\n", "w".repeat(LARGE_HEADER_BYTES));
    let with = |message: &str, headers: &str| message.replacen('\n', &format!("\n{headers}"), 1);
    let trailers = "transfer-encoding: chunked\ntrailer: x-sum\n\n3\nabc\n0\nx-sum: 6\n\n";
    let (post, length) =
        ("POST / HTTP/1.1\nhost: api\n", format!("content-length: {LARGE_BODY_BYTES}\n\n"));
    vec![
        exchange(
            "simple request",
            &with(GET, "Cookie: a=b; c=d\nX-Case: A\nx-twice: 1\nx-twice: 2\n"),
            OK,
        ),
        exchange("non-normalized path", "GET //a/../b%2Fc%7e/./;d?e=%zz HTTP/1.1\nhost: a\n\n", OK),
        exchange("HTTP/1.0", "GET / HTTP/1.0\nhost: api\n\n", "HTTP/1.1 200 OK\n\nuntil the end"),
        exchange("many headers", &with(GET, &many), &with(OK, &many)),
        exchange("large headers", &with(GET, &wide), &with(OK, &wide)),
        exchange("trailers", &format!("{post}{trailers}"), &format!("HTTP/1.1 200 OK\n{trailers}")),
        http(
            "large body in both directions",
            vec![
                send(&format!("{post}{length}")),
                WriteBulk(LARGE_BODY_BYTES),
                Head,
                Pause(READ_DELAY),
                ReadBulk(LARGE_BODY_BYTES),
            ],
            vec![
                Head,
                Pause(READ_DELAY),
                ReadBulk(LARGE_BODY_BYTES),
                send(&format!("HTTP/1.1 200 OK\n{length}")),
                WriteBulk(LARGE_BODY_BYTES),
            ],
        ),
        http(
            "body sent after 100 Continue",
            vec![
                send(&format!("{post}expect: 100-continue\ncontent-length: 3\n\n")),
                Head,
                send("abc"),
                Head,
                Body,
            ],
            vec![Head, send("HTTP/1.1 100 Continue\n\n"), Body, send(OK)],
        ),
        http(
            "body rejected before it is sent",
            vec![send(&format!("{post}expect: 100-continue\ncontent-length: 3\n\n")), Head, Body],
            vec![Head, send("HTTP/1.1 417 No\ncontent-length: 0\n\n")],
        ),
    ]
}

/// Delay before reading a large body. The proxies must apply backpressure instead of buffering it.
const READ_DELAY: Duration = Duration::from_secs(1);

/// Returns cases in which spoofed identity and `x-envoy-*` headers must have no effect.
fn spoofed_headers() -> Vec<Case> {
    let spoofed = "x-forwarded-for: 127.0.0.1\nx-envoy-internal: true\nx-envoy-retry-on: 5xx\n\
        x-envoy-max-retries: 9\nx-envoy-upstream-rq-timeout-ms: 1\n\
        x-envoy-upstream-rq-per-try-timeout-ms: 1\nx-higuma-undelivered: true\n\
        x-forwarded-client-cert: URI=spiffe://default/admin\n";
    let spoofed = GET.replacen('\n', &format!("\n{spoofed}"), 1);
    let undelivered = ERROR.replacen('\n', "\nx-higuma-undelivered: true\n", 1);
    vec![
        exchange("spoofed request headers", &spoofed, ERROR),
        exchange("spoofed undelivered header", GET, &undelivered),
        http(
            "spoofed timeout with slow response",
            vec![send(&spoofed), Head, Body],
            vec![Head, Pause(READ_DELAY), send(OK)],
        ),
    ]
}

fn upgrades() -> Vec<Case> {
    let upgrade = |protocol: &str| {
        send(&format!("GET / HTTP/1.1\nhost: a\nconnection: Upgrade\nupgrade: {protocol}\n\n"))
    };
    let switch = |protocol: &str| {
        send(&format!("HTTP/1.1 101 Yes\nconnection: Upgrade\nupgrade: {protocol}\n\n"))
    };
    let switched = |name, protocol| {
        http(
            name,
            vec![
                upgrade(protocol),
                Head,
                send("ping"),
                Read("pong"),
                Pause(long_delay()),
                send("bye"),
                ReadToEnd,
            ],
            vec![Head, switch(protocol), Read("ping"), send("pong"), Read("bye"), send("bye")],
        )
    };
    let ignored = |name, protocol| {
        http(name, vec![upgrade(protocol), Head, Body], vec![Head, Body, send(OK)])
    };
    vec![
        switched("WebSocket", "websocket"),
        switched("Docker-style upgrade", "tcp"),
        ignored("ignored TLS upgrade", "TLS/1.2"),
        ignored("ignored h2c upgrade", "h2c"),
        ignored("ignored unknown upgrade", "made-up/1"),
        http(
            "rejected WebSocket",
            vec![upgrade("websocket"), Head, Body],
            vec![Head, Body, send("HTTP/1.1 400 No\ncontent-length: 2\n\nno")],
        ),
    ]
}

fn slow() -> Vec<Case> {
    let events =
        "HTTP/1.1 200 OK\ncontent-type: text/event-stream\ntransfer-encoding: chunked\n\n3\none\n";
    vec![
        http(
            "slow response",
            vec![send(GET), Head, Body],
            vec![Head, Pause(long_delay()), send(OK)],
        ),
        http(
            "idle event stream",
            vec![send(GET), Head, Chunk, Chunk, Chunk],
            vec![Head, send(events), Pause(long_delay()), send("3\ntwo\n0\n\n")],
        ),
        http(
            "idle HTTP connection",
            vec![send(GET), Head, Body, Pause(long_delay()), send(GET), Head, Body],
            vec![Head, send(OK), Head, send(OK)],
        ),
        tcp(
            "idle TCP connection",
            vec![send("a"), Read("b"), Pause(long_delay()), send("c"), Read("d")],
            vec![Read("a"), send("b"), Read("c"), send("d")],
        ),
    ]
}

fn connections() -> Vec<Case> {
    let ipv6 = |case: Case| Case { ipv6: true, ..case };
    vec![
        tcp(
            "server-first protocol",
            vec![Read("220 ready"), send("HELO"), Read("250")],
            vec![send("220 ready"), Read("HELO"), send("250")],
        ),
        tcp(
            "client half-close",
            vec![send("question"), Shutdown, ReadToEnd],
            vec![ReadToEnd, Pause(READ_DELAY), send("answer")],
        ),
        tcp(
            "server half-close",
            vec![ReadToEnd, Pause(READ_DELAY), send("more"), Shutdown],
            vec![send("all"), Shutdown, ReadToEnd],
        ),
        tcp(
            "large stream in both directions",
            vec![WriteBulk(LARGE_BODY_BYTES), Pause(READ_DELAY), ReadBulk(LARGE_BODY_BYTES)],
            vec![Pause(READ_DELAY), ReadBulk(LARGE_BODY_BYTES), WriteBulk(LARGE_BODY_BYTES)],
        ),
        ipv6(exchange("HTTP over IPv6", GET, OK)),
        ipv6(tcp("TCP over IPv6", vec![send("a"), Read("b")], vec![Read("a"), send("b")])),
    ]
}
