{{- /* Stateless nodes. */}}
{{- range $component, $own := include "isobar.workloads" . | fromYaml }}
{{- $name := printf "%s-%s" (include "isobar.fullname" $) $component }}
{{- $selector := include "isobar.selectorOf" (list $ $component) }}
{{- $scales := dig "autoscaling" "enabled" false $own }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  {{- if not $scales }}
  replicas: {{ $own.replicas }}
  {{- end }}
  # A stopping pod hands its work to the remaining ones.
  strategy: {rollingUpdate: {maxUnavailable: 0, maxSurge: 1}}
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- $selector | nindent 6 }}
  template:
    {{- include "isobar.pod" (list $ $component $own) | nindent 4 }}
---
# Resolves to each pod, for scraping.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-all
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/component: http
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {{ include "isobar.httpPort" (list $ 9090) }}
{{- if not $.Values.standaloneFrontend }}
---
# Nodes dial these pods by IP, but a mesh rejects traffic to a port that no Service lists.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-rpc
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    app.kubernetes.io/component: peers
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {name: peers, port: 9095, targetPort: peers, appProtocol: tcp}
{{- end }}
{{- if eq $component "query" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {{ include "isobar.httpPort" (list $ $.Values.service.port) }}
  {{- include "isobar.externalPort" $ | nindent 2 }}
{{- end }}
{{- if $scales }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $own.replicas }}
  maxReplicas: {{ $own.autoscaling.maxReplicas }}
  metrics:
  - type: Resource
    resource: {name: cpu, target: {type: Utilization, averageUtilization: {{ $own.autoscaling.cpuPercent }}}}
  behavior:
    scaleDown:
      policies: [{type: Pods, value: 1, periodSeconds: 60}]
{{- end }}
{{- end }}
