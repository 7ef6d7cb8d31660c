# The MeshServices named `backend` in all zones, at http://backend.mzsvc.mesh.local:8080/.
# Callers use their own zone while it has a ready instance.
type: MeshMultiZoneService
mesh: default
name: backend
spec:
  selector:
    meshService:
      matchLabels: {kuma.io/display-name: backend}
  ports:
  - {port: 8080, appProtocol: http}
