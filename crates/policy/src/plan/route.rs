//! HTTP routes.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use super::{AccessLog, Client, Fault, HashPolicy, RequestTimeouts, RetryRule};
use crate::destination::Destination;
use crate::policy::PolicyName;

/// Matches a path with a `.` or `..` segment, also percent-encoded or with path parameters.
const DOT_SEGMENT: &str = r"(?i).*(/|\\|%2f|%5c)(\.|%2e){1,2}((/|\\|;|%2f|%5c).*)?";

/// Lists the URIs in the certificates of an inbound and of its client.
pub const CERTIFICATE_HEADER: &str = "x-forwarded-client-cert";
/// Carries the tags of a client, as in Kuma: `&KEY=VALUE,VALUE&&KEY=VALUE&`.
pub const TAGS_HEADER: &str = "x-kuma-tags";

/// What happens to the requests that meet a condition.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RoutePlan {
    /// The MeshHTTPRoute rule that the route comes from, which other policies can target.
    pub rule: Option<Arc<RuleId>>,
    pub matches: RequestMatch,
    pub action: Action,
    pub request_headers: HeaderChanges,
    pub response_headers: HeaderChanges,
    pub timeouts: RequestTimeouts,
    /// The first rule that matches the request applies. The last one matches all.
    pub retries: Arc<[RetryRule]>,
    /// What a hashing load balancer hashes, in order.
    pub hashes: Vec<HashPolicy>,
    /// Injected in order, if the request has their headers.
    pub faults: Vec<(Vec<HeaderMatch>, Fault)>,
    /// The route's own access logs, until they move to the outbound.
    pub(crate) logs: Option<Vec<AccessLog>>,
}

/// The identity of a MeshHTTPRoute rule.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RuleId {
    /// The last policy that contributed to the rule.
    pub policy: PolicyName,
    /// The rule's `matches`, as canonical JSON.
    pub matches: String,
}

impl RuleId {
    /// Returns a short identifier for the rule's `matches` (64-bit FNV-1a, in hex).
    pub fn hash(&self) -> String {
        let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        format!("{:016x}", self.matches.bytes().fold(0xcbf2_9ce4_8422_2325, step))
    }
}

impl RoutePlan {
    /// Returns a route with the default timeouts and retries of an outbound.
    pub fn new(matches: RequestMatch, action: Action) -> Self {
        Self {
            rule: None,
            matches,
            action,
            request_headers: HeaderChanges::default(),
            response_headers: HeaderChanges::default(),
            timeouts: RequestTimeouts::default(),
            retries: RetryRule::outbound(),
            hashes: Vec::new(),
            faults: Vec::new(),
            logs: None,
        }
    }

    /// Paths are forwarded unchanged, so `/public/../private` would match a rule for `/public` and
    /// reach an application that resolves it to `/private`.
    pub(super) fn reject_dot_segments() -> Self {
        let path = PathMatch::Regex(DOT_SEGMENT.to_owned());
        let body = "dot segments are not allowed in the path: a route depends on it\n".to_owned();
        Self::new(RequestMatch { path, ..RequestMatch::default() }, Action::Respond(400, body))
    }

    /// Returns whether the route matches on the path or rewrites it.
    pub(super) fn depends_on_path(&self) -> bool {
        self.matches.path != PathMatch::Any
            || matches!(self.action, Action::Forward(Forward { path: Some(_), .. }))
    }

    /// Estimates the bytes of the route in Envoy, which repeats it for each of the `retries`.
    pub fn expanded_size(&self, retries: &[RetryRule]) -> usize {
        let mut size = ByteCount(0);
        for rule in retries {
            (rule, &self.matches, &self.action).hash(&mut size);
            (&self.request_headers, &self.response_headers).hash(&mut size);
        }
        size.0
    }

    /// Returns the name in access logs, `POLICY/HASH`.
    pub fn name(&self) -> Option<String> {
        self.rule.as_ref().map(|rule| format!("{}/{}", rule.policy.name, RuleId::hash(rule)))
    }

    /// Returns the destinations that get copies of the requests.
    pub fn mirrors(&self) -> impl Iterator<Item = &Destination> {
        let mirrors = match &self.action {
            Action::Forward(forward) => &forward.mirrors[..],
            Action::Redirect(_) | Action::Respond(..) => &[],
        };
        mirrors.iter().map(|mirror| &mirror.destination)
    }

    /// Returns the backends and mirrors.
    pub fn destinations(&self) -> impl Iterator<Item = &Destination> {
        let forward = match &self.action {
            Action::Forward(forward) => Some(forward),
            Action::Redirect(_) | Action::Respond(..) => None,
        };
        forward.into_iter().flat_map(|Forward { backends, mirrors, .. }| {
            let backends = backends.iter().filter_map(|backend| backend.destination.as_ref());
            backends.chain(mirrors.iter().map(|mirror| &mirror.destination))
        })
    }
}

/// Counts the bytes of the values that are hashed.
struct ByteCount(usize);

impl Hasher for ByteCount {
    fn write(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }

    fn finish(&self) -> u64 {
        self.0 as u64
    }
}

/// Conditions that must all hold. The default matches every request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct RequestMatch {
    pub path: PathMatch,
    /// Includes the pseudo-header `:method`.
    pub headers: Vec<HeaderMatch>,
    /// Query parameters by name.
    pub query: Vec<(String, ValueMatch)>,
}

/// A condition on the path, without the query.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub enum PathMatch {
    #[default]
    Any,
    Exact(String),
    /// A textual prefix: `/api` matches `/apix`.
    Prefix(String),
    /// A prefix of whole segments, without a trailing slash.
    Segments(String),
    /// An RE2 pattern for the whole path.
    Regex(String),
}

/// A condition on a header.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HeaderMatch {
    pub name: String,
    pub value: ValueMatch,
}

impl HeaderMatch {
    pub fn new(name: &str, value: ValueMatch) -> Self {
        Self { name: name.to_owned(), value }
    }

    /// Returns the condition for an inbound's requests from a SPIFFE ID, or `None` for other clients.
    /// Envoy lists the URIs of the client's certificate in this header, and drops what clients send.
    pub fn client(client: &Client) -> Option<Self> {
        let Client::Spiffe { id, is_prefix } = client else { return None };
        let (id, suffix) = (id.replace('.', r"\."), if *is_prefix { "[;/]" } else { ";" });
        let pattern = format!(".*;URI={id}({suffix}.*)?");
        Some(Self::new(CERTIFICATE_HEADER, ValueMatch::Regex(pattern)))
    }

    /// Returns the conditions for an inbound's requests from any kind of client. With `mtls`, tags come
    /// from the client's certificate, and otherwise from the header that its proxy sets.
    pub fn all_for(client: &Client, mtls: bool) -> Vec<Self> {
        let tags = client.tags().into_iter().map(|(key, value)| {
            let key = regex_syntax::escape(key);
            let value =
                if value == "*" { "[^;&]*".to_owned() } else { regex_syntax::escape(value) };
            match mtls {
                true => Self::new(
                    CERTIFICATE_HEADER,
                    ValueMatch::Regex(format!(".*;URI=kuma://{key}/{value}(;.*)?")),
                ),
                false => Self::new(
                    TAGS_HEADER,
                    ValueMatch::Regex(format!(".*&{key}=([^&]*,)?{value}[,&].*")),
                ),
            }
        });
        tags.chain(Self::client(client)).collect()
    }
}

/// A condition on the value of a header or query parameter.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ValueMatch {
    Exact(String),
    Prefix(String),
    /// An RE2 pattern for the whole value.
    Regex(String),
    Present,
    Absent,
}

/// The handling of a request.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Action {
    Forward(Forward),
    Redirect(Redirect),
    /// Responds with this status and body.
    Respond(u16, String),
}

/// Forwards a request to one of the backends.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Forward {
    /// Never empty. The weights add up to at most `u32::MAX`.
    pub backends: Vec<Backend>,
    pub path: Option<PathRewrite>,
    pub host: Option<HostRewrite>,
    pub mirrors: Vec<Mirror>,
}

impl Forward {
    pub fn new(backends: Vec<Backend>) -> Self {
        Self { backends, path: None, host: None, mirrors: Vec::new() }
    }
}

/// A share of the traffic.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Backend {
    /// `None` fails the share: with status 500, or by closing the connection.
    pub destination: Option<Destination>,
    /// At least 1.
    pub weight: u32,
}

/// A copy of some requests, whose responses are discarded.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Mirror {
    pub destination: Destination,
    pub per_million: u32,
}

/// A change of the path.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PathRewrite {
    /// Replaces the part that an exact or prefix match consumed.
    Prefix(String),
    Regex(RegexReplace),
}

/// A change of the host.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HostRewrite {
    Literal(String),
    FromPath(RegexReplace),
}

/// An RE2 pattern and its substitution, which can refer to groups as `\1`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct RegexReplace {
    pub pattern: String,
    pub substitution: String,
}

/// A redirect. Parts of the URL that are not set stay as they are.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Redirect {
    pub scheme: Option<&'static str>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathRewrite>,
    /// 301, 302, 303, 307 or 308.
    pub status: u16,
}

/// Changes to the headers of a request or response. Removals come first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct HeaderChanges {
    pub remove: Vec<String>,
    pub update: Vec<HeaderUpdate>,
}

/// A header to set or append.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HeaderUpdate {
    pub name: String,
    /// In Envoy's access log format.
    pub value: String,
    /// Whether existing values are kept.
    pub append: bool,
}

impl HeaderUpdate {
    /// Creates an update from a value in a manifest.
    pub fn new(name: &str, value: &str, append: bool) -> Self {
        let value = crate::schema::log_format::from_header_value(value);
        Self { name: name.to_ascii_lowercase(), value, append }
    }
}
