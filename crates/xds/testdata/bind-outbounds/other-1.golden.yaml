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
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxRequestsPerConnection: 4000
          maxResponseHeadersKb: 1024
        outlierDetection:
          errorMatcher:
            notMatch:
              anyMatch: true
        useDownstreamProtocolConfig:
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
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "application|10.0.0.4:8081|tcp":
    altStatName: localhost_8081
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    loadAssignment:
      clusterName: application|10.0.0.4:8081|tcp
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "10.0.0.4"
                portValue: 8081
    name: application|10.0.0.4:8081|tcp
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
endpoints:
  api:
    clusterName: api
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.4"
              portValue: 8080
        loadBalancingWeight: 1
      locality:
        zone: east
listeners:
  "inbound:10.0.0.4:8080":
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
        address: "10.0.0.4"
        portValue: 8080
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: plaintext
    filterChains:
    - filters:
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
        name: inbound:10.0.0.4:8080|envoy.filters.network.tcp_proxy
      name: plaintext
    name: inbound:10.0.0.4:8080
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
  "outbound:240.1.0.1:80":
    address:
      socketAddress:
        address: "240.1.0.1"
        portValue: 80
    filterChainMatcher:
      matcherList:
        matchers:
        - onMatch:
            matcher:
              onNoMatch:
                action:
                  name: chain
                  typedConfig:
                    "@type": type.googleapis.com/google.protobuf.StringValue
                    value: plaintext
          predicate:
            singlePredicate:
              input:
                name: input
                typedConfig:
                  "@type": >-
                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.SourceTypeInput
              valueMatch:
                exact: local
    filterChains:
    - filters:
      - name: envoy.filters.network.set_filter_state
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
          onNewConnection:
          - factoryKey: envoy.hashable_string
            formatString:
              textFormatSource:
                inlineString: "%CONNECTION_ID%"
            objectKey: higuma.client
            sharedWithUpstream: ONCE
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
        name: outbound:api
      name: plaintext
    name: outbound:240.1.0.1:80
    trafficDirection: OUTBOUND
filters:
  "inbound:10.0.0.4:8080|envoy.filters.network.tcp_proxy":
    name: inbound:10.0.0.4:8080|envoy.filters.network.tcp_proxy
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
      cluster: application|10.0.0.4:8081|tcp
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: application_10_0_0_4_8081_tcp
  "outbound:api":
    name: outbound:api
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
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
      cluster: api
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: api
