# Inject faults with Kuma's legacy policy.
type: FaultInjection
mesh: default
name: billing-to-backend
sources:
- match: {kuma.io/service: billing}
destinations:
- match: {kuma.io/service: backend, kuma.io/protocol: http}
conf:
  delay: {value: 500ms, percentage: 1}
