# A name for each version of `backend`, such as http://v2.backend.mesh/.
# A route for all of `backend` also applies to these names, and replaces their choice of version.
type: VirtualOutbound
mesh: default
name: versions
selectors:
- match: {kuma.io/service: backend}
conf:
  host: "{{.version}}.{{.service}}.mesh"
  port: "80"
  parameters:
  - {name: service, tagKey: kuma.io/service}
  - {name: version}
