# A name that includes the zone for every MeshService, such as billing.west.example.internal.
type: HostnameGenerator
name: by-zone
spec:
  selector:
    meshService: {}
  template: "{{ .DisplayName }}.{{ .Zone }}.example.internal"
