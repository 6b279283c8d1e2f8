{{- include "isobar.check" . }}
{{- $name := include "isobar.fullname" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # Bootstrap needs all pods. Updates still roll one pod at a time, each after the previous one is ready.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "isobar.selector" . | nindent 6 }}
  template:
    {{- include "isobar.pod" (list . "store" .Values) | nindent 4 }}
  volumeClaimTemplates:
  - metadata:
      name: data
      labels:
        {{- include "isobar.selector" . | nindent 8 }}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.persistence.storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources: {requests: {storage: {{ .Values.persistence.size }}}}
