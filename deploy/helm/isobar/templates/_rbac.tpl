{{/* A role and its binding: (list $ namespace name serviceAccount rules). The namespace * gives a ClusterRole. */}}
{{- define "isobar.role" -}}
{{- $root := first . }}
{{- $namespace := index . 1 }}
{{- $kind := ternary "ClusterRole" "Role" (eq $namespace "*") }}
{{- $metadata := dict "name" (index . 2) "labels" (include "isobar.labels" $root | fromYaml) }}
{{- if ne $namespace "*" }}{{ $_ := set $metadata "namespace" $namespace }}{{ end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
{{ toYaml (dict "metadata" $metadata "rules" (last .)) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
{{ toYaml (dict "metadata" $metadata) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $metadata.name }}}
subjects:
- {kind: ServiceAccount, name: {{ index . 3 }}, namespace: {{ $root.Release.Namespace | quote }}}
{{- end }}

{{/* The rules of roles, by purpose. */}}
{{- define "isobar.permissions" -}}
statefulset:
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ include "isobar.fullname" . }}], verbs: [get]}
- {apiGroups: [""], resources: [pods], verbs: [list]}
zones:
- {apiGroups: [""], resources: [nodes], verbs: [get]}
nodes:
- {apiGroups: [""], resources: [nodes, namespaces], verbs: [get, list, watch]}
metrics:
- {apiGroups: [""], resources: [nodes/metrics], verbs: [get]}
- {nonResourceURLs: [/metrics, /metrics/cadvisor, /metrics/resources, /metrics/slis], verbs: [get]}
targets:
- {apiGroups: [""], resources: [services, endpoints, pods], verbs: [get, list, watch]}
- {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch]}
- {apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [get, list, watch]}
- {apiGroups: [apps], resources: [replicasets], verbs: [get, list, watch]}
- {apiGroups: [batch], resources: [jobs], verbs: [get, list, watch]}
objects:
- apiGroups: [monitoring.coreos.com]
  resources: [servicemonitors, podmonitors, probes, scrapeconfigs, prometheusrules, alertmanagerconfigs]
  verbs: [get, list, watch]
- {apiGroups: [monitoring.coreos.com], resources: [alertmanagers], verbs: [list]}
- {apiGroups: [sloth.slok.dev], resources: [prometheusservicelevels], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [events], verbs: [create]}
dashboards:
- {apiGroups: [""], resources: [configmaps], verbs: [list]}
secrets:
- {apiGroups: [""], resources: [secrets, configmaps], verbs: [get]}
peerSecret:
- {apiGroups: [""], resources: [secrets], verbs: [create]}
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ include "isobar.fullname" . }}-peers], verbs: [get]}
{{- end }}
