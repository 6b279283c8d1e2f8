{{- $name := include "isobar.fullname" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    app.kubernetes.io/component: http
    {{- include "isobar.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "isobar.selector" . | nindent 4 }}
  ports:
  - {name: http, port: {{ .Values.service.port }}, targetPort: http}
---
# Lets nodes find each other, even before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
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
