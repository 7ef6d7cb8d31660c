# A zone ingress. It listens only on the network that it shares with the other zone.
type: ZoneIngress
name: "{{ name }}"
networking:
  address: "{{ address }}"
  port: 10001
  advertisedAddress: "{{ address }}"
  advertisedPort: 10001
