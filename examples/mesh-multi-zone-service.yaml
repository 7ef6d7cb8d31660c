# The MeshServices named `backend` in all zones, at http://backend.mzsvc.mesh.local:8080/.
# It needs the Mesh's `meshServices.mode: Everywhere`, which generates those.
# Callers use their own zone while it has a ready instance.
# On Kubernetes, also match k8s.kuma.io/namespace, or any namespace can add a `backend`.
type: MeshMultiZoneService
mesh: default
name: backend
spec:
  selector:
    meshService:
      matchLabels: {kuma.io/display-name: backend}
  ports:
  - {port: 8080, appProtocol: http}
