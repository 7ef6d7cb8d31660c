problems:
- "ExternalService db of mesh default: gets calls again whenever a caller has no Dataplane of its service, as while those or their ingress restart: delete it if the service has moved into the mesh for all zones"
- "ExternalService cache of mesh default: must not be deleted yet: a load balancing strategy keeps some callers from the zones of the Dataplanes that replace it"
clusters:
  cache:
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
      updateMergeWindow: 0s
    connectTimeout: 5s
    loadAssignment:
      clusterName: cache
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "192.0.2.1"
                portValue: 6379
    name: cache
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
    type: STATIC
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 11
        keepaliveTime: 30
  db:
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
    name: db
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
                  exact: spiffe://default/db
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
        sni: db{mesh=default}
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxRequestsPerConnection: 100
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
endpoints:
  db:
    clusterName: db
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
            value: plaintext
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
        name: outbound:db
      name: plaintext
    name: outbound:127.0.0.1:9001
    trafficDirection: OUTBOUND
  "outbound:127.0.0.1:9002":
    address:
      socketAddress:
        address: "127.0.0.1"
        portValue: 9002
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: plaintext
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
        name: outbound:cache
      name: plaintext
    name: outbound:127.0.0.1:9002
    trafficDirection: OUTBOUND
filters:
  "outbound:cache":
    name: outbound:cache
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
      cluster: cache
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: cache
  "outbound:db":
    name: outbound:db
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
      backoffOptions:
        baseInterval: 0.250s
        maxInterval: 1s
      cluster: db
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: db
secrets:
- identity_cert:secret:default
- mesh_ca:secret:default
