# The example enables a zone. It also takes the mesh shop away, whose evicted proxy in east would never confirm that.
- manifest: zone.yaml
  set: {/name: west}
  setup: ['global-1 higuma apply --yes -f - <<<"{type: Zone, name: west, enabled: false}"']
  before: [{call: web api, times: 8, expect: instance=api-v1}]
  repeat: true
  changes: [{call: web api, expect: instance=api-v2}]
