clusters:
  "application|10.0.0.3:8081|http":
    altStatName: localhost_8081
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    loadAssignment:
      clusterName: application|10.0.0.3:8081|http
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "10.0.0.3"
                portValue: 8081
    name: application|10.0.0.3:8081|http
    type: STATIC
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          idleTimeout: 7200s
          maxHeadersCount: 1000
          maxResponseHeadersKb: 1024
        explicitHttpConfig:
          httpProtocolOptions:
            enableTrailers: true
        httpFilters:
        - name: higuma.filters.http.client_certificate
          typedConfig:
            "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
            defaultSourceCode:
              inlineString: |
                function envoy_on_request(request)
                  local details = request:headers():get("x-forwarded-client-cert")
                  if not details or #details <= 3072 then
                    return
                  end

                  local kept, bytes, has_uri = {}, 0, false
                  for entry in details:gmatch("[^;]+") do
                    local is_kept = #kept == 0
                    if entry:sub(1, 3) ~= "By=" then
                      local is_origin = entry:find("^URI=kuma://k8s%.kuma%.io/namespace/") or entry:find("^URI=kuma://kuma%.io/zone/")
                      local room = 3072 - bytes - (is_origin and 0 or 256)
                      is_kept = not has_uri or #entry < room
                      has_uri = has_uri or entry:sub(1, 4) == "URI="
                    end
                    if is_kept then
                      kept[#kept + 1] = entry
                      bytes = bytes + #entry + 1
                    end
                  end
                  request:headers():replace("x-forwarded-client-cert", table.concat(kept, ";"))
                end
        - name: envoy.filters.http.upstream_codec
          typedConfig:
            "@type": >-
              type.googleapis.com/envoy.extensions.filters.http.upstream_codec.v3.UpstreamCodec
    upstreamBindConfig:
      socketOptions:
      - intValue: "1"
        level: "6"
        name: "1"
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 4
        keepaliveTime: 300
listeners:
  "inbound:10.0.0.3:8080":
    address:
      socketAddress:
        address: "10.0.0.3"
        portValue: 8080
    continueOnListenerFiltersTimeout: true
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: mtls-0-idle-7200000ms-headers-0ms
    filterChains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typedConfig:
          "@type": >-
            type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          accessLog:
          - filter:
              orFilter:
                filters:
                - responseFlagFilter:
                    flags:
                    - UH
                    - UF
                    - URX
                    - UC
                    - UO
                    - UT
                    - SI
                    - UMSDR
                    - DT
                    - DPE
                    - UPE
                - statusCodeFilter:
                    comparison:
                      value:
                        defaultValue: 403
                        runtimeKey: higuma.failures.status
            name: envoy.access_loggers.stderr
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
              logFormat:
                textFormatSource:
                  inlineString: |
                    [call][in] %RESPONSE_FLAGS%	%RESPONSE_CODE%	%RESPONSE_CODE_DETAILS%%CONNECTION_TERMINATION_DETAILS%	%UPSTREAM_CLUSTER_RAW%	%UPSTREAM_HOST%	%UPSTREAM_TRANSPORT_FAILURE_REASON%	%DOWNSTREAM_PEER_URI_SAN%	%DOWNSTREAM_LOCAL_ADDRESS%
          commonHttpProtocolOptions:
            idleTimeout: 7200s
            maxConnectionDuration: 86400s
            maxHeadersCount: 1200
          drainTimeout: 30s
          earlyHeaderMutationExtensions:
          - name: envoy.http.early_header_mutation.header_mutation
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.http.early_header_mutation.header_mutation.v3.HeaderMutation
              mutations:
              - append:
                  appendAction: ADD_IF_ABSENT
                  header:
                    key: x-forwarded-proto
                    value: http
          forwardClientCertDetails: SANITIZE_SET
          http1SafeMaxConnectionDuration: true
          http2ProtocolOptions:
            allowConnect: true
            initialConnectionWindowSize: 2147483647
            initialStreamWindowSize: 2097152
            maxConcurrentStreams: 2147483647
            maxHeaderFieldSizeKb: 256
            maxOutboundControlFrames: 100000
            maxOutboundFrames: 1000000
            overrideStreamErrorOnInvalidHttpMessage: true
            streamResetBurst: "100000"
            streamResetRate: "100000"
          httpFilters:
          - name: envoy.filters.http.rbac
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.rbac.v3.RBAC
              rules: {}
          - name: envoy.filters.http.set_filter_state
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.set_filter_state.v3.Config
              onRequestHeaders:
              - factoryKey: envoy.string
                formatString:
                  textFormatSource:
                    inlineString: "%COMMON_DURATION(DS_CX_BEG:DS_RX_BEG:ms)%"
                objectKey: higuma.connection_age
          - name: higuma.filters.http.connection_age
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              defaultSourceCode:
                inlineString: |
                  local function is_short(headers)
                    local status = headers:get(":status")
                    local length = tonumber(headers:get("content-length"))
                    return status == "204" or status == "304" or (length and length <= 65536)
                  end

                  function envoy_on_response(response)
                    local info = response:streamInfo()
                    -- A request that an earlier filter has rejected has no age.
                    local age = tonumber(info:filterState():get("higuma.connection_age")) or 0
                    if age < 30 * 1000 then
                      return
                    end
                    if info:protocol() == "HTTP/2" or is_short(response:headers()) then
                      info:drainConnectionUponCompletion()
                    end
                  end
          - disabled: true
            name: envoy.filters.http.local_ratelimit
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
              statPrefix: rate_limit
          - disabled: true
            name: envoy.filters.http.local_ratelimit.1
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
              statPrefix: rate_limit
          - disabled: true
            name: envoy.filters.http.local_ratelimit.2
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
              statPrefix: rate_limit
          - disabled: true
            name: envoy.filters.http.fault
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.fault.v3.HTTPFault
          - disabled: true
            name: envoy.filters.http.fault.1
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.fault.v3.HTTPFault
          - disabled: true
            name: envoy.filters.http.fault.2
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.fault.v3.HTTPFault
          - disabled: true
            name: envoy.filters.http.fault.3
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.fault.v3.HTTPFault
          - name: envoy.filters.http.lua
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.lua.v3.Lua
              defaultSourceCode:
                inlineString: |
                  local termination_file = os.getenv("HIGUMA_TERMINATION_FILE")
                  local function is_terminating()
                    local file = termination_file and io.open(termination_file)
                    return file and file:close()
                  end
                  function envoy_on_response(response)
                    if response:headers():get("x-higuma-undelivered") or is_terminating() then
                      response:streamInfo():drainConnectionUponCompletion()
                    end
                  end
          - name: envoy.filters.http.router
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
              suppressEnvoyHeaders: true
          httpProtocolOptions:
            acceptHttp10: true
            defaultHostForHttp10: api
            enableTrailers: true
            ignoreHttp11Upgrade:
            - safeRegex:
                regex: (?i)tls/.*|[^stw].*
          localReplyConfig:
            mappers:
            - filter:
                responseFlagFilter:
                  flags:
                  - UF
              headersToAdd:
              - appendAction: OVERWRITE_IF_EXISTS_OR_ADD
                header:
                  key: x-higuma-undelivered
                  value: "true"
          maxRequestHeadersKb: 1152
          originalIpDetectionExtensions:
          - name: envoy.http.original_ip_detection.custom_header
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.http.original_ip_detection.custom_header.v3.CustomHeaderConfig
              headerName: x-higuma-origin
          proxy100Continue: true
          rds:
            configSource:
              ads: {}
              resourceApiVersion: V3
            routeConfigName: inbound:10.0.0.3:8080
          requestHeadersTimeout: 0s
          serverHeaderTransformation: PASS_THROUGH
          setCurrentClientCertDetails:
            uri: true
          statPrefix: localhost_8081
          streamIdleTimeout: 0s
          upgradeConfigs:
          - upgradeType: websocket
          - upgradeType: tcp
          - upgradeType: SPDY/3.1
      name: mtls-0-idle-7200000ms-headers-0ms
      transportSocket:
        name: envoy.transport_sockets.tls
        typedConfig:
          "@type": >-
            type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext
          commonTlsContext:
            combinedValidationContext:
              defaultValidationContext:
                matchTypedSubjectAltNames:
                - matcher:
                    prefix: spiffe://default/
                  sanType: URI
              validationContextSdsSecretConfig:
                name: mesh_ca:secret:default
                sdsConfig:
                  ads: {}
                  resourceApiVersion: V3
            tlsCertificateSdsSecretConfigs:
            - name: identity_cert:secret:default
              sdsConfig:
                ads: {}
                resourceApiVersion: V3
          disableStatefulSessionResumption: true
          disableStatelessSessionResumption: true
          requireClientCertificate: true
    listenerFilters:
    - name: envoy.filters.listener.tls_inspector
      typedConfig:
        "@type": >-
          type.googleapis.com/envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector
    listenerFiltersTimeout: 1s
    name: inbound:10.0.0.3:8080
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
routes:
  "inbound:10.0.0.3:8080":
    name: inbound:10.0.0.3:8080
    requestHeadersToRemove:
    - x-kuma-tags
    - x-higuma-retry-policy
    - x-higuma-health-check
    responseHeadersToRemove:
    - x-higuma-undelivered
    virtualHosts:
    - domains:
      - "*"
      name: api
      routes:
      - match:
          headers:
          - name: ":method"
            stringMatch:
              safeRegex:
                regex: GET|HEAD|OPTIONS|TRACE
          - name: x-higuma-retry-policy
            presentMatch: false
          prefix: /
        route:
          cluster: application|10.0.0.3:8081|http
          retryPolicy:
            numRetries: 2
            retryBackOff:
              baseInterval: 0.005s
            retryOn: refused-stream,reset-before-request,reset
          timeout: 0s
      - match:
          prefix: /
        route:
          cluster: application|10.0.0.3:8081|http
          retryPolicy:
            numRetries: 2
            retryBackOff:
              baseInterval: 0.005s
            retryOn: refused-stream,reset-before-request
          timeout: 0s
      typedPerFilterConfig:
        envoy.filters.http.rbac:
          "@type": type.googleapis.com/envoy.extensions.filters.http.rbac.v3.RBACPerRoute
          rbac:
            rules:
              policies:
                allow-all:
                  permissions:
                  - any: true
                  principals:
                  - any: true
secrets:
- identity_cert:secret:default
- mesh_ca:secret:default
