# Limit requests with Kuma's legacy policy.
type: RateLimit
mesh: default
name: billing-to-backend
sources:
- match: {kuma.io/service: billing}
destinations:
- match: {kuma.io/service: backend}
conf:
  http: {requests: 100, interval: 1s}
