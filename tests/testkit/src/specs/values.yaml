# Values for generated specs, by field name with or without its parent, else by format, else by type. The schema's examples are
# added. Ordinary values are valid, and the first selects the sidecar of the xDS tests. Extreme values
# need not be valid, but Envoy must accept those that are.
fields:
  namespace: {ordinary: [shop, other], extreme: [shop, ""]}
  labels:
    ordinary: [{kuma.io/display-name: api}, {kuma.io/display-name: db}]
    extreme: [{}, {kuma.io/display-name: api, k8s.kuma.io/namespace: shop}]
  sectionName: {ordinary: [http, tcp], extreme: ["", grpc, "80"]}
  backend: {ordinary: [file, tcp], extreme: ["", absent]}
  retryOn:
    ordinary: [5xx, Reset, HttpMethodGet, "503"]
    extreme: ["100", "599", "+500", HttpMethodConnect, Http3PostConnectFailure, EnvoyRatelimited, Retriable4xx]
  body:
    ordinary: ["%DURATION%", {kvlistValue: {values: [{key: k, value: {stringValue: "%KUMA_ZONE%"}}]}}]
    extreme:
    - ""
    - "100%%"
    - {arrayValue: {values: []}}
    - {arrayValue: {values: [a, {kvlistValue: {values: []}}]}}
    - {kvlistValue: {values: [{key: "", value: ""}, {key: "", value: "%PATH%"}]}}
  limit: {ordinary: [50 mbps, 2 gbps], extreme: [1 kbps, 0 kbps, 1mbps, 18446744073709551615 gbps, 4294967296 gbps]}
  zones: {ordinary: [west, east, north], extreme: [west, east, "", "*"]}
  affinityTags.key: {ordinary: [version, rack], extreme: [kuma.io/zone, "a/b:c", " "]}
  appendMatch.value:
    ordinary: [a.example.com, b.example.com, 192.0.2.1, 192.0.2.2, 192.0.2.0/24]
    extreme: ["*.example.com", "*", "::1", 0.0.0.0/0, "::/0", 192.0.2.1/24, A.example.com, a, "::ffff:1.2.3.4"]
  applications.address: {ordinary: [127.0.0.1, 127.0.0.2], extreme: ["::1", localhost, "", 0.0.0.0]}
formats:
  decimal: {ordinary: [2, "1.5"], extreme: [0, "0.0001", "1e9", 4294967295, "-0"]}
  double: {ordinary: [20, 0.5], extreme: [0, 100, 0.00001, 99.99999, 1.0e+300]}
  token: {ordinary: [a, b], extreme: [A, "%", "!#$&'*+.^_`|~", host]}
  request-target: {ordinary: [/a, /b], extreme: [/, //, "/%", "/?a=b&c", "/#", /é]}
  base64: {ordinary: [YQ==, Yg==], extreme: ["", AA==, //8=]}
  authority: {ordinary: [a.example.com, b.example.com], extreme: ["a:1", "[::1]:1", _]}
  url: {ordinary: ["http://a:1/api/v2/spans", "http://b:2"], extreme: ["https://a/", "http://[::1]:65535/a?b", "http://0.0.0.0", "http://_:1"]}
  duration:
    ordinary: [7s, 9s]
    extreme: [0s, 1ns, 1ms, 1.5ms, 1193h, 1194h, 87600h, 876000h, 2562047h]
  name: {ordinary: [api, db, h2, rpc], extreme: [absent, API, "a:b/c", api_shop_svc_80, "-", ""]}
  tags:
    ordinary: [{version: v1}, {version: v2}, {version: v3}]
    extreme: [{}, {kuma.io/zone: west}, {kuma.io/service: api, version: v2}, {"a/b:c": "-.:_"}, {kuma.io/protocol: tcp}]
  selector:
    ordinary: [{kuma.io/service: "*"}, {kuma.io/service: api}, {kuma.io/service: db}, {kuma.io/service: absent}]
    extreme: [{kuma.io/service: "*", version: v2}, {kuma.io/service: absent}, {kuma.io/service: rpc, kuma.io/zone: "*"}]
  regex:
    ordinary: ["/a.*", "/(b+)"]
    extreme: ["^", "()", "(?i)\\pL{9}", "[^\\n]{1000}", "%", "é|\\x00", "a\nb", "\0"]
  log-format:
    ordinary: ["%DURATION%", "%KUMA_MESH% %REQ(x-a)%"]
    extreme: ["%%", "\n", "a\nb\n", "%%KUMA_MESH%%", "%%%KUMA_ZONE%%%", "%KUMA_SOURCE_ADDRESS%%KUMA_WORKLOAD%", "\"{é}\\",
      "%START_TIME(%s.%3f)%", "%REQ(%KUMA_MESH%)%", "%PROTOCOL%%%", "%REQ(a?b):0%", "%KUMA_SOURCE_SERVICE%DURATION%%"]
  header-name:
    ordinary: [x-a, x-b]
    extreme: [host, content-length, "%", "!#$&'*+.^_`|~", x-envoy-retry-on, te, x-forwarded-client-cert]
  mutable-header: {ordinary: [x-a, x-b], extreme: [X-A, Host, ":path", "%", connection, Content-Length]}
  header-value:
    ordinary: [a, b]
    extreme: ["", " ", " a ", "%", "100%", "%%", "%HOSTNAME%", "%OTHER%", "%KUMA_MESH%", "%REQ(a)%%", é, "\\", "\\1", "\\0", "(", "a:1",
      "%UPSTREAM_METADATA([\"a\", \"b\"])%", "%DYNAMIC_METADATA([])%", "%PER_REQUEST_STATE(a)%"]
  url-path: {ordinary: [/a, /b], extreme: [/, //, /a/, "/%", "/%2F", "/$1", "/;a=[*]", "/%REQ(a)%"]}
  hostname: {ordinary: [a.example.com, b.example.com], extreme: [a, _, "1", a-.b]}
  file-path: {ordinary: [/dev/null, /dev/stderr], extreme: [//dev/../dev/null]}
  host-port: {ordinary: ["logs:1", "logs:2"], extreme: ["[::1]:65535", "0.0.0.0:1", "_:01"]}
  endpoint: {ordinary: [otel, "otel:1"], extreme: ["[::1]", "[::ffff:1.2.3.4]:65535", "[::]:1", 0.0.0.0, OTEL, "1", _]}
  spiffe-id:
    ordinary: ["spiffe://default/api", "spiffe://default/db"]
    extreme: ["spiffe://default", "spiffe://a/b:c/..", "spiffe://."]
  percent: {ordinary: [20, "0.5"], extreme: [0, 100, "-0", "1e2", "0.00001", "99.99999"]}
types:
  string: {ordinary: [/a, /b], extreme: [/, //, /a/, "/%", "/(", "/a=b&c", "", " ", "%", é, ".*", "a\nb", "\0"]}
  boolean: {ordinary: [true, false], extreme: [true, false]}
words:
  # The operators that take arguments, and those that the control plane replaces.
  log-operators: [REQ, REQUEST_HEADER, RESP, RESPONSE_HEADER, TRAILER, RESPONSE_TRAILER, ENVIRONMENT, QUERY_PARAM,
    DYNAMIC_METADATA, CLUSTER_METADATA, UPSTREAM_METADATA, FILTER_STATE, UPSTREAM_FILTER_STATE, PATH, GRPC_STATUS,
    START_TIME, START_TIME_LOCAL, EMIT_TIME, EMIT_TIME_LOCAL, DOWNSTREAM_PEER_CERT_V_START, DOWNSTREAM_PEER_CERT_V_END,
    UPSTREAM_PEER_CERT_V_START, UPSTREAM_PEER_CERT_V_END, KUMA_DESTINATION_SERVICE, KUMA_MESH, KUMA_SOURCE_ADDRESS,
    KUMA_SOURCE_ADDRESS_WITHOUT_PORT, KUMA_SOURCE_SERVICE, KUMA_TRAFFIC_DIRECTION, KUMA_WORKLOAD, KUMA_ZONE]
  log-arguments: ["", "()", "(a)", "(:PATH)", "(a?b)", "(a?)", "(a:b:c)", "(a:PLAIN)", "(a:TYPED)", "(a:FIELD)", "(a:FIELD:b)",
    "(WQ)", "(NQ)", "(WQ:ORIG)", "(NQ:PATH)", "(NQ:ORIG_OR_PATH)", "(CAMEL_STRING)", "(SNAKE_STRING)", "(NUMBER)",
    "(%s.%3f)", "(%n)", "(%-3En)", "(%%n)", "(%E*n)", "(%)", "( é\"()"]
  # A token with @ wraps the pattern so far.
  regex-tokens: [a, z, /, "-", é, "😀", ., "|", "^", $, "*", +, "?", "*?", "{2}", "{0}", "{2,}", "{0,31}", "{1000}", "{,2}", "{ 2 }",
    "{02}", "{", "}", "]", "&&", "~~", " ", "#", ":", "\n", "(@)", "(@)", "(?:@)", "(?i:@)", "(?P<n>@)", "(?<m>@)", "(?P<_1>@)", "[@]", "[@]",
    "[^@]", "[]@]", "[@-z]", "[@-+]", "[-@]", "[+-@]", "(?i)", "(?sU-m)", "(?-i)", "(?u)", "[:alpha:]", "[:^word:]", "[:", '\d', '\W', '\s', '\b', '\B', '\A', '\z',
    '\<', '\pL', '\PN', '\p{Lu}', '\p{^L}', '\pC', '\p{Greek}', '\x00', '\xff', '\x{10FFFF}', '\x{0000041}', '\a', '\v', '\t', '\.', '\-',
    '\/', '\_', '\ ', '\#', '\\', '\0', '\Q', '\C']
