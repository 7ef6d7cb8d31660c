clusters:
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
  "inbound:passthrough:ipv4":
    altStatName: inbound_passthrough_ipv4
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    connectTimeout: 10s
    lbPolicy: CLUSTER_PROVIDED
    name: inbound:passthrough:ipv4
    type: ORIGINAL_DST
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
        keepaliveProbes: 11
        keepaliveTime: 30
  "outbound:passthrough:host":
    altStatName: outbound_passthrough_host
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    clusterType:
      name: envoy.clusters.dynamic_forward_proxy
      typedConfig:
        "@type": >-
          type.googleapis.com/envoy.extensions.clusters.dynamic_forward_proxy.v3.ClusterConfig
        dnsCacheConfig:
          dnsLookupFamily: V4_PREFERRED
          dnsRefreshRate: 5s
          hostTtl: 2s
          maxHosts: 16384
          name: outbound:passthrough:host
    connectTimeout: 10s
    lbPolicy: CLUSTER_PROVIDED
    name: outbound:passthrough:host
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
  pay:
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
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
      updateMergeWindow: 0s
    connectTimeout: 5s
    loadAssignment:
      clusterName: pay
      endpoints:
      - lbEndpoints:
        - endpoint:
            address:
              socketAddress:
                address: pay.example.com
                portValue: 80
    name: pay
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
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 30
        keepaliveProbes: 11
        keepaliveTime: 30
    waitForWarmOnInit: false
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
            value: inbound:passthrough:ipv4
    filterChains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: inbound:passthrough:ipv4
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: inbound_passthrough_ipv4
      name: inbound:passthrough:ipv4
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
        name: inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy
      name: plaintext
    name: inbound:10.0.0.1:8080
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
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
            andMatcher:
              predicate:
              - singlePredicate:
                  customMatch:
                    name: envoy.matching.matchers.ip
                    typedConfig:
                      "@type": type.googleapis.com/envoy.extensions.matching.input_matchers.ip.v3.Ip
                      cidrRanges:
                      - addressPrefix: "240.1.0.1"
                        prefixLen: 32
                      statPrefix: passthrough
                  input:
                    name: input
                    typedConfig:
                      "@type": >-
                        type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationIPInput
              - singlePredicate:
                  input:
                    name: input
                    typedConfig:
                      "@type": >-
                        type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.DestinationPortInput
                  valueMatch:
                    exact: "80"
        - onMatch:
            action:
              name: chain
              typedConfig:
                "@type": type.googleapis.com/google.protobuf.StringValue
                value: outbound:passthrough:host:pay.example.com
          predicate:
            singlePredicate:
              customMatch:
                name: envoy.matching.matchers.ip
                typedConfig:
                  "@type": type.googleapis.com/envoy.extensions.matching.input_matchers.ip.v3.Ip
                  cidrRanges:
                  - addressPrefix: "240.1.0.1"
                    prefixLen: 32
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
      - name: envoy.filters.network.set_filter_state
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.set_filter_state.v3.Config
          onNewConnection:
          - formatString:
              textFormatSource:
                inlineString: "%CEL(request.time.getSeconds() / 10 in [0, 2, 4] ? 'pay.example.com' : 'PAY.EXAMPLE.COM')%"
            objectKey: envoy.upstream.dynamic_host
          - formatString:
              textFormatSource:
                inlineString: "%DOWNSTREAM_LOCAL_PORT%"
            objectKey: envoy.upstream.dynamic_port
      - name: envoy.filters.network.sni_dynamic_forward_proxy
        typedConfig:
          "@type": >-
            type.googleapis.com/envoy.extensions.filters.network.sni_dynamic_forward_proxy.v3.FilterConfig
          dnsCacheConfig:
            dnsLookupFamily: V4_PREFERRED
            dnsRefreshRate: 5s
            hostTtl: 2s
            maxHosts: 16384
            name: outbound:passthrough:host
          portValue: 443
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: outbound:passthrough:host
          idleTimeout: 0s
          maxConnectAttempts: 1
          statPrefix: outbound_passthrough_host
      name: outbound:passthrough:host:pay.example.com
    name: outbound:127.0.0.1:15001
    trafficDirection: OUTBOUND
    useOriginalDst: true
  "outbound:240.1.0.1:80":
    address:
      socketAddress:
        address: "240.1.0.1"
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
        name: outbound:pay
      name: plaintext
    name: outbound:240.1.0.1:80
    trafficDirection: OUTBOUND
filters:
  "inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy":
    name: inbound:10.0.0.1:8080|envoy.filters.network.tcp_proxy
    typedConfig:
      "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
      cluster: application|10.0.0.1:8080|tcp
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: application_10_0_0_1_8080_tcp
  "outbound:pay":
    name: outbound:pay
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
      cluster: pay
      idleTimeout: 0s
      maxConnectAttempts: 5
      statPrefix: pay
hostnames:
- pay.example.com
