problems:
- "ExternalService db of mesh default: gets calls again whenever a caller has no Dataplane of its service, as while those or their ingress restart: delete it if the service has moved into the mesh for all zones"
clusters:
  "application|127.0.0.1:5432|tcp":
    altStatName: localhost_5432
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    loadAssignment:
      clusterName: application|127.0.0.1:5432|tcp
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "127.0.0.1"
                portValue: 5432
    name: application|127.0.0.1:5432|tcp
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
              - matcher:
                  exact: spiffe://default/zone-proxy/egress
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
              address: "10.0.0.1"
              portValue: 5432
        loadBalancingWeight: 1
      locality:
        zone: east
    policy:
      overprovisioningFactor: 200
listeners:
  "inbound:10.0.0.1:5432":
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
        portValue: 5432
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
        name: inbound:10.0.0.1:5432|envoy.filters.network.rbac
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
        name: inbound:10.0.0.1:5432|envoy.filters.network.set_filter_state
      - configDiscovery:
          configSource:
            ads: {}
            initialFetchTimeout: 0s
            resourceApiVersion: V3
          typeUrls:
          - type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
        name: inbound:10.0.0.1:5432|envoy.filters.network.tcp_proxy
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
    name: inbound:10.0.0.1:5432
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
filters:
  "inbound:10.0.0.1:5432|envoy.filters.network.rbac":
    name: inbound:10.0.0.1:5432|envoy.filters.network.rbac
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.rbac.v3.RBAC
      rules:
        policies:
          MeshTrafficPermission:
            permissions:
            - any: true
            principals:
            - any: true
      statPrefix: inbound_10_0_0_1_5432.
  "inbound:10.0.0.1:5432|envoy.filters.network.set_filter_state":
    name: inbound:10.0.0.1:5432|envoy.filters.network.set_filter_state
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
  "inbound:10.0.0.1:5432|envoy.filters.network.tcp_proxy":
    name: inbound:10.0.0.1:5432|envoy.filters.network.tcp_proxy
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
      cluster: application|127.0.0.1:5432|tcp
      idleTimeout: 0s
      maxConnectAttempts: 5
      maxEarlyDataBytes: 0
      statPrefix: application_127_0_0_1_5432_tcp
      upstreamConnectMode: ON_DOWNSTREAM_TLS_HANDSHAKE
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
