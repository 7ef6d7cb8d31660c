problems:
- "ZoneIngress east-1: not used to reach zone east: advertisedAddress and advertisedPort are required"
clusters:
  a601e0c00295a9fbe.backend.8080.default.ms:
    altStatName: default_MeshService_backend_east_8080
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
    name: a601e0c00295a9fbe.backend.8080.default.ms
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
  a640d66c467bd061c.any.8080.default.mzms:
    altStatName: default_MeshMultiZoneService_any_8080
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
    name: a640d66c467bd061c.any.8080.default.mzms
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
  "db{kuma.io/zone=east,mesh=default}":
    altStatName: default_db_ee4984f4b622f78e0fd9b32028eef272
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
    name: db{kuma.io/zone=east,mesh=default}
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
  "db{mesh=default}":
    altStatName: default_db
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
    name: db{mesh=default}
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
  a601e0c00295a9fbe.backend.8080.default.ms:
    clusterName: a601e0c00295a9fbe.backend.8080.default.ms
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8000
      locality:
        zone: east
  a640d66c467bd061c.any.8080.default.mzms:
    clusterName: a640d66c467bd061c.any.8080.default.mzms
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 8000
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
              portValue: 8000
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
              portValue: 8000
      locality:
        zone: east
  "db{kuma.io/zone=east,mesh=default}":
    clusterName: db{kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 5432
      locality:
        zone: east
  "db{mesh=default}":
    clusterName: db{mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.2"
              portValue: 5432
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
  "inbound:10.0.0.9:10001":
    address:
      socketAddress:
        address: "10.0.0.9"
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
    name: inbound:10.0.0.9:10001
    tcpKeepalive:
      keepaliveInterval: 30
      keepaliveProbes: 11
      keepaliveTime: 30
    trafficDirection: INBOUND
availableServices:
- tags:
    kuma.io/service: api
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 80
- tags:
    kuma.io/service: db
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 5433
- tags:
    kuma.io/service: web
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 8080
