{{- $name := include "isobar.fullname" . }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- /* The only port of this Service is already for clients outside the cluster. */}}
{{- $exposed := include "isobar.exposedService" . }}
{{- if .Values.ingress.enabled }}
{{- range $service, $own := dict $name .Values.ingress (print $name "-query") .Values.ingress.frontends }}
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
      {{- range include "isobar.routedPaths" (list $ $own (and (eq $service $name) ($.Values.ingress.frontends).host)) | fromYamlArray }}
      - path: {{ .path | quote }}
        {{- /* ingress-nginx rejects a dot in a path of the other types. */}}
        pathType: {{ ternary "ImplementationSpecific" .type (and (eq .type "Exact") (contains "." .path)) }}
        backend: {service: {name: {{ $service }}, port: {name: {{ ternary "http" "external" (eq $service $exposed) }}}}}
      {{- end }}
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
  {{- /* Before Gateway API 1.2, a rule has at most eight matches. */}}
  {{- range include "isobar.routedPaths" (list $ $.Values.httpRoute (and (eq $service $name) ($.Values.httpRoute.frontends).hostnames)) | fromYamlArray | chunk 8 }}
  - matches:
    {{- range . }}
    - path: {type: {{ ternary "PathPrefix" .type (eq .type "Prefix") }}, value: {{ .path | quote }}}
    {{- end }}
    backendRefs: [{name: {{ $service }}, port: {{ ternary $.Values.service.port (include "isobar.externalPortNumber" $) (eq $service $exposed) }}}]
  {{- end }}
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
