# Retries for calls from web to backend.
type: MeshRetry
mesh: default
name: web-to-backend
spec:
  targetRef: {kind: MeshService, name: web}
  to:
  - targetRef: {kind: MeshService, name: backend}
    default:
      http:
        numRetries: 2
        perTryTimeout: 1s # It also limits the requests that are not retried.
        backOff: {baseInterval: 25ms, maxInterval: 250ms}
        retryOn: [5xx, HttpMethodGet] # Without a method, POST requests are retried too.
