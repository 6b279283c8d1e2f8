{{- /* Scale-down: surplus storage nodes are drained before the upgrade and removed from the cluster after it. */}}
{{- $name := include "isobar.fullname" . }}
{{- $wanted := int .Values.replicas }}
{{- with $runs := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := int $runs.spec.replicas }}
{{- range untilStep $running $wanted 1 }}
{{- $claim := printf "data-%s-%d" $name . }}
{{- if and (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim) (not $.Values.persistence.reuse) }}
{{- fail (printf "replicas: the claim %s is left from before. A node that was drained and removed cannot start on it again: delete it. If its node is still in `isobar cluster status`, keep it and set persistence.reuse=true" $claim) }}
{{- end }}
{{- end }}
{{- if gt $running $wanted }}
{{- $admin := "--web.enable-admin-api" }}
{{- if not (and (has $admin (first $runs.spec.template.spec.containers).args) (has $admin $.Values.extraArgs)) }}
{{- fail (printf "replicas: to go from %d nodes to %d, replicas must be drained, which needs %s in extraArgs: upgrade with that first" $running $wanted $admin) }}
{{- end }}
{{- $server := printf "--server=http://%s-0.%s-peers:9090%s" $name $name (include "isobar.prefix" $) }}
{{- range $command, $hook := dict "drain" "pre-upgrade" "remove" "post-upgrade" }}
{{- $commands := dict }}
{{- range untilStep $wanted $running 1 }}
{{- $node := printf "%s-%d" $name . }}
{{- $_ := set $commands $node (list "cluster" $command $node $server) }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $command }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # A rejected drain fails the upgrade, and its pod is kept for the logs. A removal is retried until it succeeds.
  backoffLimit: {{ ternary 0 10 (eq $command "drain") }}
  template:
    metadata:
      labels:
        {{- include "isobar.selectorOf" (list $ "hook") | nindent 8 }}
    spec:
      restartPolicy: {{ ternary "Never" "OnFailure" (eq $command "drain") }}
      {{- include "isobar.commands" (list $ $commands) | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
