{{/* The Alertmanager configuration for the value `receivers`. */}}
{{- define "isobar.routing" -}}
{{- if dig "isobar" "alertmanager_file" false .Values.config }}{{ fail "give receivers or config.isobar.alertmanager_file, not both" }}{{ end }}
{{- if .Values.standaloneFrontend }}{{ fail "receivers: a standalone frontend sends no notifications" }}{{ end }}
{{- $receivers := deepCopy .Values.receivers }}
{{- if not $receivers.pager }}{{ fail "receivers.pager is missing: pages would reach nobody" }}{{ end }}
{{- /* The end of the watchdog must not count as a heartbeat. */}}
{{- range $receivers.deadMansSwitch }}{{ range . }}{{ $_ := set . "send_resolved" false }}{{ end }}{{ end -}}
route:
  receiver: team
  group_by: [alertname, region, job]
  group_interval: 1m
  routes:
  - matchers: [alertname="IsobarWatchdog"]
    receiver: dead-mans-switch
    repeat_interval: 30s
  - matchers: ['severity=~"page|critical"']
    receiver: pager
receivers:
{{- range $key := list "team" "pager" "deadMansSwitch" }}
- {{ set (get $receivers $key | default dict) "name" (kebabcase $key) | toJson }}
{{- end }}
{{ end }}
