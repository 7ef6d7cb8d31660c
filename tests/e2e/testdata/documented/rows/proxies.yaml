- manifest: dataplane.yaml
  proxy: web-1
  repeat: true
  changes:
  - {run: 'web-1 instance 127.0.0.1:10001', expect: output=backend-v2}
  - &serves {run: batch instance web.mesh, expect: output=web-1}

- manifest: applications.md#use-a-dataplane-file
  proxy: web-1
  repeat: true
  changes:
  - {run: 'web-1 instance 127.0.0.1:9000', expect: output=api-v1}
  - *serves

# An application on another host stops accepting connections. Only the probe removes it from load balancing.
- manifest: applications.md#configure-health-checks
  proxy: web-1
  within:
    at: /networking/inbound/0
    resource:
      type: Dataplane
      mesh: default
      name: web-1
      networking:
        address: 10.1.0.10
        inbound:
        - {port: 8000, serviceAddress: 192.0.2.10, servicePort: 80, tags: {kuma.io/service: far, kuma.io/protocol: http}}
        outbound: [{port: 9000, tags: {kuma.io/service: far}}]
  changes:
  - run: |
      web-1
      until get --fail 127.0.0.1:9000; do sleep 0.1; done
      iptables -A OUTPUT -d 192.0.2.10 -p tcp -j REJECT --reject-with tcp-reset
      trap 'iptables -F OUTPUT' EXIT
      SECONDS=0
      until get --max-time 2 127.0.0.1:9000 | grep 'no healthy upstream'; do ((SECONDS < 20)); sleep 0.5; done
    expect: exit=0

- manifest: transparent-proxy.md#set-up-a-vm
  proxy: vm
  within:
    resource: &vm
      type: Dataplane
      mesh: default
      name: vm
      networking: &networking
        address: 10.77.1.16
        inbound: [{port: 8000, servicePort: 8080, tags: {kuma.io/service: vm}}]
  repeat: true
  changes: [&billing {run: vm status billing.mesh, expect: output=200}]

- manifest: transparent-proxy.md#reachable-services
  proxy: vm
  setup:
  - |
    remote-east higuma apply --wait -f - <<END
    type: MeshService
    name: db
    spec: {selector: {dataplaneTags: {kuma.io/service: db}}, ports: [{port: 5432, appProtocol: http}]}
    END
  within:
    at: /networking/transparentProxying
    resource:
      <<: *vm
      networking: {<<: *networking, transparentProxying: {redirectPortInbound: 15006, redirectPortOutbound: 15001}}
  before: [{run: vm status api.mesh, expect: output=200}]
  changes: [{run: vm status api.mesh, expect: output=000}]
  keeps:
  - *billing
  - {run: 'vm instance db.svc.mesh.local:5432', expect: output=db}
  cleanup: [remote-east higuma delete meshservice db --yes]

- manifest: zone-ingress.yaml
  proxy: ingress-east
  setup:
  - |
    ingress-east
    ip address add 10.1.0.2/32 dev eth0
    ip address add 203.0.113.10/32 dev eth0
    iptables -t nat -A PREROUTING -d 203.0.113.10 -j DNAT --to-destination 10.1.0.2
  repeat: true
  changes: [{call: servers-west backend, expect: status=200}]
  cleanup: [ingress-east ip address del 10.1.0.2/32 dev eth0]
