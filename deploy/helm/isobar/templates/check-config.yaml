{{- /* Runs `isobar check config` on the new files, with the new image, before anything else changes. */}}
{{- if .Values.hooks.checkConfig }}
{{- $name := printf "%s-check" (include "isobar.fullname" .) }}
{{- /* Secrets and extra volumes are not mounted: they may be created by the release itself. */}}
{{- $args := list "check" "config" "--allow-missing-external-files" "/etc/isobar/config/prometheus.yml" }}
{{- if .Values.frontends.enabled }}{{ $args = append $args "/etc/isobar/config/frontend.yml" }}{{ end }}
{{- range .Values.extraArgs }}{{ if hasPrefix "--enable-feature=" . }}{{ $args = append $args . }}{{ end }}{{ end }}
{{- $container := dict "args" $args "volumeMounts" (list (dict "name" "config" "mountPath" "/etc/isobar/config")) }}
{{- if .Values.operatorObjects.enabled }}{{ $_ := set $container "env" (list (include "isobar.scrapeTokenVariable" . | fromYaml)) }}{{ end }}
{{- $spec := dict "restartPolicy" "Never" "volumes" (list (dict "name" "config" "configMap" (dict "name" $name))) }}
{{- /* The web configuration is checked too, if its Secrets exist already. */}}
{{- $webSecrets := list .Values.web.configSecret .Values.web.tlsSecret | compact }}
{{- $checksWeb := not (empty $webSecrets) }}
{{- range $webSecrets }}{{ if not (lookup "v1" "Secret" $.Release.Namespace .) }}{{ $checksWeb = false }}{{ end }}{{ end }}
{{- $jobs := dict "check" (include "isobar.command" (list . $container $spec)) }}
{{- if $checksWeb }}
{{- $args := list "check" "web-config" "/etc/isobar/web/web.yml" }}
{{- $container := dict "args" $args "volumeMounts" (list (dict "name" "web" "mountPath" "/etc/isobar/web")) }}
{{- $spec := dict "restartPolicy" "Never" "volumes" (list (include "isobar.webVolume" . | fromYaml)) }}
{{- $_ := set $jobs "web" (include "isobar.command" (list . $container $spec)) }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- include "isobar.config" . }}
{{- range $purpose, $pod := $jobs }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "isobar.commandName" (list $ $purpose $pod) }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
