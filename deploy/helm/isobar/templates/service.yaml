{{- $name := include "isobar.fullname" . }}
{{- $exposed := include "isobar.exposedService" . }}
{{- $isExposed := eq $exposed $name }}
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
  {{- if or $isExposed (not $exposed) }}
  {{- include "isobar.fields" (list .Values.service "annotations") | indent 2 }}
  {{- end }}
spec:
  type: {{ ternary .Values.service.type "ClusterIP" $isExposed }}
  {{- if $isExposed }}
  {{- include "isobar.fields" (list .Values.service "loadBalancerSourceRanges") | indent 2 }}
  {{- end }}
  selector:
    {{- include "isobar.selectorOf" (list . (include "isobar.components" . | splitList "," | first)) | nindent 4 }}
  ports:
  - {{ include "isobar.servicePort" (list . "http" .Values.service.port (ternary "external" "internal" $isExposed)) }}
  {{- if not $isExposed }}
  {{- include "isobar.externalPort" . | nindent 2 }}
  {{- end }}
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
{{- range $alias := include "isobar.aliases" . | fromYamlArray }}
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
    {{- include "isobar.selectorOf" (list $ .component) | nindent 4 }}
  ports:
  - {{ include "isobar.servicePort" (list $ .portName .port .access) }}
{{- end }}
