clusters:
  api|63acdb7eb64af305282f9beb816b942a:
    altStatName: api_63acdb7eb64af305282f9beb816b942a
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 5s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    name: api|63acdb7eb64af305282f9beb816b942a
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveGatewayFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 100
      enforcingConsecutiveLocalOriginFailure: 0
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
    perConnectionBufferLimitBytes: 32768
    transportSocket:
      name: envoy.transport_sockets.tls
      typedConfig:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        commonTlsContext:
          alpnProtocols:
          - kuma
          combinedValidationContext:
            defaultValidationContext:
              matchTypedSubjectAltNames:
              - matcher:
                  exact: spiffe://default/api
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
        maxSessionKeys: 0
        sni: api{mesh=default,version=v1}
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxRequestsPerConnection: 4000
          maxResponseHeadersKb: 1024
        explicitHttpConfig:
          http2ProtocolOptions:
            allowConnect: true
            connectionKeepalive:
              interval: 3s
              timeout: 7s
            initialConnectionWindowSize: 2147483647
            initialStreamWindowSize: 2097152
            maxHeaderFieldSizeKb: 256
            maxOutboundControlFrames: 5000
            maxOutboundFrames: 1000000
            overrideStreamErrorOnInvalidHttpMessage: true
        outlierDetection:
          errorMatcher:
            notMatch:
              anyMatch: true
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
endpoints:
  api|63acdb7eb64af305282f9beb816b942a:
    clusterName: api|63acdb7eb64af305282f9beb816b942a
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
        loadBalancingWeight: 1
      locality:
        zone: east
listeners:
  "outbound:127.0.0.1:9001":
    address:
      socketAddress:
        address: "127.0.0.1"
        portValue: 9001
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: plaintext-idle-3600000ms-headers-0ms
    filterChains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typedConfig:
          "@type": >-
            type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          accessLog:
          - filter:
              responseFlagFilter:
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
            name: envoy.access_loggers.stderr
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
              logFormat:
                textFormatSource:
                  inlineString: |
                    [call][out] %RESPONSE_FLAGS%	%RESPONSE_CODE%	%RESPONSE_CODE_DETAILS%%CONNECTION_TERMINATION_DETAILS%	%UPSTREAM_CLUSTER_RAW%	%UPSTREAM_HOST%	%UPSTREAM_TRANSPORT_FAILURE_REASON%	%DOWNSTREAM_PEER_URI_SAN%	%DOWNSTREAM_LOCAL_ADDRESS%
          commonHttpProtocolOptions:
            idleTimeout: 3600s
            maxHeadersCount: 1000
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
          - name: higuma.timeouts
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.filters.http.header_mutation.v3.HeaderMutation
              mutations:
                requestMutations:
                - append:
                    appendAction: OVERWRITE_IF_EXISTS_OR_ADD
                    header:
                      key: x-envoy-upstream-rq-timeout-alt-response
                      value: "true"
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
            - body:
                inlineString: upstream request timeout
              filter:
                responseFlagFilter:
                  flags:
                  - UT
              statusCode: 504
          maxRequestHeadersKb: 1024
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
            routeConfigName: outbound:api
          requestHeadersTimeout: 0s
          serverHeaderTransformation: PASS_THROUGH
          statPrefix: api
          streamIdleTimeout: 0s
          upgradeConfigs:
          - upgradeType: websocket
          - upgradeType: tcp
          - upgradeType: SPDY/3.1
      name: plaintext-idle-3600000ms-headers-0ms
    name: outbound:127.0.0.1:9001
    perConnectionBufferLimitBytes: 131072
    trafficDirection: OUTBOUND
routes:
  "outbound:api":
    name: outbound:api
    requestHeadersToRemove:
    - x-higuma-health-check
    responseHeadersToRemove:
    - x-higuma-undelivered
    virtualHosts:
    - domains:
      - "*"
      name: api
      routes:
      - directResponse:
          status: 400
        match:
          headers:
          - name: ":authority"
            stringMatch:
              safeRegex:
                regex: "|.*@.*"
          prefix: /
        name: invalid-host
      - match:
          headers:
          - name: ":method"
            stringMatch:
              safeRegex:
                regex: GET|HEAD|OPTIONS|TRACE
          prefix: /
        requestBodyBufferLimit: "4194304"
        route:
          cluster: api|63acdb7eb64af305282f9beb816b942a
          retryPolicy:
            hostSelectionRetryMaxAttempts: "5"
            numRetries: 5
            retriableHeaders:
            - name: x-higuma-undelivered
              presentMatch: true
            retryBackOff:
              baseInterval: 0.050s
              maxInterval: 1s
            retryHostPredicate:
            - name: envoy.retry_host_predicates.previous_hosts
              typedConfig:
                "@type": >-
                  type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
            retryOn: connect-failure,refused-stream,reset-before-request,retriable-headers,reset
            retryPriority:
              name: envoy.retry_priorities.previous_priorities
              typedConfig:
                "@type": >-
                  type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig
                updateFrequency: 5
          timeout: 0s
      - match:
          prefix: /
        requestBodyBufferLimit: "4194304"
        route:
          cluster: api|63acdb7eb64af305282f9beb816b942a
          retryPolicy:
            hostSelectionRetryMaxAttempts: "5"
            numRetries: 5
            retriableHeaders:
            - name: x-higuma-undelivered
              presentMatch: true
            retryBackOff:
              baseInterval: 0.050s
              maxInterval: 1s
            retryHostPredicate:
            - name: envoy.retry_host_predicates.previous_hosts
              typedConfig:
                "@type": >-
                  type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
            retryOn: connect-failure,refused-stream,reset-before-request,retriable-headers
            retryPriority:
              name: envoy.retry_priorities.previous_priorities
              typedConfig:
                "@type": >-
                  type.googleapis.com/envoy.extensions.retry.priority.previous_priorities.v3.PreviousPrioritiesConfig
                updateFrequency: 5
          timeout: 0s
secrets:
- identity_cert:secret:default
- mesh_ca:secret:default
