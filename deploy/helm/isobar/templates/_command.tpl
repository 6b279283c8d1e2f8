{{/* The template of a pod that runs one command: (list $ container spec), with further fields of each. */}}
{{- define "isobar.command" -}}
{{- $root := first . }}
{{- $values := pick $root.Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- range $key, $value := $root.Values.hooks }}{{ $_ := set $values $key $value }}{{ end -}}
metadata:
  {{- include "isobar.podMetadata" (list $root "hook" $values) | nindent 2 }}
spec:
  {{- toYaml (last .) | nindent 2 }}
  automountServiceAccountToken: {{ hasKey (last .) "serviceAccountName" }}
  securityContext:
    {{- toYaml $root.Values.podSecurityContext | nindent 4 }}
  {{- include "isobar.fields" (list $values "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName") | indent 2 }}
  containers:
  - name: isobar
    image: {{ include "isobar.image" $root | quote }}
    imagePullPolicy: {{ $root.Values.image.pullPolicy }}
    {{- toYaml (index . 1) | nindent 4 }}
    {{- include "isobar.fields" (list $values "resources") | indent 4 }}
    terminationMessagePolicy: FallbackToLogsOnError
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
{{- end }}

{{/* The name of a Job or Pod: (list $ purpose template). These are immutable, so for `kubectl apply` it changes with the template. */}}
{{- define "isobar.commandName" -}}
{{ include "isobar.fullname" (first .) | trunc 47 | trimSuffix "-" }}-{{ index . 1 }}-{{ sha256sum (last .) | trunc 8 }}
{{- end }}
