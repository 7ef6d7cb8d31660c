# What Kuma supports and a validator rejects. `make generate` adds each text to docs/reference/resources/compatibility.md.

- text: '`inline` in `mtls.backends.conf.cert` and `key`'
  error: 'conf.cert.inline: is not supported'
  document: {type: Mesh, name: a, mtls: {backends: [{name: a, type: provided, conf: {cert: {inline: YQ==}}}]}}

- text: '`inlineString` in `mtls.backends.conf.cert` and `key`'
  error: 'conf.cert.inlineString: is not supported'
  document: {type: Mesh, name: a, mtls: {backends: [{name: a, type: provided, conf: {cert: {inlineString: YQ==}}}]}}

- text: '`file` in `mtls.backends.conf.cert` and `key`'
  error: 'conf.cert.file: is not supported'
  document: {type: Mesh, name: a, mtls: {backends: [{name: a, type: provided, conf: {cert: {file: YQ==}}}]}}

- text: '`mtls.backends.dpCert.rotation.expiration` below 10m'
  error: 'rotation.expiration'
  document: {type: Mesh, name: a, mtls: {backends: [{name: a, type: builtin, dpCert: {rotation: {expiration: 9m}}}]}}

- text: '`mtls.backends.conf.caCert.expiration` below 1y'
  error: 'caCert.expiration'
  document: {type: Mesh, name: a, mtls: {backends: [{name: a, type: builtin, conf: {caCert: {expiration: 30d}}}]}}

- text: '`metrics.backends.conf.tls.mode: providedTLS`'
  error: 'does not support'
  document: {type: Mesh, name: a, metrics: {backends: [{name: a, type: prometheus, conf: {tls: {mode: providedTLS}}}]}}

- text: '`metrics.conf.tls.mode: providedTLS`'
  error: 'does not support'
  document: {type: Dataplane, name: a, networking: {address: 192.0.2.1}, metrics: {type: prometheus, conf: {tls: {mode: providedTLS}}}}

- text: '`networking.listeners`'
  error: 'networking.listeners'
  document: {type: Dataplane, name: a, networking: {address: 192.0.2.1, listeners: [{type: ZoneIngress, port: 10001}]}}

- text: '`conf.imports` without `default-proxy`'
  error: 'must list default-proxy'
  document: {type: ProxyTemplate, name: a, selectors: [{match: {kuma.io/service: a}}], conf: {imports: []}}

- text: 'pipelines and functions other than `label` in `spec.template`'
  error: 'unsupported action'
  document: {type: HostnameGenerator, name: a, spec: {selector: {meshService: {}}, template: "{{ .Name | lower }}.test"}}

- text: '`spec.from.targetRef.namespace`'
  error: 'not supported for clients'
  document: {type: MeshTrafficPermission, name: a, spec: {from: [{targetRef: {kind: MeshService, name: a, namespace: b}, default: {action: Allow}}]}}

- text: '`spec.to`'
  error: 'spec.to:'
  document: {type: MeshRateLimit, name: a, spec: {to: [{targetRef: {kind: Mesh}, default: {local: {http: {disabled: true}}}}]}}

- text: '`spec.to`'
  error: 'spec.to:'
  document: {type: MeshFaultInjection, name: a, spec: {to: [{targetRef: {kind: Mesh}, default: {http: [{abort: {httpStatus: 500, percentage: 1}}]}}]}}

- text: '`%CEL%` in a format'
  error: 'CEL'
  document: {type: MeshAccessLog, name: a, spec: {rules: [{default: {backends: [{type: File, file: {path: /dev/stdout, format: {type: Plain, plain: "%CEL(true)%"}}}]}}]}}
