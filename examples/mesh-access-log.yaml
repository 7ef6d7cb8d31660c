# The proxies of billing log every request that they receive, as JSON.
type: MeshAccessLog
mesh: default
name: billing
spec:
  targetRef: {kind: MeshService, name: billing}
  rules: # Use `to` for the calls that billing makes.
  - default:
      backends:
      - type: File # Or Tcp, or OpenTelemetry.
        file:
          path: /tmp/billing-access.log # On the proxy's host.
          format:
            type: Json
            json:
            - {key: time, value: '%START_TIME%'}
            - {key: caller, value: '%DOWNSTREAM_PEER_URI_SAN%'}
            - {key: request, value: '%REQ(:METHOD)% %REQ(:PATH)%'}
            - {key: status, value: '%RESPONSE_CODE%'}
            - {key: duration_ms, value: '%DURATION%'}
