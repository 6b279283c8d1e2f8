{{- if .Values.networkPolicy.enabled }}
{{- $components := include "isobar.components" . | splitList "," }}
{{- $own := list }}
{{- range append $components "hook" }}
{{- $own = append $own (dict "podSelector" (dict "matchLabels" (include "isobar.selectorOf" (list $ .) | fromYaml))) }}
{{- end }}
{{- range $component := $components }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "isobar.fullname" $ }}{{ if ne $component "store" }}-{{ $component }}{{ end }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "isobar.selectorOf" (list $ $component) | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
  - ports: [{port: peers}]
    from:
    {{- toYaml (initial $own) | nindent 4 }}
  - ports: [{port: 9090}, {port: http}, {port: 9093}]
    {{- with $.Values.networkPolicy.from }}
    from:
    {{- toYaml (concat $own .) | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
{{- range $index, $target := .Values.networkPolicy.targets }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "isobar.fullname" $ }}-{{ $.Release.Namespace }}-target-{{ $index }}
  namespace: {{ $target.namespace | default $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  podSelector: {{ toJson $target.podSelector }}
  policyTypes: [Ingress]
  ingress:
  - from:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: {{ $.Release.Namespace | quote }}}
      podSelector:
        matchLabels:
          {{- include "isobar.selectorOf" (list $ (ternary "scrape" "store" $.Values.scrapers.enabled)) | nindent 10 }}
    {{- include "isobar.fields" (list $target "ports") | indent 4 }}
{{- end }}
