clusters:
  api:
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
    name: api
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
        sni: api{mesh=default}
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxRequestsPerConnection: 100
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
  "application|10.0.0.1:8081|tcp":
    altStatName: localhost_8081
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    loadAssignment:
      clusterName: application|10.0.0.1:8081|tcp
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "10.0.0.1"
                portValue: 8081
    name: application|10.0.0.1:8081|tcp
    type: STATIC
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
  "opentelemetry|otel.example.com:4317":
    altStatName: opentelemetry_otel_example_com_4317
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    clusterType:
      name: envoy.cluster.dns
      typedConfig:
        "@type": type.googleapis.com/envoy.extensions.clusters.dns.v3.DnsCluster
        dnsFailureRefreshRate:
          baseInterval: 0.250s
          maxInterval: 1s
        dnsLookupFamily: V4_PREFERRED
    connectTimeout: 5s
    loadAssignment:
      clusterName: opentelemetry|otel.example.com:4317
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: otel.example.com
                portValue: 4317
            hostname: otel.example.com:4317
    name: opentelemetry|otel.example.com:4317
    perConnectionBufferLimitBytes: 32768
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          idleTimeout: 3600s
          maxHeadersCount: 1000
          maxRequestsPerConnection: 4000
          maxResponseHeadersKb: 1024
        explicitHttpConfig:
          http2ProtocolOptions:
            allowConnect: true
            initialConnectionWindowSize: 2147483647
            initialStreamWindowSize: 2097152
            maxHeaderFieldSizeKb: 256
            maxOutboundControlFrames: 5000
            maxOutboundFrames: 1000000
            overrideStreamErrorOnInvalidHttpMessage: true
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
    waitForWarmOnInit: false
endpoints:
  api:
    clusterName: api
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "192.168.1.1"
              portValue: 10001
        loadBalancingWeight: 1
      locality:
        zone: west
listeners:
  "inbound:10.0.0.1:8080":
    accessLog:
    - filter:
        orFilter:
          filters:
          - responseFlagFilter: {}
          - extensionFilter:
              name: envoy.access_loggers.extension_filters.cel
              typedConfig:
                "@type": >-
                  type.googleapis.com/envoy.extensions.access_loggers.filters.cel.v3.ExpressionFilter
                expression: connection.termination_details.startsWith('rbac_access_denied')
      name: envoy.access_loggers.stderr
      typedConfig:
        "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
        logFormat:
          textFormatSource:
            inlineString: |
              [call][in] %RESPONSE_FLAGS%	%RESPONSE_CODE%	%RESPONSE_CODE_DETAILS%%CONNECTION_TERMINATION_DETAILS%	%UPSTREAM_CLUSTER_RAW%	%UPSTREAM_HOST%	%UPSTREAM_TRANSPORT_FAILURE_REASON%	%DOWNSTREAM_PEER_URI_SAN%	%DOWNSTREAM_LOCAL_ADDRESS%
    address:
      socketAddress:
        address: "10.0.0.1"
        portValue: 8080
    continueOnListenerFiltersTimeout: true
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: mtls-0
    filterChains:
    - filters:
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
        name: inbound:10.0.0.1:8080|envoy.filters.network.rbac
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
        name: inbound:10.0.0.1:8080|envoy.filters.network.set_filter_state
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
        name: inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy
      name: mtls-0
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
    name: inbound:10.0.0.1:8080
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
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
          - name: envoy.access_loggers.file
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
              logFormat:
                jsonFormat:
                  f_bytes: "%BYTES_SENT%"
                  f_host: "%UPSTREAM_HOST%"
                  f_mesh: default
                  f_path: "%PATH%"
                  f_status: "%RESPONSE_CODE%"
                  f_time: "%START_TIME%"
              path: /dev/stdout
          - name: envoy.access_loggers.open_telemetry
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.access_loggers.open_telemetry.v3.OpenTelemetryAccessLogConfig
              attributes: {}
              body:
                stringValue: web
              commonConfig:
                grpcService:
                  envoyGrpc:
                    authority: otel.example.com:4317
                    clusterName: opentelemetry|otel.example.com:4317
                logName: MeshAccessLog
                transportApiVersion: V3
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
          cluster: api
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
          cluster: api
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
filters:
  "inbound:10.0.0.1:8080|envoy.filters.network.rbac":
    name: inbound:10.0.0.1:8080|envoy.filters.network.rbac
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
      rules: {}
      statPrefix: inbound_10_0_0_1_8080.
  "inbound:10.0.0.1:8080|envoy.filters.network.set_filter_state":
    name: inbound:10.0.0.1:8080|envoy.filters.network.set_filter_state
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
      onDownstreamTlsHandshake:
      - factoryKey: envoy.string
        formatString:
          textFormatSource:
            inlineString: ",%DOWNSTREAM_PEER_URI_SAN%,"
        objectKey: higuma_uris
      - formatString:
          formatters:
          - name: envoy.formatter.cel
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.formatter.cel.v3.Cel
              celConfig:
                enableStringConversion: true
          omitEmptyValues: true
          textFormatSource:
            inlineString: "%CEL(false?'':'no-backend|')%"
        objectKey: envoy.tcp_proxy.cluster
        skipIfEmpty: true
  "inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy":
    name: inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
      accessLog:
      - filter:
          extensionFilter:
            name: envoy.access_loggers.extension_filters.cel
            typedConfig:
              "@type": >-
                type.googleapis.com/envoy.extensions.access_loggers.filters.cel.v3.ExpressionFilter
              expression: connection.uri_san_peer_certificate == 'spiffe://default/api'
        name: envoy.access_loggers.file
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.access_loggers.file.v3.FileAccessLog
          logFormat:
            jsonFormat:
              address: logs.example.com:5140
              message: |
                [%START_TIME%] %RESPONSE_FLAGS% default %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%(unknown)->%UPSTREAM_HOST%(web) took %DURATION%ms, sent %BYTES_SENT% bytes, received: %BYTES_RECEIVED% bytes
          path: /proc/self/fd/0
      cluster: application|10.0.0.1:8081|tcp
      idleTimeout: 0s
      maxConnectAttempts: 5
      maxEarlyDataBytes: 0
      statPrefix: application_10_0_0_1_8081_tcp
      upstreamConnectMode: ON_DOWNSTREAM_TLS_HANDSHAKE
secrets:
- identity_cert:secret:default
- mesh_ca:secret:default
