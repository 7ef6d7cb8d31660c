problems:
- "ZoneIngress east-1: not used to reach zone east: advertisedAddress and advertisedPort are required"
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
availableServices: []
