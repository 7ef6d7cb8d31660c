problems:
- "Mesh default: service \"api\" has tags that differ only in case, which other zones cannot distinguish (api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1})"
- "Mesh default: default:api|f4c4383285eb46ad6021403ac29e6862 is not exposed to other zones: default:API|f4c4383285eb46ad6021403ac29e6862 has the same SNI, if case is ignored"
- "Mesh default: default:api|ee4984f4b622f78e0fd9b32028eef272 is not exposed to other zones: default:API|ee4984f4b622f78e0fd9b32028eef272 has the same SNI, if case is ignored"
- "Mesh default: service \"api\" has tags that differ only in case, which other zones cannot distinguish (api{mesh=default,version=v1})"
- "Mesh default: default:api is not exposed to other zones: default:API has the same SNI, if case is ignored"
clusters:
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}":
    altStatName: default_api_5e2487c235f0a12305d09e06ad19e9dc
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}":
    altStatName: default_API_9fd4ea5572dca227041b10e25ce16472
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "api{kuma.io/protocol=http,mesh=default}":
    altStatName: default_API_f4c4383285eb46ad6021403ac29e6862
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{kuma.io/protocol=http,mesh=default}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "api{kuma.io/zone=east,mesh=default}":
    altStatName: default_API_ee4984f4b622f78e0fd9b32028eef272
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{kuma.io/zone=east,mesh=default}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "api{mesh=default,version=v1}":
    altStatName: default_api_a15e8de62533d5fe0ffc24a9f44139e9
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{mesh=default,version=v1}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
  "api{mesh=default}":
    altStatName: default_API
    circuitBreakers:
      thresholds:
      - maxConnections: 2147483647
        maxPendingRequests: 2147483647
        maxRequests: 2147483647
        maxRetries: 2147483647
    commonLbConfig:
      healthyPanicThreshold:
        value: 1.0
    connectTimeout: 0.750s
    edsClusterConfig:
      edsConfig:
        ads: {}
        resourceApiVersion: V3
    metadata:
      filterMetadata:
        higuma.mesh/default: {}
    name: api{mesh=default}
    outlierDetection:
      alwaysEjectOneHost: true
      baseEjectionTime: 5s
      consecutiveLocalOriginFailure: 3
      enforcingConsecutive5xx: 0
      enforcingConsecutiveGatewayFailure: 0
      enforcingConsecutiveLocalOriginFailure: 100
      enforcingLocalOriginSuccessRate: 0
      enforcingSuccessRate: 0
      interval: 7s
      maxEjectionPercent: 100
      maxEjectionTime: 30s
      splitExternalLocalOriginErrors: true
    perConnectionBufferLimitBytes: 32768
    type: EDS
    upstreamConnectionOptions:
      tcpKeepalive:
        keepaliveInterval: 2
        keepaliveProbes: 15
        keepaliveTime: 5
endpoints:
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}":
    clusterName: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}":
    clusterName: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.4"
              portValue: 8080
      locality:
        zone: east
  "api{kuma.io/protocol=http,mesh=default}":
    clusterName: api{kuma.io/protocol=http,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.4"
              portValue: 8080
      locality:
        zone: east
  "api{kuma.io/zone=east,mesh=default}":
    clusterName: api{kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.4"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,version=v1}":
    clusterName: api{mesh=default,version=v1}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default}":
    clusterName: api{mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.4"
              portValue: 8080
      locality:
        zone: east
listeners:
  "inbound:10.9.0.1:10001":
    address:
      socketAddress:
        address: "10.9.0.1"
        portValue: 10001
    filterChainMatcher:
      matcherList:
        matchers:
        - onMatch:
            matcher:
              matcherList:
                matchers:
                - onMatch:
                    matcher:
                      matcherList:
                        matchers:
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{kuma.io/protocol=http,mesh=default}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{kuma.io/zone=east,mesh=default}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{mesh=default,version=v1}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: ingress
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                exact: api{mesh=default}
                        - onMatch:
                            action:
                              name: chain
                              typedConfig:
                                "@type": type.googleapis.com/google.protobuf.StringValue
                                value: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
                          predicate:
                            singlePredicate:
                              input:
                                name: input
                                typedConfig:
                                  "@type": >-
                                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                              valueMatch:
                                safeRegex:
                                  googleRe2: {}
                                  regex: >-
                                    (?:.\x00)?api\{(?:kuma\.io/protocol=http,)?(?:kuma\.io/zone=east,)?mesh=default(?:,version=v1)?\}
                  predicate:
                    singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                      valueMatch:
                        prefix: api{
                - onMatch:
                    action:
                      name: chain
                      typedConfig:
                        "@type": type.googleapis.com/google.protobuf.StringValue
                        value: ingress
                  predicate:
                    singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                      valueMatch:
                        suffix: "}"
                - onMatch:
                    action:
                      name: chain
                      typedConfig:
                        "@type": type.googleapis.com/google.protobuf.StringValue
                        value: ingress
                  predicate:
                    singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                      valueMatch:
                        suffix: .ms
                - onMatch:
                    action:
                      name: chain
                      typedConfig:
                        "@type": type.googleapis.com/google.protobuf.StringValue
                        value: ingress
                  predicate:
                    singlePredicate:
                      input:
                        name: input
                        typedConfig:
                          "@type": >-
                            type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ServerNameInput
                      valueMatch:
                        suffix: .mzms
          predicate:
            singlePredicate:
              input:
                name: input
                typedConfig:
                  "@type": >-
                    type.googleapis.com/envoy.extensions.matching.common_inputs.network.v3.ApplicationProtocolInput
              valueMatch:
                contains: "'kuma'"
    filterChains:
    - filters:
      - name: envoy.filters.network.sni_cluster
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.sni_cluster.v3.SniCluster
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: unknown-sni
          idleTimeout: 0s
          maxConnectAttempts: 12
          statPrefix: ingress
      name: ingress
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typedConfig:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          cluster: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
          idleTimeout: 0s
          maxConnectAttempts: 12
          statPrefix: ingress
      name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
    listenerFilters:
    - name: envoy.filters.listener.tls_inspector
      typedConfig:
        "@type": >-
          type.googleapis.com/envoy.extensions.filters.listener.tls_inspector.v3.TlsInspector
    name: inbound:10.9.0.1:10001
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
availableServices:
- tags:
    kuma.io/protocol: http
    kuma.io/service: API
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 8081
- tags:
    kuma.io/protocol: http
    kuma.io/service: api
    kuma.io/zone: east
    version: V1
  instances: 1
  mesh: default
  ports:
  - 8081
- tags:
    kuma.io/protocol: http
    kuma.io/service: api
    kuma.io/zone: east
    version: v1
  instances: 1
  mesh: default
  ports:
  - 8081
