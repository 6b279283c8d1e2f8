{{- $account := include "isobar.serviceAccount" . }}
{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
  {{- include "isobar.fields" (list .Values.serviceAccount "annotations") | indent 2 }}
automountServiceAccountToken: false
{{- end }}
{{- /* The namespaces in which each set of permissions is granted. */}}
{{- $objects := .Values.operatorObjects }}
{{- $all := list "*" }}
{{- $grants := dict "statefulset" (list .Release.Namespace) "secrets" (include "isobar.secretNamespaces" . | splitList "," | compact) }}
{{- if or .Values.kubernetesDiscovery $objects.enabled }}
{{- $_ := set $grants "nodes" $all }}
{{- $_ := set $grants "metrics" $all }}
{{- $_ := set $grants "targets" (.Values.discoveryNamespaces | default $all) }}
{{- else if .Values.cluster.readZones }}
{{- $_ := set $grants "zones" $all }}
{{- end }}
{{- if $objects.enabled }}{{ $_ := set $grants "objects" ($objects.namespaces | default $all) }}{{ end }}
{{- if .Values.standaloneFrontend }}{{ $grants = dict }}{{ end }}
{{- if .Values.dashboardConfigMaps.enabled }}{{ $_ := set $grants "dashboards" (.Values.dashboardConfigMaps.namespaces | default (list .Release.Namespace)) }}{{ end }}
{{- $permissions := include "isobar.permissions" . | fromYaml }}
{{- $roles := dict }}
{{- range $purpose, $namespaces := $grants }}
{{- range uniq $namespaces }}{{ $_ := set $roles . (concat (get $roles . | default list) (get $permissions $purpose)) }}{{ end }}
{{- end }}
{{- /* The name includes the release's namespace, because the roles of several releases can meet elsewhere. */}}
{{- range $namespace, $rules := $roles }}
{{- include "isobar.role" (list $ $namespace (printf "%s-%s" (include "isobar.fullname" $) $.Release.Namespace) $account $rules) }}
{{- end }}
{{- if $objects.enabled }}
{{- /* Targets get the token of this account, because that of the pods can read Secrets. A pod can project only its own token. */}}
{{- $scraper := printf "%s-scrape" (include "isobar.fullname" .) }}
{{- if eq $scraper $account }}{{ fail (printf "serviceAccount.name: the chart creates %s for the token that targets get" $scraper) }}{{ end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $scraper }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
  annotations:
    # Kubernetes deletes a token whose account does not exist yet.
    argocd.argoproj.io/sync-wave: "-1"
automountServiceAccountToken: false
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: {{ $scraper }}-token
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
  annotations:
    kubernetes.io/service-account.name: {{ $scraper }}
{{- include "isobar.role" (list . "*" (printf "%s-%s:scrape" (include "isobar.fullname" .) .Release.Namespace) $scraper $permissions.metrics) }}
{{- end }}
