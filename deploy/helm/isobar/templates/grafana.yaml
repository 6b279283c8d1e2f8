{{- if .Values.grafanaDatasource.enabled }}
{{- $name := include "isobar.fullname" . }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- /* Grafana expands these variables when it reads the file, so the ConfigMap holds no secret. */}}
{{- $variable := print "$" (.Values.grafanaDatasource.envPrefix | default "ISOBAR") }}
{{- $secure := dict }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-grafana-datasource
  namespace: {{ .Values.grafanaDatasource.namespace | default .Release.Namespace }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
    {{- with .Values.grafanaDatasource.labels }}{{ toYaml . | nindent 4 }}{{ end }}
data:
  {{ $name }}.yaml: |
    apiVersion: 1
    datasources:
    - name: Isobar
      uid: {{ $name }}
      type: prometheus
      access: proxy
      url: {{ include "isobar.url" (list . (print (include "isobar.queries" .) "." .Release.Namespace)) }}
      isDefault: {{ .Values.grafanaDatasource.isDefault }}
      {{- if $web.basicAuthSecret }}
      basicAuth: true
      basicAuthUser: {{ $variable }}_USERNAME
      {{- $_ := set $secure "basicAuthPassword" (print $variable "_PASSWORD") }}
      {{- end }}
      jsonData:
        httpMethod: POST
        prometheusType: Prometheus
        prometheusVersion: 3.16.0
        timeInterval: 15s
        {{- if $web.tokenSecret }}
        httpHeaderName1: Authorization
        {{- $_ := set $secure "httpHeaderValue1" (print "Bearer " $variable "_TOKEN") }}
        {{- end }}
        {{- if $web.tlsSecret }}
        serverName: {{ $web.serverName | quote }}
        {{- end }}
        {{- if $web.hasCa }}
        tlsAuthWithCACert: true
        {{- $_ := set $secure "tlsCACert" (print $variable "_CA") }}
        {{- end }}
        {{- if $web.certificateSecret }}
        tlsAuth: true
        {{- $_ := merge $secure (dict "tlsClientCert" (print $variable "_CLIENT_CERT") "tlsClientKey" (print $variable "_CLIENT_KEY")) }}
        {{- end }}
      {{- with $secure }}
      secureJsonData:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- if .Values.grafanaDashboards.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "isobar.fullname" . }}-grafana-dashboards
  namespace: {{ .Values.grafanaDashboards.namespace | default .Release.Namespace }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
    {{- with .Values.grafanaDashboards.labels }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- with .Values.grafanaDashboards.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
data:
  {{- range $path, $text := .Files.Glob "dashboards/*.json" }}
  {{ base $path }}: |
    {{- include "isobar.linked" (list $ $text) | nindent 4 }}
  {{- end }}
{{- end }}
