{{- $namespace := toJson .Release.Namespace }}
{{- $component := dict "root" . "name" "injector" "values" .Values.injector }}
---
apiVersion: v1
kind: Service
metadata: {name: higuma-injector, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
spec:
  selector: { {{- template "higuma.selector" "injector" -}} }
  ports: [{name: https, port: 443, targetPort: 5443}]
{{- template "higuma.budget" $component }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: higuma-injector, namespace: {{ $namespace }}, labels: {{ template "higuma.labels" $ }}}
spec:
  replicas: {{ toJson .Values.injector.replicas }}
  selector: {matchLabels: { {{- template "higuma.selector" "injector" -}} }}
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  template:
    metadata: {{ template "higuma.podMetadata" $component }}
    spec:
      serviceAccountName: higuma-injector
      {{- template "higuma.pod" $component }}
      volumes: [{name: tmp, emptyDir: {medium: Memory}}]
      containers:
        - name: injector
          {{- template "higuma.container" . }}
          command: [higuma]
          args: [injector, run]
          resources: {{ toJson .Values.injector.resources }}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
          readinessProbe: {httpGet: {path: /ready, port: 5443, scheme: HTTPS}, periodSeconds: 1, timeoutSeconds: 3}
          # The Service needs a moment to stop routing to the pod.
          lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
          env:
            {{- template "higuma.role" . }}
            - {name: HIGUMA_CERTIFICATE_LIFETIME, value: {{ toJson .Values.controlPlane.tls.lifetime }}}
            {{- with .Values.controlPlane.tls.extraNames }}
            - {name: HIGUMA_EXTRA_NAMES, value: "{{ range $index, $name := . }}{{ if $index }},{{ end }}{{ $name }}{{ end }}"}
            {{- end }}
            - {name: HIGUMA_IMAGE, value: {{ template "higuma.image" . }}}
            - {name: HIGUMA_IMAGE_PULL_POLICY, value: {{ .Values.image.pullPolicy }}}
            {{- with .Values.image.pullSecrets }}
            - {name: HIGUMA_IMAGE_PULL_SECRETS, value: "{{ range $index, $secret := . }}{{ if $index }},{{ end }}{{ $secret.name }}{{ end }}"}
            {{- end }}
            - {name: HIGUMA_RESOURCES, value: {{ toJson (toJson .Values.sidecar.resources) }}}
            - {name: HIGUMA_QUOTA_LIMITS, value: {{ toJson (toJson .Values.sidecar.quotaLimits) }}}
            {{- if and .Values.metrics.annotations .Values.metrics.sidecars }}
            - {name: HIGUMA_SCRAPE_ANNOTATIONS, value: "true"}
            {{- end }}
            - {name: HIGUMA_TOKEN_SECONDS, value: "{{ toJson .Values.sidecar.tokenExpirationSeconds }}"}
            {{- if and .Values.cni.enabled (not .Values.cni.draining) }}
            - {name: HIGUMA_CNI, value: "true"}
            {{- end }}
            {{- if .Values.sidecar.closeDeniedConnections }}
            - {name: HIGUMA_CLOSE_DENIED_CONNECTIONS, value: "true"}
            {{- end }}
            {{- template "higuma.envVars" .Values.injector.envVars }}
{{- define "higuma.webhook" }}
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 5
{{- end }}
---
# The injector adds its CA to each webhook.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: higuma-{{ .Release.Namespace }}, labels: {{ template "higuma.labels" $ }}}
webhooks:
  - name: resources.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: {{ .Values.injector.failurePolicy }}
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /validate}}
    rules:
      - {apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: ["*"], operations: [CREATE, UPDATE]}
      - {apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: [meshes], operations: [DELETE]}
    matchConditions:
      - name: is-no-permission
        expression: '!(request.kind.kind in ["MeshTrafficPermission", "TrafficPermission"])'
  # A denial must get through while the injectors are down or busy. The control plane validates it again.
  - name: permissions.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: Ignore
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /validate}}
    rules:
      - {apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: [meshtrafficpermissions, trafficpermissions], operations: [CREATE, UPDATE]}
  # The API server stores an object that is nested about 10,000 levels deep, but then fails every list of its kind and
  # cannot delete it. So an object needs an injector unless a cheap test shows that it is shallow, even a permission.
  - name: nesting.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: Fail
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /nesting}}
    rules: [{apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: ["*/*"], operations: [CREATE, UPDATE]}]
    namespaceSelector:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ $namespace }}]}]
    matchConditions:
      {{- /* CEL has no recursion, so the step to the children is repeated. It is quadratic in the length of a list. */}}
      {{- $step := "(type(v) == map || type(v) == list) && (size(v) > 1000 || (type(v) == map ? v.map(k, v[k]) : v).exists(v, " }}
      - name: is-deep-or-long
        expression: >-
          [request.?subResource.orValue("") == "" ? object : object.?status.orValue(0)]
          .exists(v, {{ repeat 32 $step }}true{{ repeat 32 "))" }})
{{- if eq .Values.controlPlane.mode "zone" }}
  # Only adds warnings.
  - name: workloads.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: Ignore
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /workload}}
    rules:
      - {apiGroups: [apps], apiVersions: [v1], resources: [deployments, statefulsets, daemonsets], operations: [CREATE, UPDATE]}
      - {apiGroups: [batch], apiVersions: [v1], resources: [jobs, cronjobs], operations: [CREATE]}
    matchConditions:
      - name: has-kuma-annotations
        expression: >-
          (has(object.spec.jobTemplate) ? object.spec.jobTemplate.spec : object.spec)
          .template.?metadata.?annotations.orValue({}).exists(name, name.contains("kuma.io/"))
  # Prevents a mistake. If a label changes anyway, the zone evicts the pod's proxy.
  - name: pod-mesh.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: Ignore
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /pod-mesh}}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [UPDATE]}]
    objectSelector: {matchLabels: {higuma.io/proxy: sidecar}}
    matchConditions:
      - name: changes-injected-settings
        expression: >-
          ["kuma.io/mesh", "higuma.io/proxy"].exists(name,
            object.metadata.?labels[?name].orValue("") != oldObject.metadata.?labels[?name].orValue(""))
          || ["kuma.io/gateway", "traffic.kuma.io/exclude-inbound-ports"].exists(name,
            object.metadata.?annotations[?name].orValue("") != oldObject.metadata.?annotations[?name].orValue(""))
  # Rejects every request that matches.
  - name: allowed-services.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: Fail
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /allowed-services}}
    rules:
      - {apiGroups: [""], apiVersions: [v1], resources: [namespaces, namespaces/status, namespaces/finalize], operations: [CREATE, UPDATE]}
    matchConditions:
      - name: has-names
        expression: has(object.metadata.annotations) && "higuma.io/allowed-services" in object.metadata.annotations
      - name: changes-names
        expression: >-
          oldObject == null || !has(oldObject.metadata.annotations) || !("higuma.io/allowed-services" in oldObject.metadata.annotations)
          || oldObject.metadata.annotations["higuma.io/allowed-services"] != object.metadata.annotations["higuma.io/allowed-services"]
      - name: is-tenant
        expression: '!authorizer.group("").resource("namespaces").check("patch").allowed()'
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: higuma-{{ .Release.Namespace }}, labels: {{ template "higuma.labels" $ }}}
webhooks:
  - name: labels.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: {{ .Values.injector.failurePolicy }}
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /labels}}
    rules: [{apiGroups: [kuma.io], apiVersions: [v1alpha1], resources: ["*"], operations: [UPDATE]}]
    matchConditions:
      - name: has-conditions
        expression: object.kind != "ContainerPatch"
      - name: changes-labels
        expression: object.metadata.?labels.orValue({}) != oldObject.metadata.?labels.orValue({})
      # A new spec has a new generation anyway, so a denial needs no injector.
      - name: keeps-spec
        expression: object.?spec.orValue({}) == oldObject.?spec.orValue({})
{{- if eq .Values.controlPlane.mode "zone" }}
---
# The API server calls configurations in the order of their names. This one is last, so that other webhooks first see a
# pod as its author wrote it, and cannot undo the rewriting of its probes when they are reinvoked.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: zzz-higuma-{{ .Release.Namespace }}, labels: {{ template "higuma.labels" $ }}}
webhooks:
  # A copied or restored pod has an outdated sidecar, and may lack the label that asked for it.
  - name: copies.higuma.io
    {{- template "higuma.webhook" }}
    # The condition is evaluated for all pods, and must never reject one outside the mesh.
    failurePolicy: Ignore
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /inject}}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    namespaceSelector:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}]
    matchConditions:
      - name: was-injected
        expression: has(object.spec.volumes) && object.spec.volumes.exists(volume, volume.name == "higuma-identity")
  - name: namespaces.higuma.io
    {{- template "higuma.inject" . }}
        - {key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true"]}
    objectSelector:
      matchExpressions: [{key: kuma.io/sidecar-injection, operator: NotIn, values: [disabled, "false", "no"]}]
  - name: pods.higuma.io
    {{- template "higuma.inject" . }}
        - {key: kuma.io/sidecar-injection, operator: NotIn, values: [enabled, "true"]}
    objectSelector:
      matchExpressions: [{key: kuma.io/sidecar-injection, operator: In, values: [enabled, "true"]}]
  # Other webhooks can change a pod after its injection, such as those that are reinvoked.
  - name: updates.higuma.io
    {{- template "higuma.webhook" }}
    failurePolicy: {{ .Values.injector.failurePolicy }}
    reinvocationPolicy: IfNeeded
    clientConfig: {service: {name: higuma-injector, namespace: {{ $namespace }}, path: /update-injection}}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    namespaceSelector:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}]
    # The injection sets both labels.
    objectSelector:
      matchLabels: {higuma.io/proxy: sidecar}
      matchExpressions: [{key: kuma.io/mesh, operator: Exists}]
{{- end }}
{{- define "higuma.inject" }}
    {{- template "higuma.webhook" }}
    failurePolicy: {{ .Values.injector.failurePolicy }}
    clientConfig: {service: {name: higuma-injector, namespace: {{ toJson .Release.Namespace }}, path: /inject}}
    rules: [{apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [CREATE]}]
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}
{{- end }}
