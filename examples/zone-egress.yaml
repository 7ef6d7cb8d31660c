# The exit point for traffic to other zones and external services. Run at least two per zone.
type: ZoneEgress
name: egress-1
networking:
  address: 10.1.0.2 # Envoy listens on this address, and sidecars connect to it.
  port: 10002
