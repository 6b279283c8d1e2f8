{{- $name := include "isobar.fullname" . }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- $path := include "isobar.prefix" . | default "/" }}
{{- if .Values.ingress.enabled }}
{{- range $service, $own := dict $name .Values.ingress (print $name "-query") (.Values.ingress.frontends | default dict) }}
{{- if $own.host }}
{{- $annotations := merge dict ($own.annotations | default dict) ($.Values.ingress.annotations | default dict) }}
{{- if $web.tlsSecret }}{{ $_ := merge $annotations (dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS") }}{{ end }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $service }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
  {{- with $annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $.Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- with $own.tlsSecret }}
  tls:
  - {hosts: [{{ $own.host | quote }}], secretName: {{ . }}}
  {{- end }}
  rules:
  - host: {{ $own.host | quote }}
    http:
      paths:
      - path: {{ $path }}
        pathType: Prefix
        backend: {service: {name: {{ $service }}, port: {name: http}}}
{{- end }}
{{- end }}
{{- end }}

{{- if .Values.httpRoute.enabled }}
{{- $routes := dict }}
{{- with (.Values.httpRoute.frontends).hostnames }}{{ $_ := set $routes (print $name "-query") . }}{{ end }}
{{- /* A route without host names matches all of them. */}}
{{- if or .Values.httpRoute.hostnames (not $routes) }}{{ $_ := set $routes $name .Values.httpRoute.hostnames }}{{ end }}
{{- range $service, $hostnames := $routes }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $service }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  parentRefs:
    {{- toYaml $.Values.httpRoute.parentRefs | nindent 4 }}
  {{- with $hostnames }}
  hostnames:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
  - matches: [{path: {type: PathPrefix, value: {{ $path }}}}]
    backendRefs: [{name: {{ $service }}, port: {{ $.Values.service.port }}}]
{{- if $web.tlsSecret }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata:
  name: {{ $service }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  targetRefs: [{group: "", kind: Service, name: {{ $service }}}]
  validation:
    hostname: {{ $web.serverName | quote }}
    {{- if $.Values.httpRoute.caConfigMap }}
    caCertificateRefs: [{group: "", kind: ConfigMap, name: {{ $.Values.httpRoute.caConfigMap | quote }}}]
    {{- else if $web.hasCa }}
    caCertificateRefs: [{group: "", kind: Secret, name: {{ $web.tlsSecret | quote }}}]
    {{- else }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
