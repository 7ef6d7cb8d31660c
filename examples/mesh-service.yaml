# Version v2 of `backend` in one zone. Apply it to that zone, whose proxies can then call
# http://backend-v2.svc.mesh.local/.
type: MeshService
mesh: default
name: backend-v2
spec:
  selector:
    dataplaneTags: {kuma.io/service: backend, version: v2}
  ports:
  - {name: http, port: 80, targetPort: 8080, appProtocol: http}
