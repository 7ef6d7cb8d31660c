# Enforces the Pod Security Standard `baseline` in the namespaces with the label higuma.io/pod-security=baseline, except
# that the injected init container may add NET_ADMIN. See the known limitations in docs/concepts/security.md.
# Requires Kubernetes 1.30. See docs/guides/kubernetes.md.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: higuma-pod-security
spec:
  policyName: higuma-pod-security
  validationActions: [Deny]
  matchResources:
    namespaceSelector:
      matchLabels:
        higuma.io/pod-security: baseline
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: higuma-pod-security
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods/ephemeralcontainers]}
  variables:
  - name: containers
    expression: >-
      object.spec.containers + object.spec.?initContainers.orValue([]) + object.spec.?ephemeralContainers.orValue([])
  - name: contexts
    expression: >-
      [object.spec.?securityContext.orValue({})] + variables.containers.map(c, c.?securityContext.orValue({}))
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
        [c.?livenessProbe, c.?readinessProbe, c.?startupProbe, c.?lifecycle.?postStart, c.?lifecycle.?preStop].all(handler,
          handler.?httpGet.?host.orValue('') == '' && handler.?tcpSocket.?host.orValue('') == ''))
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
