# Eject instances of backend that fail.
type: MeshCircuitBreaker
mesh: default
name: backend
spec:
  to:
  - targetRef: {kind: MeshService, name: backend}
    default:
      outlierDetection:
        maxEjectionPercent: 50
        detectors: {totalFailures: {consecutive: 5}}
