- manifest: mesh-timeout.yaml
  changes: [{call: web backend, app: &slow {delay: [6500]}, expect: status=504}]

- manifest: timeout.yaml
  changes: [{call: web billing, app: &slower {delay: [11500]}, expect: status=504}]

- manifest: policies.md#set-timeouts
  changes: [&times-out {call: web api, app: *slow, expect: status=504}]

- manifest: retries-and-timeouts.md#limit-how-long-a-caller-waits
  changes: [*times-out]

- manifest: retries-and-timeouts.md#change-the-settings-of-one-route
  given: [retries-and-timeouts.md#limit-how-long-a-caller-waits]
  changes: [{call: web api /reports, app: *slow, expect: status=200}]
  keeps: [*times-out]

- manifest: retries-and-timeouts.md#set-a-timeout-at-the-server
  changes: [{call: web api, app: *slower, expect: status=504}]
  keeps: [{call: batch api, app: *slower, expect: status=200}]

- manifest: mesh-retry.yaml
  changes: [{call: web backend, app: &fails-once {status: [500, 200]}, expect: status=200}]
  keeps: [{call: web backend POST /, app: *fails-once, expect: status=500}]

- manifest: retry.yaml
  changes: [{call: billing backend, app: *fails-once, expect: status=200}]

- manifest: retries-and-timeouts.md#retry-failed-requests
  changes:
  - {call: web api, app: {status: [429, 200]}, expect: status=200}
  - {call: web orders, app: {grpc: [14, 0]}, expect: grpc=0}

- manifest: mesh-circuit-breaker.yaml
  repeat: true
  changes: [{call: web backend, times: 12, app: &v2-fails {only: backend-v2, status: [500]}, expect: status=200}]

- manifest: circuit-breaker.yaml
  repeat: true
  changes: [{call: billing backend, times: 12, app: *v2-fails, expect: status=200}]

- manifest: resilience.md#limit-concurrency-and-eject-failing-instances
  repeat: true
  changes:
  - {call: web billing, times: 18, app: {only: billing-a, status: [500]}, expect: status=200}
  - {call: web billing, times: 125, concurrent: true, app: {delay: [3000]}, shares: {status=200: 80, status=503: 20}}

- manifest: mesh-health-check.yaml
  changes: [{call: web backend, times: 10, expect: instance=backend-v2}]

- manifest: health-check.yaml
  changes: [{call: billing backend, times: 10, expect: instance=backend-v2}]

- manifest: resilience.md#check-health-actively
  changes: [{call: web billing, times: 20, shares: {instance=billing-a: 50, instance=billing-west: 50}}]

- manifest: mesh-rate-limit.yaml
  repeat: true
  changes: [{run: 'web status --parallel "backend.mesh/[1-800]" | sort -u', expect: &limited 'output=200,429'}]

- manifest: rate-limit.yaml
  repeat: true
  changes: [{run: 'billing status --parallel "127.0.0.1:10001/[1-800]" | sort -u', expect: *limited}]

- manifest: resilience.md#limit-the-rate-of-requests
  repeat: true
  changes: [{run: 'batch status --parallel "billing.mesh/[1-60]" | sort -u', expect: *limited}]
  keeps: [{call: web billing, times: 60, concurrent: true, expect: status=200}]

- manifest: mesh-fault-injection.yaml
  repeat: true
  changes: [&delayed {call: web backend, times: 100, counter: servers-east delays_injected, expect: status=200 grew=true}]

- manifest: fault-injection.yaml
  repeat: true
  changes: [{<<: *delayed, call: billing backend}]

- manifest: resilience.md#inject-faults
  repeat: true
  changes:
  - call: web billing
    times: 100
    concurrent: true
    counter: billing delays_injected
    shares: {status=200 grew=true: 99.5, status=503 attempts=0: 0.5}
