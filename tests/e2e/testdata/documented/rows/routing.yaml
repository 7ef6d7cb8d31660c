- manifest: mesh-http-route.yaml
  sample: true
  changes:
  - {call: web backend, times: 10, headers: {x-canary: 'true'}, expect: version=v2}
  - {call: web backend, times: 10, expect: version=v1}

- manifest: mesh-tcp-route.yaml
  changes: [{call: billing redis, times: 150, shares: &canary {version=v1: 90, version=v2: 10}}]

- manifest: traffic-route.yaml
  changes: [{call: web backend, times: 150, shares: *canary}]

- manifest: policies.md#split-traffic
  changes: [{call: web api, times: 150, shares: *canary}]

- manifest: routing.md#release-a-canary
  changes:
  - {call: web api, times: 10, headers: {x-canary: 'true'}, expect: version=v2}
  - {call: web api, times: 150, shares: *canary}

- manifest: routing.md#rewrite-or-redirect-requests
  sample: true
  changes:
  - {call: web api /v1/users, expect: path=/users request.x-api-version=v1}
  - {call: web api /docs, expect: 'status=301 response.location=https://docs.example.com/docs'}
  keeps: [{call: web api /other, expect: path=/other}]

- manifest: routing.md#mirror-requests
  changes: [{call: web api /search, times: 400, shares: {service=api attempts=1: 95, service=api attempts=2: 5}}]

- manifest: routing.md#split-tcp-connections
  changes: [{call: web redis, times: 150, shares: {instance=redis-east: 90, instance=redis-west: 10}}]

- manifest: mesh-load-balancing-strategy.yaml
  changes: [{call: web backend, times: 60, headers: {x-user: a}, shares: {repeat=true: 99, repeat=false: 1}}]

- manifest: resilience.md#choose-instances-and-zones
  changes:
  - {call: web billing, times: 60, headers: {x-user: a}, shares: {repeat=true: 99, repeat=false: 1}}
  - {call: web billing, times: 200, shares: {rack=a: 90, rack=b: 10}}

- manifest: mesh-proxy-patch.yaml
  changes: [{call: web backend, expect: response.x-envoy-attempt-count=1}]

- manifest: proxy-template.yaml
  changes: [{call: billing backend, expect: response.x-envoy-attempt-count=1}]

- manifest: proxy-patches.md#patch-envoy's-configuration
  changes: [{call: web api, expect: request.via=web}]
