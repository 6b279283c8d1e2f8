{{- /* `helm test`: queries every shard, which fails when one of them has no leader. Retries for two minutes. */}}
{{- $url := include "isobar.url" (list . (include "isobar.queries" .)) }}
{{- $container := dict "args" (list "query" "instant" $url "up") }}
{{- $spec := dict "restartPolicy" "OnFailure" "activeDeadlineSeconds" 120 }}
{{- if .Values.web.configSecret }}
{{- $_ := set $container "args" (append $container.args "--http.config.file=/etc/isobar/client/http-client.yml") }}
{{- $_ := set $container "volumeMounts" (list (dict "name" "client" "mountPath" "/etc/isobar/client")) }}
{{- $_ := set $spec "volumes" (list (include "isobar.clientVolume" . | fromYaml)) }}
{{- end }}
{{- $pod := include "isobar.command" (list . $container $spec) }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- $metadata := dict "name" (include "isobar.commandName" (list . "test" $pod)) "namespace" .Release.Namespace "annotations" $hook }}
apiVersion: v1
kind: Pod
{{ merge (fromYaml $pod) (dict "metadata" $metadata) | toYaml }}
