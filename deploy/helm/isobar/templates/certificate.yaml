{{- $tls := .Values.cluster.tls }}
{{- if and $tls.enabled $tls.issuerRef (not .Values.standaloneFrontend) }}
{{- $name := printf "%s-peers-tls" (include "isobar.fullname" .) }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}
  dnsNames: [{{ .Values.cluster.name }}]
  usages: [digital signature, key encipherment, server auth, client auth]
  issuerRef:
    {{- toYaml $tls.issuerRef | nindent 4 }}
{{- end }}
