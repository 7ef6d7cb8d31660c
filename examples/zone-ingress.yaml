# The entry point for traffic from other zones. Run at least two per zone for availability.
type: ZoneIngress
name: ingress-1
networking:
  address: 10.1.0.2 # Envoy listens on this address.
  port: 10001
  advertisedAddress: 203.0.113.10 # Other zones connect to this one, such as a load balancer.
  advertisedPort: 10001
