# A Zone is created when its control plane first connects. Apply one to restrict or disable it.
type: Zone
name: east
enabled: true
meshes: [default] # Omit to allow all meshes.
