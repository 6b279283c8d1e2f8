{{- include "isobar.check" . }}
{{- if not .Values.standaloneFrontend }}
{{- $name := include "isobar.fullname" . }}
{{- $pod := include "isobar.pod" (list . "store" .Values.storage) }}
{{- $volume := printf "size=%s,storageClass=%s" .Values.persistence.size .Values.persistence.storageClass }}
{{- $annotations := dict "isobar/pod-template" (fromYaml $pod | toJson | sha256sum) "isobar/volume" $volume }}
{{- include "isobar.checkUpgrade" (list . $annotations) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
  annotations:
    {{- toYaml $annotations | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # Bootstrap needs all pods. The controller then ignores failed pods during an update, so the nodes guard the quorum (--cluster.statefulset).
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "isobar.selector" . | nindent 6 }}
  template:
    {{- $pod | nindent 4 }}
  volumeClaimTemplates:
  # The API server adds these two fields, and Argo CD would report the difference.
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
      labels:
        {{- include "isobar.selector" . | nindent 8 }}
    spec:
      accessModes: [ReadWriteOnce]
      {{- with .Values.persistence.storageClass }}
      storageClassName: {{ . }}
      {{- end }}
      resources: {requests: {storage: {{ .Values.persistence.size }}}}
{{- end }}
