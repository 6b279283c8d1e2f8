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
  - {name: peers, port: 9095, targetPort: peers}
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
  - {name: peers, port: 9095, targetPort: peers}
{{- end }}
{{- range .Values.service.aliases }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  selector:
    {{- include "isobar.selectorOf" (list $ (ternary "query" "store" (contains "query" (include "isobar.components" $)))) | nindent 4 }}
  ports:
  - {{ include "isobar.httpPort" (list $ $.Values.service.port) }}
{{- end }}
