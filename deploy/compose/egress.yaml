# A zone egress. It listens only on its zone's network.
type: ZoneEgress
name: "{{ name }}"
networking: {address: "{{ address }}", port: 10002}
