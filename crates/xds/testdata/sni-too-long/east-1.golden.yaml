problems:
- "Mesh default: service \"api\" is not exposed to other zones with 6 of its tags: the SNI would exceed 255 bytes; use shorter or fewer tags"
clusters:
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
  "api{mesh=default,t0=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    altStatName: default_api_a3121c9196a604729e0cf12228b81a2a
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
    name: >-
      api{mesh=default,t0=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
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
  "api{mesh=default,t1=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    altStatName: default_api_bd07fcec5937181337d45d3a302c3259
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
    name: >-
      api{mesh=default,t1=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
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
  "api{mesh=default,t2=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    altStatName: default_api_79a6d5089c49792d198d747154f9ebc4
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
    name: >-
      api{mesh=default,t2=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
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
  "api{mesh=default,t3=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    altStatName: default_api_b506eeaaf99053a698d3ec8dfe645c35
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
    name: >-
      api{mesh=default,t3=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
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
  "api{mesh=default,t0=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    clusterName: >-
      api{mesh=default,t0=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,t1=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    clusterName: >-
      api{mesh=default,t1=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,t2=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    clusterName: >-
      api{mesh=default,t2=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,t3=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}":
    clusterName: >-
      api{mesh=default,t3=xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx}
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
    t0: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx
    t1: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx
    t2: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx
    t3: xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx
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
