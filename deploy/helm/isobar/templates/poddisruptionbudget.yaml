{{- if .Values.podDisruptionBudget.enabled }}
{{- range $component := include "isobar.components" . | splitList "," }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "isobar.fullname" $ }}{{ if ne $component "store" }}-{{ $component }}{{ end }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  maxUnavailable: 1
  {{- include "isobar.fields" (list $.Values.podDisruptionBudget "unhealthyPodEvictionPolicy") | indent 2 }}
  selector:
    matchLabels:
      {{- include "isobar.selectorOf" (list $ $component) | nindent 6 }}
{{- end }}
{{- end }}
