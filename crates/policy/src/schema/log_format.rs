//! Envoy's access log format: text with command operators such as `%REQ(:PATH):32%`. See "Format
//! Rules" in Envoy's access logging documentation.

use super::formats::is_header_name;
use crate::violation::excerpt;

const MAX_BYTES: usize = 8192;

/// Operators that the control plane replaces with constants.
pub(crate) const PLACEHOLDERS: [&str; 8] = [
    "KUMA_DESTINATION_SERVICE",
    "KUMA_MESH",
    "KUMA_SOURCE_ADDRESS",
    "KUMA_SOURCE_ADDRESS_WITHOUT_PORT",
    "KUMA_SOURCE_SERVICE",
    "KUMA_TRAFFIC_DIRECTION",
    "KUMA_WORKLOAD",
    "KUMA_ZONE",
];

/// Envoy's operators that need no argument.
pub(crate) const OPERATORS: &str = "ACCESS_LOG_TYPE BYTES_RECEIVED BYTES_RETRANSMITTED BYTES_SENT \
    CONNECTION_ID CONNECTION_TERMINATION_DETAILS CUSTOM_FLAGS DOWNSTREAM_DIRECT_LOCAL_ADDRESS \
    DOWNSTREAM_DIRECT_LOCAL_ADDRESS_WITHOUT_PORT DOWNSTREAM_DIRECT_LOCAL_PORT \
    DOWNSTREAM_DIRECT_REMOTE_ADDRESS DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT \
    DOWNSTREAM_DIRECT_REMOTE_PORT DOWNSTREAM_HANDSHAKE_DURATION DOWNSTREAM_HEADER_BYTES_RECEIVED \
    DOWNSTREAM_HEADER_BYTES_SENT DOWNSTREAM_LOCAL_ADDRESS DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT \
    DOWNSTREAM_LOCAL_DNS_SAN DOWNSTREAM_LOCAL_IP_SAN DOWNSTREAM_LOCAL_PORT DOWNSTREAM_LOCAL_SUBJECT \
    DOWNSTREAM_LOCAL_URI_SAN DOWNSTREAM_PEER_CERT DOWNSTREAM_PEER_DNS_SAN \
    DOWNSTREAM_PEER_FINGERPRINT_1 DOWNSTREAM_PEER_FINGERPRINT_256 DOWNSTREAM_PEER_IP_SAN \
    DOWNSTREAM_PEER_ISSUER DOWNSTREAM_PEER_SERIAL DOWNSTREAM_PEER_SUBJECT DOWNSTREAM_PEER_URI_SAN \
    DOWNSTREAM_REMOTE_ADDRESS DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT DOWNSTREAM_REMOTE_PORT \
    DOWNSTREAM_TLS_CIPHER DOWNSTREAM_TLS_SESSION_ID DOWNSTREAM_TLS_VERSION \
    DOWNSTREAM_TRANSPORT_FAILURE_REASON DOWNSTREAM_WIRE_BYTES_RECEIVED DOWNSTREAM_WIRE_BYTES_SENT \
    DURATION FILTER_CHAIN_NAME GRPC_STATUS GRPC_STATUS_NUMBER HOSTNAME LOCAL_REPLY_BODY \
    PACKETS_RETRANSMITTED PATH PROTOCOL REQUESTED_SERVER_NAME REQUEST_DURATION \
    REQUEST_HEADERS_BYTES REQUEST_TX_DURATION RESPONSE_CODE RESPONSE_CODE_DETAILS \
    RESPONSE_DURATION RESPONSE_FLAGS RESPONSE_FLAGS_LONG RESPONSE_HEADERS_BYTES \
    RESPONSE_TRAILERS_BYTES RESPONSE_TX_DURATION ROUNDTRIP_DURATION ROUTE_NAME STREAM_ID TRACE_ID \
    UNIQUE_ID UPSTREAM_CLUSTER UPSTREAM_CLUSTER_RAW UPSTREAM_CONNECTION_ID \
    UPSTREAM_CONNECTION_POOL_READY_DURATION UPSTREAM_HEADER_BYTES_RECEIVED \
    UPSTREAM_HEADER_BYTES_SENT UPSTREAM_HOST UPSTREAM_HOST_NAME UPSTREAM_HOST_NAME_WITHOUT_PORT \
    UPSTREAM_LOCAL_ADDRESS UPSTREAM_LOCAL_ADDRESS_WITHOUT_PORT UPSTREAM_LOCAL_PORT \
    UPSTREAM_LOCAL_URI_SAN UPSTREAM_PEER_CERT UPSTREAM_PEER_DNS_SAN UPSTREAM_PEER_ISSUER \
    UPSTREAM_PEER_SUBJECT UPSTREAM_PEER_URI_SAN UPSTREAM_PROTOCOL UPSTREAM_REMOTE_ADDRESS \
    UPSTREAM_REMOTE_ADDRESS_WITHOUT_PORT UPSTREAM_REMOTE_PORT UPSTREAM_REQUEST_ATTEMPT_COUNT \
    UPSTREAM_TLS_CIPHER UPSTREAM_TLS_SESSION_ID UPSTREAM_TLS_VERSION \
    UPSTREAM_TRANSPORT_FAILURE_REASON UPSTREAM_WIRE_BYTES_RECEIVED UPSTREAM_WIRE_BYTES_SENT \
    VIRTUAL_CLUSTER_NAME";

/// Operators that take an optional `strftime` format.
const TIMES: &str = "DOWNSTREAM_PEER_CERT_V_END DOWNSTREAM_PEER_CERT_V_START EMIT_TIME \
    EMIT_TIME_LOCAL START_TIME START_TIME_LOCAL UPSTREAM_PEER_CERT_V_END UPSTREAM_PEER_CERT_V_START";

/// A command operator.
pub(crate) struct Operator<'a> {
    pub(crate) name: &'a str,
    argument: Option<&'a str>,
    has_length: bool,
    /// The whole operator, with its percent signs.
    pub(crate) text: &'a str,
}

/// An operator and the text before it.
type Segment<'a> = (&'a str, Operator<'a>);

/// Splits a format into its operators, each with the text before it, and the text after the last.
pub(crate) fn parse(format: &str) -> Result<(Vec<Segment<'_>>, &str), String> {
    let (mut operators, mut literal, mut from) = (Vec::new(), 0, 0);
    while let Some(start) = format[from..].find('%').map(|offset| from + offset) {
        if format[start..].starts_with("%%") {
            from = start + 2;
            continue;
        }
        let operator = operator(&format[start..]).ok_or_else(|| {
            let rest = excerpt(&format[start..]);
            format!("has a malformed operator at {rest:?}; write %% for a percent sign")
        })?;
        from = start + operator.text.len();
        operators.push((&format[literal..start], operator));
        literal = from;
    }
    Ok((operators, &format[literal..]))
}

fn operator(text: &str) -> Option<Operator<'_>> {
    let is_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let (name, rest) = text[1..].split_at(text[1..].find(|c| !is_name(c))?);
    let (argument, rest) = match rest.strip_prefix('(') {
        Some(rest) => rest.split_once(')').map(|(argument, rest)| (Some(argument), rest))?,
        None => (None, rest),
    };
    let (length, rest) = rest.split_once('%')?;
    let digits = length.strip_prefix(':').filter(|digits| !digits.starts_with('+'));
    let has_length = digits.is_some_and(|digits| digits.parse::<u16>().is_ok());
    let text = &text[..text.len() - rest.len()];
    (has_length || length.is_empty()).then_some(Operator { name, argument, has_length, text })
}

impl Operator<'_> {
    fn is_valid(&self) -> bool {
        let is_in = |list: &str| list.split_whitespace().any(|name| name == self.name);
        let Some(argument) = self.argument else {
            let is_known = is_in(OPERATORS) || is_in(TIMES) || PLACEHOLDERS.contains(&self.name);
            return is_known && !self.has_length;
        };
        if argument.is_empty() || argument.contains(|c: char| c.is_control()) {
            return false;
        }
        let parts: Vec<&str> = argument.split(':').collect();
        match self.name {
            "REQ" | "REQUEST_HEADER" | "RESP" | "RESPONSE_HEADER" | "TRAILER"
            | "RESPONSE_TRAILER" => {
                let is_name = |name: &str| is_header_name(name.strip_prefix(':').unwrap_or(name));
                argument.split('?').count() <= 2 && argument.split('?').all(is_name)
            }
            "ENVIRONMENT" | "QUERY_PARAM" => true,
            "DYNAMIC_METADATA" | "CLUSTER_METADATA" | "UPSTREAM_METADATA" => {
                !self.has_length && !parts.contains(&"")
            }
            "FILTER_STATE" | "UPSTREAM_FILTER_STATE" => {
                !parts.contains(&"")
                    && matches!(parts[1..], [] | ["PLAIN" | "TYPED"] | ["FIELD", _])
            }
            "PATH" => {
                matches!(parts[..], ["WQ" | "NQ"] | ["WQ" | "NQ", "ORIG" | "PATH" | "ORIG_OR_PATH"])
            }
            "GRPC_STATUS" => {
                !self.has_length && matches!(argument, "CAMEL_STRING" | "SNAKE_STRING" | "NUMBER")
            }
            _ => is_in(TIMES) && !self.has_length && !has_newline_specifier(argument),
        }
    }
}

/// Returns whether a `strftime` format contains `%n`, possibly with flags, which Envoy rejects.
fn has_newline_specifier(format: &str) -> bool {
    let is_flag = |c: char| c.is_ascii_digit() || "-_^#EO".contains(c);
    format
        .split('%')
        .skip(1)
        .any(|specifier| specifier.trim_start_matches(is_flag).starts_with('n'))
}

pub(crate) fn check(format: &str) -> Result<(), String> {
    if format.len() > MAX_BYTES || format.contains('\0') {
        return Err(format!("must have at most {MAX_BYTES} bytes and no NUL"));
    }
    match parse(format)?.0.iter().find(|(_, operator)| !operator.is_valid()) {
        Some((_, operator)) => Err(format!(
            "has an unknown operator, or one with invalid arguments: {}",
            excerpt(operator.text)
        )),
        None => Ok(()),
    }
}

/// Returns whether a valid format reads the proxy's environment, which may hold credentials.
pub(crate) fn reads_environment(format: &str) -> bool {
    format.contains("%ENVIRONMENT(")
}

/// Counts the operators that can copy a large part of a request or response.
pub(crate) fn copying_operators(text: &str) -> usize {
    let operators = parse(text).map(|(operators, _)| operators).unwrap_or_default();
    let copies = |Operator { name, argument, .. }: &Operator<'_>| {
        argument.is_some() || *name == "PATH" || name.contains("CERT")
    };
    operators.iter().filter(|(_, operator)| copies(operator)).count()
}

/// Returns whether a header value has an operator that Envoy rewrites before it parses the value.
/// The rewrite ignores `%%` and decodes JSON escapes, so it could produce any other operator.
pub(crate) fn has_legacy_operator(value: &str) -> bool {
    let mut arguments = value.split("_METADATA(").skip(1);
    value.contains("PER_REQUEST_STATE(") || arguments.any(|text| text.trim_start().starts_with('['))
}

/// Converts a header value to a format. A value that is not a valid format is taken literally.
pub(crate) fn from_header_value(value: &str) -> String {
    let is_format = check(value).is_ok() && !reads_environment(value) && !value.contains("%KUMA_");
    if is_format { value.to_owned() } else { value.replace('%', "%%") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_operators_and_arguments() {
        for valid in ["", "100%%", "%REQ(x-a?:PATH):10% %KUMA_MESH%", "[%START_TIME(%s.%3f)%]"] {
            assert_eq!(check(valid), Ok(()), "{valid}");
        }
        for invalid in [
            "100%",
            "%OTHER%",
            "%REQ%",
            "%REQ(a?b?c)%",
            "%REQ(a b)%",
            "%RESP(a?b:c)%",
            "%DURATION:3%",
            "%DURATION(ms)%",
            "%req(a)%",
            "%START_TIME(%-n)%",
            "%REQ(a):%",
            "%CEL(1)%",
        ] {
            assert!(check(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn header_values_cannot_contain_a_decoded_query() {
        let schema = serde_json::json!({"format": "header-value"});
        let result =
            crate::schema::formats::check(&schema, "%QUERY_PARAM(q)%", crate::SpecSource::User);
        assert!(result.unwrap_err().contains("QUERY_PARAM"));
    }

    #[test]
    fn header_values_cannot_read_the_environment() {
        assert_eq!(from_header_value("%HOSTNAME%"), "%HOSTNAME%");
        assert_eq!(from_header_value("100%"), "100%%");
        assert_eq!(from_header_value("%ENVIRONMENT(KEY)%"), "%%ENVIRONMENT(KEY)%%");
        for (value, is_valid) in [
            (r#"% %DYNAMIC_METADATA(["\u0025ENVIRONMENT(KEY)\u0025"])%"#, false),
            (r#"%UPSTREAM_METADATA( ["a"])%"#, false),
            ("%PER_REQUEST_STATE(a)%", false),
            ("%DYNAMIC_METADATA(a:b)%", true),
        ] {
            let schema = serde_json::json!({"format": "header-value"});
            let result = crate::schema::formats::check(&schema, value, crate::SpecSource::Stored);
            assert_eq!(result.is_ok(), is_valid, "{value}");
        }
    }
}
