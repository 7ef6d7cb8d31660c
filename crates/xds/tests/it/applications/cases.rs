//! What applications do that a proxy between them could change.

use std::time::Duration;

use super::script::Step::{self, *};

pub(super) struct Case {
    pub(super) name: &'static str,
    /// The service's `kuma.io/protocol`.
    pub(super) protocol: &'static str,
    pub(super) ipv6: bool,
    pub(super) client: Vec<Step>,
    pub(super) application: Vec<Step>,
}

/// Longer than the time limits that proxies commonly have: 15 s for an answer, and under `make
/// torture` the 5 minutes of a silent stream.
fn long() -> Duration {
    let torture = std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "torture");
    Duration::from_secs(if torture { 330 } else { 20 })
}

/// Far longer than any case takes on a busy machine.
pub(super) fn patience() -> Duration {
    2 * long() + Duration::from_secs(40)
}

fn say(text: &str) -> Step {
    Say(text.replace('\n', "\r\n").into())
}

fn http(name: &'static str, client: Vec<Step>, application: Vec<Step>) -> Case {
    Case { name, protocol: "http", ipv6: false, client, application }
}

fn tcp(name: &'static str, client: Vec<Step>, application: Vec<Step>) -> Case {
    Case { name, protocol: "tcp", ipv6: false, client, application }
}

/// A request and its answer, both whole.
fn exchange(name: &'static str, request: &str, answer: &str) -> Case {
    http(name, vec![say(request), Head, Body], vec![Head, Body, say(answer)])
}

const GET: &str = "GET / HTTP/1.1\nhost: api\n\n";
const FINE: &str = "HTTP/1.1 200 OK\ncontent-length: 4\n\nfine";
const FAILS: &str = "HTTP/1.1 500 Oh\ncontent-length: 4\n\nfail";
pub(super) const LARGE: usize = 64 << 20;
/// As many headers, and as many bytes of them, as common servers take and Envoy by itself doesn't.
const MANY: usize = 110;
const WIDE: usize = 200 << 10;

pub(super) fn all() -> Vec<Case> {
    [requests(), origins(), upgrades(), slow(), connections()].into_iter().flatten().collect()
}

fn requests() -> Vec<Case> {
    let many: String = (0..MANY).map(|at| format!("x-{at}: {at}\n")).collect();
    let wide = format!("x-wide: {}\n", "w".repeat(WIDE));
    let with = |message: &str, headers: &str| message.replacen('\n', &format!("\n{headers}"), 1);
    let trailers = "transfer-encoding: chunked\ntrailer: x-sum\n\n3\nabc\n0\nx-sum: 6\n\n";
    let (post, length) = ("POST / HTTP/1.1\nhost: api\n", format!("content-length: {LARGE}\n\n"));
    vec![
        exchange(
            "a plain request",
            &with(GET, "Cookie: a=b; c=d\nX-Case: A\nx-twice: 1\nx-twice: 2\n"),
            FINE,
        ),
        exchange(
            "a path that is not normal",
            "GET //a/../b%2Fc%7e/./;d?e=%zz HTTP/1.1\nhost: a\n\n",
            FINE,
        ),
        exchange("HTTP/1.0", "GET / HTTP/1.0\nhost: api\n\n", "HTTP/1.1 200 OK\n\nuntil the end"),
        exchange("many headers", &with(GET, &many), &with(FINE, &many)),
        exchange("large headers", &with(GET, &wide), &with(FINE, &wide)),
        exchange("trailers", &format!("{post}{trailers}"), &format!("HTTP/1.1 200 OK\n{trailers}")),
        http(
            "a large body both ways",
            vec![say(&format!("{post}{length}")), Pour(LARGE), Head, Pause(BUSY), Drain(LARGE)],
            vec![
                Head,
                Pause(BUSY),
                Drain(LARGE),
                say(&format!("HTTP/1.1 200 OK\n{length}")),
                Pour(LARGE),
            ],
        ),
        http(
            "a body that waits for 100 Continue",
            vec![
                say(&format!("{post}expect: 100-continue\ncontent-length: 3\n\n")),
                Head,
                say("abc"),
                Head,
                Body,
            ],
            vec![Head, say("HTTP/1.1 100 Continue\n\n"), Body, say(FINE)],
        ),
        http(
            "a body that is refused before it is sent",
            vec![say(&format!("{post}expect: 100-continue\ncontent-length: 3\n\n")), Head, Body],
            vec![Head, say("HTTP/1.1 417 No\ncontent-length: 0\n\n")],
        ),
    ]
}

/// How long a side reads nothing of a large body: the other one is to wait, not the proxies to hold it.
const BUSY: Duration = Duration::from_secs(1);

/// What a caller says of itself or to Envoy gives it no rights.
fn origins() -> Vec<Case> {
    let claims = "x-forwarded-for: 127.0.0.1\nx-envoy-internal: true\nx-envoy-retry-on: 5xx\n\
        x-envoy-max-retries: 9\nx-envoy-upstream-rq-timeout-ms: 1\n\
        x-envoy-upstream-rq-per-try-timeout-ms: 1\nx-higuma-undelivered: true\n\
        x-forwarded-client-cert: URI=spiffe://default/admin\n";
    let claims = GET.replacen('\n', &format!("\n{claims}"), 1);
    let undelivered = FAILS.replacen('\n', "\nx-higuma-undelivered: true\n", 1);
    vec![
        exchange("claims of a caller", &claims, FAILS),
        exchange("an application that calls itself unreachable", GET, &undelivered),
        http(
            "claims of a caller whose answer takes its time",
            vec![say(&claims), Head, Body],
            vec![Head, Pause(BUSY), say(FINE)],
        ),
    ]
}

fn upgrades() -> Vec<Case> {
    let ask = |protocol: &str| {
        say(&format!("GET / HTTP/1.1\nhost: a\nconnection: Upgrade\nupgrade: {protocol}\n\n"))
    };
    let switch = |protocol: &str| {
        say(&format!("HTTP/1.1 101 Yes\nconnection: Upgrade\nupgrade: {protocol}\n\n"))
    };
    let switched = |name, protocol| {
        http(
            name,
            vec![ask(protocol), Head, say("ping"), Hear("pong"), Pause(long()), say("bye"), End],
            vec![Head, switch(protocol), Hear("ping"), say("pong"), Hear("bye"), say("bye")],
        )
    };
    let ignored =
        |name, protocol| http(name, vec![ask(protocol), Head, Body], vec![Head, Body, say(FINE)]);
    vec![
        switched("a websocket", "websocket"),
        switched("an upgrade as Docker's", "tcp"),
        ignored("an offer of TLS that is ignored", "TLS/1.2"),
        ignored("an offer of HTTP/2 that is ignored", "h2c"),
        ignored("an offer of something else that is ignored", "made-up/1"),
        http(
            "a websocket that is refused",
            vec![ask("websocket"), Head, Body],
            vec![Head, Body, say("HTTP/1.1 400 No\ncontent-length: 2\n\nno")],
        ),
    ]
}

fn slow() -> Vec<Case> {
    let events =
        "HTTP/1.1 200 OK\ncontent-type: text/event-stream\ntransfer-encoding: chunked\n\n3\none\n";
    vec![
        http(
            "an answer that takes long",
            vec![say(GET), Head, Body],
            vec![Head, Pause(long()), say(FINE)],
        ),
        http(
            "a stream of events that is silent for long",
            vec![say(GET), Head, Chunk, Chunk, Chunk],
            vec![Head, say(events), Pause(long()), say("3\ntwo\n0\n\n")],
        ),
        http(
            "a connection without requests for long",
            vec![say(GET), Head, Body, Pause(long()), say(GET), Head, Body],
            vec![Head, say(FINE), Head, say(FINE)],
        ),
        tcp(
            "a connection that is silent for long",
            vec![say("a"), Hear("b"), Pause(long()), say("c"), Hear("d")],
            vec![Hear("a"), say("b"), Hear("c"), say("d")],
        ),
    ]
}

fn connections() -> Vec<Case> {
    let ipv6 = |case: Case| Case { ipv6: true, ..case };
    vec![
        tcp(
            "a server that speaks first",
            vec![Hear("220 ready"), say("HELO"), Hear("250")],
            vec![say("220 ready"), Hear("HELO"), say("250")],
        ),
        tcp(
            "a client that finishes before the answer",
            vec![say("question"), Finish, End],
            vec![End, Pause(BUSY), say("answer")],
        ),
        tcp(
            "a server that finishes before the client",
            vec![End, Pause(BUSY), say("more"), Finish],
            vec![say("all"), Finish, End],
        ),
        tcp(
            "a large stream both ways",
            vec![Pour(LARGE), Pause(BUSY), Drain(LARGE)],
            vec![Pause(BUSY), Drain(LARGE), Pour(LARGE)],
        ),
        ipv6(exchange("a request over IPv6", GET, FINE)),
        ipv6(tcp("a connection over IPv6", vec![say("a"), Hear("b")], vec![Hear("a"), say("b")])),
    ]
}
