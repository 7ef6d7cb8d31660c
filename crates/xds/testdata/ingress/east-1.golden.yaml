clusters:
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}":
    altStatName: default_api_e0476fed69268f5d17c3ead158641afc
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
    name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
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
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}":
    altStatName: default_api_494f37038012553ded662d123085d5b9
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
  "api{mesh=default,team=a,version=v2}":
    altStatName: default_api_38615cfea24579dfc53c7d02731875d7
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
    name: api{mesh=default,team=a,version=v2}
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
  "api{mesh=default,team=a}":
    altStatName: default_api_a0028da24b6e33e2243f95fcd65fb640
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
    name: api{mesh=default,team=a}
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
    altStatName: default_api_63acdb7eb64af305282f9beb816b942a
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
  "db{kuma.io/protocol=tcp,kuma.io/zone=east,mesh=default}":
    altStatName: default_db_bf88089b9684673422875b4c511b1d04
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
    name: db{kuma.io/protocol=tcp,kuma.io/zone=east,mesh=default}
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
  "db{kuma.io/protocol=tcp,mesh=default}":
    altStatName: default_db_8a3ff6650b9260b2857b6e745030e2f8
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
    name: db{kuma.io/protocol=tcp,mesh=default}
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
endpoints:
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}":
    clusterName: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}":
    clusterName: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,version=v1}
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
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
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
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,team=a,version=v2}":
    clusterName: api{mesh=default,team=a,version=v2}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "api{mesh=default,team=a}":
    clusterName: api{mesh=default,team=a}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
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
      locality:
        zone: east
  "api{mesh=default,version=v2}":
    clusterName: api{mesh=default,version=v2}
    endpoints:
    - lbEndpoints:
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
              address: "10.0.0.2"
              portValue: 8080
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 8080
      locality:
        zone: east
  "db{kuma.io/protocol=tcp,kuma.io/zone=east,mesh=default}":
    clusterName: db{kuma.io/protocol=tcp,kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 5432
      locality:
        zone: east
  "db{kuma.io/protocol=tcp,mesh=default}":
    clusterName: db{kuma.io/protocol=tcp,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
              portValue: 5432
      locality:
        zone: east
  "db{kuma.io/zone=east,mesh=default}":
    clusterName: db{kuma.io/zone=east,mesh=default}
    endpoints:
    - lbEndpoints:
      - endpoint:
          address:
            socketAddress:
              address: "10.0.0.3"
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
              address: "10.0.0.3"
              portValue: 5432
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
                                exact: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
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
                                exact: api{mesh=default,team=a,version=v2}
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
                                exact: api{mesh=default,team=a}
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
                                value: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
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
                                    (?:.\x00)?api\{(?:kuma\.io/protocol=http,)?(?:kuma\.io/zone=east,)?mesh=default(?:,team=a)?(?:,version=v2)?\}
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
          cluster: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
          idleTimeout: 0s
          maxConnectAttempts: 12
          statPrefix: ingress
      name: api{kuma.io/protocol=http,kuma.io/zone=east,mesh=default,team=a,version=v2}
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
    kuma.io/service: api
    kuma.io/zone: east
    team: a
    version: v2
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
- tags:
    kuma.io/protocol: tcp
    kuma.io/service: db
    kuma.io/zone: east
  instances: 1
  mesh: default
  ports:
  - 5433
