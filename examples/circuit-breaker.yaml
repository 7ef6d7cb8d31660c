# Eject instances with Kuma's legacy policy.
type: CircuitBreaker
mesh: default
name: billing-to-backend
sources:
- match: {kuma.io/service: billing}
destinations:
- match: {kuma.io/service: backend}
conf:
  maxEjectionPercent: 50
  detectors: {totalErrors: {consecutive: 5}}
