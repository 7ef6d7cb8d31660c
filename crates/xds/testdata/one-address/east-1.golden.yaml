problems:
- "Dataplane api-2 of mesh default: address 10.0.0.2:8080 of service \"api\" is also used by Dataplane api-1 of mesh default; one of them receives no traffic"
clusters:
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}":
    altStatName: default_api_f2f65c898dfa49a97d55ea50f9950b71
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
    name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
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
    altStatName: default_api_9fd4ea5572dca227041b10e25ce16472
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
    altStatName: default_api_f4c4383285eb46ad6021403ac29e6862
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
    altStatName: default_api_ee4984f4b622f78e0fd9b32028eef272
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
  "api{mesh=default,version=v2}":
    altStatName: default_api_1f0afdb26e84988781a38d1ad741a50e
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
    name: api{mesh=default,version=v2}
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
    altStatName: default_api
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
  "web{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}":
    altStatName: default_web_9fd4ea5572dca227041b10e25ce16472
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
    name: web{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}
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
  "web{kuma.io/protocol=http,mesh=default}":
    altStatName: default_web_f4c4383285eb46ad6021403ac29e6862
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
    name: web{kuma.io/protocol=http,mesh=default}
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
  "web{kuma.io/zone=east,mesh=default}":
    altStatName: default_web_ee4984f4b622f78e0fd9b32028eef272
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
    name: web{kuma.io/zone=east,mesh=default}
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
  "web{mesh=default}":
    altStatName: default_web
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
    name: web{mesh=default}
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
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}":
    clusterName: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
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
              address: "10.0.0.2"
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
              address: "10.0.0.2"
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
              address: "10.0.0.2"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,version=v2}":
    clusterName: api{mesh=default,version=v2}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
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
              address: "10.0.0.2"
              portValue: 8080
      locality:
        zone: east
  "web{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}":
    clusterName: web{kuma.io/protocol=http,kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.1"
              portValue: 8080
      locality:
        zone: east
  "web{kuma.io/protocol=http,mesh=default}":
    clusterName: web{kuma.io/protocol=http,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.1"
              portValue: 8080
      locality:
        zone: east
  "web{kuma.io/zone=east,mesh=default}":
    clusterName: web{kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.1"
              portValue: 8080
      locality:
        zone: east
  "web{mesh=default}":
    clusterName: web{mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.1"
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
                                exact: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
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
                                exact: api{mesh=default,version=v2}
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
                                value: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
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
                                    (?:.\x00)?api\{(?:kuma\.io/protocol=http,)?(?:kuma\.io/zone=east,)?mesh=default(?:,version=v2)?\}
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
          cluster: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
          idleTimeout: 0s
          maxConnectAttempts: 12
          statPrefix: ingress
      name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v2}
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
    kuma.io/service: api
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 8081
- tags:
    kuma.io/protocol: http
    kuma.io/service: api
    kuma.io/zone: east
    version: v2
  instances: 1
  mesh: default
  ports:
  - 8081
- tags:
    kuma.io/protocol: http
    kuma.io/service: web
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 8081
