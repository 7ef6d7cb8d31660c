clusters:
  api_shop_svc_80:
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
    name: api_shop_svc_80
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
                  exact: spiffe://default/api_shop_svc_80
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
        sni: api_shop_svc_80{mesh=default}
    transportSocketMatches:
    - match:
        proxy: none
      name: unmeshed
      transportSocket:
        name: envoy.transport_sockets.raw_buffer
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          idleTimeout: 3600s
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxResponseHeadersKb: 1024
        explicitHttpConfig:
          httpProtocolOptions:
            enableTrailers: true
        outlierDetection:
          errorMatcher:
            notMatch:
              anyMatch: true
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "application|10.0.0.1:8080|tcp":
    altStatName: localhost_8080
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    loadAssignment:
      clusterName: application|10.0.0.1:8080|tcp
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: "10.0.0.1"
                portValue: 8080
    name: application|10.0.0.1:8080|tcp
    type: STATIC
    upstreamBindConfig:
      socketOptions:
      - intValue: "1"
        level: "6"
        name: "1"
      sourceAddress:
        address: "127.0.0.6"
        portValue: 0
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 4
        keepaliveTime: 300
  "direct_access:|pods":
    altStatName: direct_access__pods
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    lbPolicy: CLUSTER_PROVIDED
    name: direct_access:|pods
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
        maxSessionKeys: 0
    type: ORIGINAL_DST
    upstreamBindConfig:
      socketOptions:
      - intValue: "1"
        level: "6"
        name: "1"
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 11
        keepaliveTime: 30
  left_other_svc_80:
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
    connectionPoolPerDownstreamConnection: true
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    name: left_other_svc_80
    outlierDetection:
      alwaysEjectOneHost: false
      baseEjectionTime: 30s
      consecutive5xx: 3
      enforcingConsecutive5xx: 100
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 0
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 10s
      maxEjectionPercent: 10
      maxEjectionTime: 300s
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
                  exact: spiffe://default/left_other_svc_80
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
        sni: left_other_svc_80{mesh=default}
    transportSocketMatches:
    - match:
        proxy: none
      name: unmeshed
      transportSocket:
        name: envoy.transport_sockets.raw_buffer
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.raw_buffer.v3.RawBuffer
    type: EDS
    typedExtensionProtocolOptions:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        commonHttpProtocolOptions:
          idleTimeout: 0.500s
          maxConnectionDuration: 10s
          maxHeadersCount: 1000
          maxResponseHeadersKb: 1024
        explicitHttpConfig:
          httpProtocolOptions:
            enableTrailers: true
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "outbound:passthrough:ipv4":
    altStatName: outbound_passthrough_ipv4
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    lbPolicy: CLUSTER_PROVIDED
    name: outbound:passthrough:ipv4
    type: ORIGINAL_DST
    upstreamBindConfig:
      socketOptions:
      - intValue: "1"
        level: "6"
        name: "1"
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 11
        keepaliveTime: 30
endpoints:
  api_shop_svc_80:
    clusterName: api_shop_svc_80
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.1"
              portValue: 8080
        loadBalancingWeight: 1
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
        loadBalancingWeight: 1
        metadata:
          filterMetadata:
            envoy.transport_socket_match:
              proxy: none
      locality:
        zone: east
  left_other_svc_80:
    clusterName: left_other_svc_80
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.96.0.3"
              portValue: 80
        loadBalancingWeight: 1
        metadata:
          filterMetadata:
            envoy.transport_socket_match:
              proxy: none
      locality:
        zone: east
listeners:
  "inbound:0.0.0.0:15006":
    address:
      socketAddress:
        address: "0.0.0.0"
        portValue: 15006
    filterChainMatcher:
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: UndeclaredPort
    filterChains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          accessLog:
          - name: envoy.access_loggers.stderr
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
              logFormat:
                textFormatSource:
                  inlineString: |
                    [call][in] -	-	undeclared_port	-	-	-	-	%DOWNSTREAM_LOCAL_ADDRESS%
          cluster: no-backend|
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: no-backend_
      name: UndeclaredPort
    name: inbound:0.0.0.0:15006
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
    useOriginalDst: true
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
    bindToPort: false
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
  "outbound:10.96.0.2:80":
    address:
      socketAddress:
        address: "10.96.0.2"
        portValue: 80
    bindToPort: false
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
        name: outbound:api_shop_svc_80
      name: plaintext
    name: outbound:10.96.0.2:80
    trafficDirection: OUTBOUND
  "outbound:10.96.0.3:80":
    address:
      socketAddress:
        address: "10.96.0.3"
        portValue: 80
    bindToPort: false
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
        name: outbound:left_other_svc_80
      name: plaintext
    name: outbound:10.96.0.3:80
    trafficDirection: OUTBOUND
  "outbound:127.0.0.1:15001":
    address:
      socketAddress:
        address: "127.0.0.1"
        portValue: 15001
    filterChainMatcher:
      matcherList:
        matchers:
        - onMatch:
            action:
              name: chain
              typedConfig:
                "@type": type.googleapis.com/google.protobuf.StringValue
                value: NotReachable
          predicate:
            singlePredicate:
              customMatch:
                name: envoy.matching.matchers.ip
                typedConfig:
                  "@type": type.googleapis.com/envoy.extensions.matching.input_matchers.ip.v3.Ip
                  cidrRanges:
                  - addressPrefix: "240.0.0.0"
                    prefixLen: 4
                  statPrefix: passthrough
              input:
                name: input
                typedConfig:
                  "@type": >-
                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationIPInput
        - onMatch:
            action:
              name: chain
              typedConfig:
                "@type": type.googleapis.com/google.protobuf.StringValue
                value: direct_access:|pods
          predicate:
            andMatcher:
              predicate:
              - singlePredicate:
                  customMatch:
                    name: envoy.matching.matchers.ip
                    typedConfig:
                      "@type": type.googleapis.com/envoy.extensions.matching.input_matchers.ip.v3.Ip
                      cidrRanges:
                      - addressPrefix: "10.0.0.5"
                        prefixLen: 32
                      - addressPrefix: "10.0.0.6"
                        prefixLen: 32
                      statPrefix: passthrough
                  input:
                    name: input
                    typedConfig:
                      "@type": >-
                        type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationIPInput
              - orMatcher:
                  predicate:
                  - singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationPortInput
                      valueMatch:
                        exact: "5432"
                  - singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationPortInput
                      valueMatch:
                        exact: "8080"
      onNoMatch:
        action:
          name: chain
          typedConfig:
            "@type": type.googleapis.com/google.protobuf.StringValue
            value: outbound:passthrough:ipv4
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
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: outbound:passthrough:ipv4
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: outbound_passthrough_ipv4
      name: outbound:passthrough:ipv4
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
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          accessLog:
          - name: envoy.access_loggers.stderr
            typedConfig:
              "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
              logFormat:
                textFormatSource:
                  inlineString: |
                    [call][out] -	-	not_reachable	-	-	-	-	%DOWNSTREAM_LOCAL_ADDRESS%
          cluster: no-backend|
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: no-backend_
      name: NotReachable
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
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: direct_access:|pods
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: direct_access__pods
      name: direct_access:|pods
    name: outbound:127.0.0.1:15001
    trafficDirection: OUTBOUND
    useOriginalDst: true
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
      cluster: application|10.0.0.1:8080|tcp
      idleTimeout: 0s
      maxConnectAttempts: 5
      maxEarlyDataBytes: 0
      statPrefix: application_10_0_0_1_8080_tcp
      upstreamConnectMode: ON_DOWNSTREAM_TLS_HANDSHAKE
  "outbound:api_shop_svc_80":
    name: outbound:api_shop_svc_80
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
      cluster: api_shop_svc_80
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: api_shop_svc_80
  "outbound:left_other_svc_80":
    name: outbound:left_other_svc_80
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
      cluster: left_other_svc_80
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: left_other_svc_80
secrets:
- identity_cert:secret:default
- mesh_ca:secret:default
