{{- if .Values.serviceMonitor.enabled }}
{{- $web := include "isobar.web" . | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "isobar.fullname" . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/component: http
      {{- include "isobar.selector" . | nindent 6 }}
  endpoints:
  - port: http
    path: {{ include "isobar.prefix" . }}/metrics
    interval: {{ .Values.serviceMonitor.interval }}
    {{- with $web.basicAuthSecret }}
    basicAuth:
      username: {name: {{ quote . }}, key: username}
      password: {name: {{ quote . }}, key: password}
    {{- end }}
    {{- with $web.tokenSecret }}
    authorization:
      credentials: {name: {{ quote . }}, key: token}
    {{- end }}
    {{- if $web.tlsSecret }}
    scheme: https
    tlsConfig:
      serverName: {{ $web.serverName | quote }}
      {{- if $web.hasCa }}
      ca: {secret: {name: {{ $web.tlsSecret | quote }}, key: ca.crt}}
      {{- end }}
      {{- with $web.certificateSecret }}
      cert: {secret: {name: {{ quote . }}, key: tls.crt}}
      keySecret: {name: {{ quote . }}, key: tls.key}
      {{- end }}
    {{- end }}
{{- end }}
