{{/* The `data` of the ConfigMap. */}}
{{- define "isobar.config" -}}
{{- /* The same file for each pod: the nodes share targets and rules. */}}
{{- /* Each pod by its name, so that a missing one is noticed. */}}
{{- $pods := list }}
{{- range $pod := until (int .Values.replicas) }}
{{- $name := printf "%s-%d" (include "isobar.fullname" $) $pod }}
{{- $target := printf "%s.%s-peers:9090" $name (include "isobar.fullname" $) }}
{{- $pods = append $pods (dict "targets" (list $target) "labels" (dict "instance" (printf "%s:9090" $name))) }}
{{- end }}
{{- $self := dict "job_name" "isobar" "static_configs" $pods }}
{{- $services := list }}
{{- range $component, $_ := include "isobar.workloads" . | fromYaml }}
{{- $services = append $services (printf "%s-%s-all" (include "isobar.fullname" $) $component) }}
{{- end }}
{{- with $services }}{{ $_ := set $self "dns_sd_configs" (list (dict "names" . "type" "A" "port" 9090) (dict "names" . "type" "AAAA" "port" 9090)) }}{{ end }}
{{- with include "isobar.prefix" . }}{{ $_ := set $self "metrics_path" (printf "%s/metrics" .) }}{{ end }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- $client := include "isobar.httpClient" . | fromYaml }}
{{- $self = merge $self $client }}
{{- if $web.tlsSecret }}{{ $_ := set $self "scheme" "https" }}{{ end }}
{{- $config := deepCopy .Values.config }}
{{- if not (dig "storage" "tsdb" "retention" false $config) }}
{{- $config = merge $config (dict "storage" (dict "tsdb" (dict "retention" .Values.retention))) }}
{{- end }}
{{- $jobs := $config.scrape_configs | default list }}
{{- $named := false }}
{{- range $jobs }}{{ if eq (toString .job_name) "isobar" }}{{ $named = true }}{{ end }}{{ end }}
{{- if not $named }}{{ $jobs = append $jobs $self }}{{ end }}
{{- $_ := set $config "scrape_configs" $jobs }}
{{- with .Values.operatorObjects }}
{{- if .enabled }}
{{- $objects := dict }}
{{- with .selector }}{{ $_ := set $objects "selector" . }}{{ end }}
{{- with .kubeletService }}{{ $_ := set $objects "kubelet_service" . }}{{ end }}
{{- with .namespaces }}{{ $_ := set $objects "namespaces" . }}{{ end }}
{{- $config = merge $config (dict "isobar" (dict "prometheus_operator" $objects)) }}
{{- end }}
{{- end }}
{{- $own := dict }}
{{- if .Values.rules.evaluate }}
{{- range $path, $text := .Files.Glob "rules/isobar.yml" }}{{ $_ := set $own (printf "chart-%s" (base $path)) (include "isobar.linked" (list $ $text)) }}{{ end }}
{{- $_ := set $config "rule_files" (concat ($config.rule_files | default list) (keys $own | sortAlpha)) }}
{{- end }}
{{- if .Values.receivers }}
{{- $_ := set $own "chart-alertmanager.yml" (include "isobar.routing" .) }}
{{- $config = merge $config (dict "isobar" (dict "alertmanager_file" "chart-alertmanager.yml")) }}
{{- end }}
{{- /* Frontends neither scrape nor evaluate. */}}
{{- $frontend := omit (deepCopy $config) "scrape_configs" "scrape_config_files" "rule_files" "alerting" }}
{{- with $frontend.isobar }}{{ $_ := unset . "prometheus_operator" }}{{ $_ := unset . "slo_files" }}{{ with .federation }}{{ $_ := unset . "slo_files" }}{{ $_ := unset . "rule_files" }}{{ end }}{{ end }}
{{- if .Values.standaloneFrontend }}{{ $config = deepCopy .Values.config }}{{ $own = dict }}{{ end }}
{{- with include "isobar.regions" . | fromYamlArray }}
{{- $_ := merge $frontend (dict "isobar" (dict "federation" (dict "regions" .))) }}
{{- if or $.Values.standaloneFrontend (not $.Values.frontends.enabled) (dig "isobar" "federation" "rule_files" false $config) (dig "isobar" "federation" "slo_files" false $config) (dig "isobar" "federation" "definitions" false $config) }}
{{- $_ := merge $config (dict "isobar" (dict "federation" (dict "regions" .))) }}
{{- end }}
{{- end }}
{{- if .Values.dashboardConfigMaps.enabled }}
{{- $namespaces := .Values.dashboardConfigMaps.namespaces | default (list .Release.Namespace) }}
{{- $source := dict "selector" .Values.dashboardConfigMaps.selector "namespaces" (ternary list $namespaces (has "*" $namespaces)) }}
{{- range list $config $frontend }}{{ $_ := merge . (dict "isobar" (dict "dashboard_configmaps" $source)) }}{{ end }}
{{- end }}
{{- with .Values.backup }}
{{- if .objstoreSecret }}
{{- $schedule := dict "objstore_config_file" (printf "/etc/isobar/backup/%s" .objstoreKey) "interval" .interval "keep" (int .keep) }}
{{- $config = merge $config (dict "isobar" (dict "backup" $schedule)) }}
{{- end }}
{{- end }}
{{- with .Values.coldStorage }}
{{- if .objstoreSecret }}
{{- $file := printf "/etc/isobar/cold-storage/%s" .objstoreKey }}
{{- $cold := dict "objstore_config_file" $file "enabled" .enabled "after" .after "cache_size" .cacheSize "deletion_delay" .deletionDelay }}
{{- $config = merge $config (dict "isobar" (dict "cold_storage" $cold)) }}
{{- end }}
{{- end }}
data:
  replicas: {{ .Values.replicas | quote }}
  prometheus.yml: |
    {{- $config | toYaml | nindent 4 }}
  {{- if .Values.frontends.enabled }}
  frontend.yml: |
    {{- $frontend | toYaml | nindent 4 }}
  {{- end }}
  {{- if $web.configSecret }}
  http-client.yml: |
    {{- $client | toYaml | nindent 4 }}
  {{- end }}
  {{- range $name, $text := merge $own .Values.files }}
  {{ $name }}: {{ $text | quote }}
  {{- end }}
{{- end }}
