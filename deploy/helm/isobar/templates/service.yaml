{{- $name := include "isobar.fullname" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- /* The ServiceMonitor finds frontends by their own Service. */}}
    {{- if not .Values.standaloneFrontend }}
    app.kubernetes.io/component: http
    {{- end }}
    {{- include "isobar.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- include "isobar.fields" (list .Values.service "loadBalancerSourceRanges") | indent 2 }}
  selector:
    {{- include "isobar.selectorOf" (list . (include "isobar.components" . | splitList "," | first)) | nindent 4 }}
  ports:
  - {{ include "isobar.httpPort" (list . .Values.service.port) }}
{{- if not .Values.standaloneFrontend }}
---
# Lets nodes find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/component: peers
    {{- include "isobar.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "isobar.selector" . | nindent 4 }}
  ports:
  - {name: peers, port: 9095, targetPort: peers, appProtocol: tcp}
  # For the self-scrape: a mesh rejects traffic to a port that no Service lists.
  - {{ include "isobar.httpPort" (list . 9090) }}
---
# Leads to some node at an address that never changes, while DNS caches hold no pods or only their old IPs.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-join
  namespace: {{ .Release.Namespace | quote }}
  labels:
    app.kubernetes.io/component: peers
    {{- include "isobar.labels" . | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "isobar.selector" . | nindent 4 }}
  ports:
  - {name: peers, port: 9095, targetPort: peers, appProtocol: tcp}
{{- end }}
{{- $components := include "isobar.components" . | splitList "," }}
{{- range .Values.service.aliases }}
{{- /* A plain name is for queries. The longer form replaces a server that also takes writes or alerts. */}}
{{- $isName := kindIs "string" . }}
{{- $alias := ternary (dict "name" .) . $isName }}
{{- $port := include "isobar.httpPort" (list $ (int ($alias.port | default $.Values.service.port))) | fromYaml }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $alias.name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
  {{- include "isobar.fields" (list $alias "annotations") | indent 2 }}
spec:
  {{- include "isobar.fields" (list $alias "type" "loadBalancerSourceRanges") | indent 2 }}
  selector:
    {{- include "isobar.selectorOf" (list $ (ternary "query" (first $components) (and $isName (has "query" $components)))) | nindent 4 }}
  ports:
  - {{ set $port "name" ($alias.portName | default "http") | toJson }}
{{- end }}
