# Check health with Kuma's legacy policy.
type: HealthCheck
mesh: default
name: billing-to-backend
sources:
- match: {kuma.io/service: billing}
destinations:
- match: {kuma.io/service: backend}
conf:
  interval: 10s
  timeout: 2s
  unhealthyThreshold: 3
  healthyThreshold: 1
  http: {path: /health}
