{{- /*
Confines the pods of the namespaces with the label higuma.io/pod-security, as described in
docs/guides/kubernetes.md. The objects outlive the release, because those namespaces have no other protection.
*/ -}}
{{- define "higuma.confinement" }}
{{- template "higuma.confinementBinding" . }}
{{- template "higuma.confinementPolicy" . }}
{{- end }}
{{- define "higuma.confinementBinding" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: {{ . }}, annotations: {helm.sh/resource-policy: keep}}
spec:
  policyName: {{ . }}
  validationActions: [Deny]
  # A misspelled value must not leave a namespace unconfined.
  matchResources: {namespaceSelector: {matchExpressions: [{key: higuma.io/pod-security, operator: Exists}]}}
{{- end }}
{{- define "higuma.confinementPolicy" }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: {{ . }}, annotations: {helm.sh/resource-policy: keep}}
spec:
  failurePolicy: Fail
{{- end }}
{{- if .Values.podSecurity.enabled }}
{{- if not .Values.podSecurity.sharedNodes }}
{{- with lookup "v1" "Node" "" "" }}
{{- $isReserved := false }}
{{- range $node := .items }}
{{- if eq (toJson (index $node.metadata.labels "higuma.io/dedicated")) (toJson "true") }}
{{- $isReserved = false }}
{{- range $node.spec.taints }}
{{- if and (eq .key "higuma.io/dedicated") (ne .effect "PreferNoSchedule") }}
{{- $isReserved = true }}
{{- end }}
{{- end }}
{{- if not $isReserved }}
{{- fail (printf "tenants can still use a dedicated node: run `kubectl taint node %s higuma.io/dedicated:NoSchedule`" $node.metadata.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- if not $isReserved }}
{{- fail "podSecurity.enabled needs nodes that tenants cannot fill: give them the label higuma.io/dedicated=true and the taint higuma.io/dedicated:NoSchedule, or accept the risk with podSecurity.sharedNodes=true" }}
{{- end }}
{{- end }}
{{- end }}
{{- template "higuma.confinement" "higuma-confine-scheduling" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods]}
  validations:
  - message: pods cannot bypass the scheduler with nodeName
    expression: oldObject != null || object.spec.?nodeName.orValue('') == ''
  - message: pods cannot tolerate all taints, or the taint higuma.io/dedicated
    expression: >-
      object.spec.?tolerations.orValue([]).all(toleration,
        !(toleration.?key.orValue('') in ['', 'higuma.io/dedicated'])
        || oldObject != null && toleration in oldObject.spec.?tolerations.orValue([]))
  - message: terminationGracePeriodSeconds must be at least 1, so that a pod counts toward its quota until it has stopped
    expression: oldObject != null || object.spec.?terminationGracePeriodSeconds.orValue(1) > 0
{{- /* A pod that is deleted by force can keep running, with its IP address, outside of every quota. */}}
{{- template "higuma.confinement" "higuma-confine-deletion" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}
  validations:
  - message: only a user who may delete the pods of all namespaces can override the grace period of a running pod
    expression: >-
      !has(request.options.gracePeriodSeconds)
      || request.options.gracePeriodSeconds == oldObject.spec.terminationGracePeriodSeconds
      || oldObject.spec.?nodeName.orValue('') == ''
      || oldObject.status.?phase.orValue('') in ['Succeeded', 'Failed']
      || 'system:nodes' in request.userInfo.groups
      || authorizer.group('').resource('pods').check('delete').allowed()
{{- template "higuma.confinement" "higuma-confine-eviction" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
  validations:
  - message: only a user who may evict the pods of all namespaces can override the grace period
    expression: >-
      !object.?deleteOptions.?gracePeriodSeconds.hasValue()
      || authorizer.group('').resource('pods').subresource('eviction').check('create').allowed()
{{- template "higuma.confinement" "higuma-confine-exec" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CONNECT], resources: [pods/exec]}
  validations:
  - message: commands cannot run in kuma-init, which has NET_ADMIN
    expression: object.?container.orValue('') != 'kuma-init'
{{- template "higuma.confinement" "higuma-confine-services" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [services]}
  validations:
  # CVE-2020-8554
  - message: Services cannot add externalIPs, with which they would draw the traffic to any address
    expression: >-
      object.spec.?externalIPs.orValue([]).all(ip, oldObject != null && ip in oldObject.spec.?externalIPs.orValue([]))
{{- /* The API server's error for a missing quota shows only the policy's name. */}}
{{- template "higuma.confinementBinding" "higuma-confine-require-resourcequota-named-tenant" }}
  paramRef: {name: tenant, parameterNotFoundAction: Deny}
{{- template "higuma.confinementPolicy" "higuma-confine-require-resourcequota-named-tenant" }}
  paramKind: {apiVersion: v1, kind: ResourceQuota}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  validations:
  # Unlike count/pods, the resource pods omits those that outlive their grace period.
  - message: the ResourceQuota named tenant must limit count/pods, requests.cpu and requests.memory, and cannot have scopes
    expression: >-
      !has(params.spec.scopes) && !has(params.spec.scopeSelector)
      && [['count/pods'], ['cpu', 'requests.cpu'], ['memory', 'requests.memory']].all(names,
        names.exists(name, name in params.spec.?hard.orValue({})))
{{- template "higuma.confinement" "higuma-confine-pods" }}
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods, pods/ephemeralcontainers]}
  matchConditions:
  # Other updates, such as the removal of a finalizer, must also succeed for a pod that is older than this policy.
  - name: starts-containers
    expression: >-
      request.operation == 'CREATE' || request.?subResource.orValue('') == 'ephemeralcontainers'
      || object.spec.?initContainers.orValue([]).filter(c, c.name == 'kuma-init').map(c, c.image)
        != oldObject.spec.?initContainers.orValue([]).filter(c, c.name == 'kuma-init').map(c, c.image)
  variables:
  - name: containers
    expression: >-
      object.spec.containers + object.spec.?initContainers.orValue([]) + object.spec.?ephemeralContainers.orValue([])
  - name: contexts
    expression: >-
      [object.spec.?securityContext.orValue({})] + variables.containers.map(c, c.?securityContext.orValue({}))
  - name: repository
    expression: >-
      {{ toJson .Values.image.repository }} + ':'
  validations:
  - message: pods cannot use the network, process or IPC namespace of their node
    expression: >-
      !object.spec.?hostNetwork.orValue(false) && !object.spec.?hostPID.orValue(false) && !object.spec.?hostIPC.orValue(false)
  - message: pods cannot have hostPath volumes
    expression: object.spec.?volumes.orValue([]).all(volume, !has(volume.hostPath))
  - message: containers cannot have a hostPort
    expression: variables.containers.all(c, c.?ports.orValue([]).all(port, port.?hostPort.orValue(0) == 0))
  - message: probes and lifecycle hooks cannot name a host
    expression: >-
      variables.containers.all(c,
        [c.?livenessProbe, c.?readinessProbe, c.?startupProbe, c.?lifecycle.?preStop].all(handler,
          handler.?httpGet.?host.orValue('') == '' && handler.?tcpSocket.?host.orValue('') == ''))
  # The kubelet waits for either before it stops a deleted pod, which then runs outside of every quota.
  - message: containers cannot have a postStart hook, or a probe with its own terminationGracePeriodSeconds
    expression: >-
      variables.containers.all(c, !c.?lifecycle.?postStart.hasValue()
        && [c.?livenessProbe, c.?startupProbe].all(probe, !probe.?terminationGracePeriodSeconds.hasValue()))
  - message: containers cannot be privileged, run as a host process or unmask /proc
    expression: >-
      variables.contexts.all(context,
        !context.?privileged.orValue(false) && !context.?windowsOptions.?hostProcess.orValue(false)
        && context.?procMount.orValue('Default') == 'Default')
  - message: containers can add only the default capabilities, and kuma-init also NET_ADMIN
    expression: >-
      variables.containers.all(c, c.?securityContext.?capabilities.?add.orValue([]).all(capability,
        capability in ['AUDIT_WRITE', 'CHOWN', 'DAC_OVERRIDE', 'FOWNER', 'FSETID', 'KILL', 'MKNOD', 'NET_BIND_SERVICE',
                       'SETFCAP', 'SETGID', 'SETPCAP', 'SETUID', 'SYS_CHROOT']
        || capability == 'NET_ADMIN' && c.name == 'kuma-init'))
  # With either capability, a pod can take another pod's IP address through ARP.
  - message: containers must have NET_RAW or ALL in securityContext.capabilities.drop
    expression: >-
      variables.containers.all(c, c.?securityContext.?capabilities.?drop.orValue([]).exists(capability, capability in ['NET_RAW', 'ALL']))
  - message: only an init container can be named kuma-init
    expression: >-
      (object.spec.containers + object.spec.?ephemeralContainers.orValue([])).all(c, c.name != 'kuma-init')
  # Any tag is allowed, because injectors of two versions run during an upgrade.
  - message: kuma-init must have the image and the command that the injector gives it
    expression: >-
      variables.containers.all(c, c.name != 'kuma-init' ||
        c.image.startsWith(variables.repository) && c.image.substring(size(variables.repository)).matches('^[-._a-zA-Z0-9]+(@sha256:[0-9a-f]+)?$')
        && c.?command.orValue([]) == ['higuma']
        && c.?args.orValue([]) == ['install', 'transparent-proxy', '--no-persist', '--redirect-ssh'])
  - message: kuma-init cannot have hooks, probes, devices, a working directory, a restart policy or another path for its termination message
    expression: >-
      variables.containers.all(c, c.name != 'kuma-init' ||
        !has(c.lifecycle) && !has(c.livenessProbe) && !has(c.readinessProbe) && !has(c.startupProbe) && !has(c.volumeDevices)
        && !has(c.workingDir) && !has(c.restartPolicy) && c.?terminationMessagePath.orValue('') in ['', '/dev/termination-log'])
  # As another user, it would have no effective capability, and so the pod's other containers could trace it.
  - message: kuma-init must run as root with only NET_ADMIN, a read-only root file system and no privilege escalation
    expression: >-
      variables.containers.all(c, c.name != 'kuma-init' ||
        c.?securityContext.?runAsUser.orValue(-1) == 0 && c.?securityContext.?capabilities.?add.orValue([]) == ['NET_ADMIN']
        && c.?securityContext.?readOnlyRootFilesystem.orValue(false) && !c.?securityContext.?allowPrivilegeEscalation.orValue(true))
  # Kubernetes and the webhooks of cloud providers add their credentials to all containers. No path is within another,
  # where a symbolic link could redirect the mount.
  - message: kuma-init can have only the injector's variables, and the mounts of service account tokens
    expression: >-
      variables.containers.all(c, c.name != 'kuma-init' ||
        !has(c.envFrom)
        && c.?env.orValue([]).all(variable, variable.name.matches(
          '^(HIGUMA_(PROXY_USER|AWAIT_SIDECAR|EXCLUDE_[A-Z_]+|NO_INBOUND|NO_DNS|DNS_PORT|ENVOY_LOG_LEVEL|DRAIN_TIME|CONCURRENCY)|(AWS|AZURE)_[A-Z_]+)$'))
        && c.?volumeMounts.orValue([]).all(mount, mount.mountPath in [
          '/var/run/secrets/kubernetes.io/serviceaccount', '/var/run/secrets/eks.amazonaws.com/serviceaccount',
          '/var/run/secrets/pods.eks.amazonaws.com/serviceaccount', '/var/run/secrets/azure/tokens']))
  - message: pods cannot have a system priority class, with which they would preempt those of other namespaces
    expression: >-
      !object.spec.?priorityClassName.orValue('').startsWith('system-')
  - message: a required podAntiAffinity cannot select other namespaces, whose pods it would keep from being scheduled
    expression: >-
      object.spec.?affinity.?podAntiAffinity.?requiredDuringSchedulingIgnoredDuringExecution.orValue([]).all(term,
        !has(term.namespaceSelector) && term.?namespaces.orValue([]).all(name, name == request.namespace))
  - message: seccomp and AppArmor profiles cannot be Unconfined
    expression: >-
      variables.contexts.all(context,
        context.?seccompProfile.?type.orValue('') != 'Unconfined' && context.?appArmorProfile.?type.orValue('') != 'Unconfined')
      && object.metadata.?annotations.orValue({}).all(key,
        !key.startsWith('container.apparmor.security.beta.kubernetes.io/') || object.metadata.annotations[key] != 'unconfined')
  - message: SELinux options can set only a level and a container type
    expression: >-
      variables.contexts.all(context,
        context.?seLinuxOptions.?type.orValue('') in ['', 'container_t', 'container_init_t', 'container_kvm_t', 'container_engine_t']
        && context.?seLinuxOptions.?user.orValue('') == '' && context.?seLinuxOptions.?role.orValue('') == '')
  - message: pods can set only the safe sysctls
    expression: >-
      object.spec.?securityContext.?sysctls.orValue([]).all(sysctl, sysctl.name in [
        'kernel.shm_rmid_forced', 'net.ipv4.ip_local_port_range', 'net.ipv4.ip_local_reserved_ports',
        'net.ipv4.ip_unprivileged_port_start', 'net.ipv4.ping_group_range', 'net.ipv4.tcp_fin_timeout',
        'net.ipv4.tcp_keepalive_intvl', 'net.ipv4.tcp_keepalive_probes', 'net.ipv4.tcp_keepalive_time',
        'net.ipv4.tcp_syncookies'])
{{- end }}
