---
# The API server stores an object that is nested about 10,000 levels deep, but then fails every list and watch of its
# kind, and cannot delete it. A webhook cannot prevent that, because the API server also fails to encode the request.
{{- /* CEL has no recursion, so the step from a value to its children is repeated. */}}
{{- $hasChild := "type(v) != string && (type(v) == map ? v.map(k, v[k]) : type(v) == list ? v : []).exists(v, " }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: higuma-{{ .Release.Namespace }}}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - {apiGroups: [kuma.io], apiVersions: ["*"], resources: ["*/*"], operations: [CREATE, UPDATE]}
    namespaceSelector:
      matchExpressions: [{key: kubernetes.io/metadata.name, operator: NotIn, values: [{{ toJson .Release.Namespace }}]}]
  variables:
    - name: isTooDeep
      expression: "[object].exists(v, {{ repeat 64 $hasChild }}true{{ repeat 64 ")" }})"
  validations:
    - expression: "!variables.isTooDeep"
      message: the object has 64 or more levels of nesting, which only the namespace {{ .Release.Namespace }} allows
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: higuma-{{ .Release.Namespace }}}
spec:
  policyName: higuma-{{ .Release.Namespace }}
  validationActions: [Deny]
