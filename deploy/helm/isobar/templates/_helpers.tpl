{{- define "isobar.name" -}}
{{- .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/* The prefix of pod and service names; leaves room for their suffixes. */}}
{{- define "isobar.fullname" -}}
{{- $name := include "isobar.name" . }}
{{- $both := ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) }}
{{- .Values.fullnameOverride | default $both | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "isobar.selector" -}}
app.kubernetes.io/name: {{ include "isobar.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* The values of the enabled stateless workloads by component, as YAML. */}}
{{- define "isobar.workloads" -}}
{{- $on := dict }}
{{- range $component, $own := dict "scrape" .Values.scrapers "query" .Values.frontends "alert" .Values.alerting }}
{{- if or $own.enabled (and $.Values.standaloneFrontend (eq $component "query")) }}{{ $_ := set $on $component $own }}{{ end }}
{{- end }}
{{- toYaml $on }}
{{- end }}

{{/* All components, separated by commas. The first is behind the main Service. */}}
{{- define "isobar.components" -}}
{{- if .Values.standaloneFrontend }}query{{ else }}{{ prepend (include "isobar.workloads" . | fromYaml | keys | sortAlpha) "store" | join "," }}{{ end }}
{{- end }}

{{/* The selector labels of a component: (list $ component). */}}
{{- define "isobar.selectorOf" -}}
{{- $name := include "isobar.name" (first .) -}}
app.kubernetes.io/name: {{ ternary $name (printf "%s-%s" (trunc 56 $name) (last .)) (eq (last .) "store") }}
app.kubernetes.io/instance: {{ (first .).Release.Name }}
{{- end }}

{{/* --role of a component: (list $ component). Storage nodes take every role without a workload of its own. */}}
{{- define "isobar.roles" -}}
{{- $values := (first .).Values }}
{{- $store := printf "store%s%s" (ternary "" ",scrape" $values.scrapers.enabled) (ternary "" ",rule,alert" $values.alerting.enabled) }}
{{- index (dict "store" $store "scrape" "scrape" "query" "query" "alert" "rule,alert") (last .) }}
{{- end }}

{{/* The Service that queries go to. */}}
{{- define "isobar.queries" -}}
{{ include "isobar.fullname" . }}{{ if .Values.frontends.enabled }}-query{{ end }}
{{- end }}

{{- define "isobar.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "isobar.fullname" .) }}
{{- end }}

{{/* The variable that names the token which scrapes send in place of the pod's own. */}}
{{- define "isobar.scrapeTokenVariable" -}}
{name: ISOBAR_SCRAPE_TOKEN_FILE, value: /var/run/secrets/isobar/scrape/token}
{{- end }}

{{/* The keys of a dictionary that have a value, as YAML: (list dictionary key...). */}}
{{- define "isobar.fields" -}}
{{- range $key := rest . }}
{{- with index (first $) $key }}
{{ toYaml (dict $key .) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The namespaces in which operator objects may refer to Secrets, separated by commas; * is all. A release that already reads all keeps doing so. */}}
{{- define "isobar.secretNamespaces" -}}
{{- $objects := .Values.operatorObjects }}
{{- if not $objects.enabled }}
{{- else if kindIs "slice" $objects.secretNamespaces }}{{ join "," $objects.secretNamespaces }}
{{- else if $objects.namespaces }}{{ join "," $objects.namespaces }}
{{- else }}
{{- $role := lookup "rbac.authorization.k8s.io/v1" "ClusterRole" "" (printf "%s-%s" (include "isobar.fullname" .) .Release.Namespace) }}
{{- ternary "*" .Release.Namespace (contains `"secrets"` (toJson $role.rules)) }}
{{- end }}
{{- end }}

{{- define "isobar.labels" -}}
{{ include "isobar.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "isobar.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* The labels and annotations of a pod: (list $ component values). */}}
{{- define "isobar.podMetadata" -}}
{{- $root := first . }}
{{- $component := index . 1 }}
{{- $annotations := dict }}
{{- /* A classic sidecar would stop long before a draining node, and would keep a Job from completing. */}}
{{- if semverCompare ">=1.29-0" $root.Capabilities.KubeVersion.Version }}{{ $_ := set $annotations "sidecar.istio.io/nativeSidecar" "true" }}{{ end }}
{{- if not (has $component (list "store" "hook")) }}{{ $_ := set $annotations "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "data" }}{{ end }}
{{- $selector := include "isobar.selectorOf" (list $root $component) | fromYaml -}}
labels:
  {{- merge $selector ((last .).podLabels | default dict) ($root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with mergeOverwrite $annotations ((last .).podAnnotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The URL under which browsers reach the release, if the values tell. The frontends come first, since they show all regions. */}}
{{- define "isobar.publicUrl" -}}
{{- $urls := list .Values.externalUrl }}
{{- if .Values.ingress.enabled }}
{{- range list .Values.ingress.frontends .Values.ingress }}
{{- if .host }}{{ $urls = append $urls (printf "%s://%s" (ternary "http" "https" (empty .tlsSecret)) .host) }}{{ end }}
{{- end }}
{{- end }}
{{- if .Values.httpRoute.enabled }}
{{- range concat ((.Values.httpRoute.frontends).hostnames | default list) (.Values.httpRoute.hostnames | default list) }}
{{- $urls = append $urls (print "https://" .) }}
{{- end }}
{{- end }}
{{- $usable := list }}
{{- range compact $urls }}{{ if not (contains "://*" .) }}{{ $usable = append $usable . }}{{ end }}{{ end }}
{{- first $usable | default "" }}
{{- end }}

{{/* The path of externalUrl, without a slash at its end: the prefix of all paths. */}}
{{- define "isobar.prefix" -}}
{{- with .Values.externalUrl }}{{ (urlParse .).path | trimSuffix "/" }}{{ end }}
{{- end }}

{{/* A file of rules or a dashboard, with its runbook links set to the published URL: (list $ text). */}}
{{- define "isobar.linked" -}}
{{- $text := toString (last .) }}
{{- with (first .).Values.runbooks }}{{ $text = replace "docs/operate/runbooks.md" . $text }}{{ end }}
{{- $text }}
{{- end }}

{{/* Rejects values that conflict with the chart's own flags or would break its probes. */}}
{{- define "isobar.check" -}}
{{- range .Values.extraArgs }}
{{- $flag := (splitList "=" .) | first }}
{{- if eq $flag "--web.anonymous-roles" }}
{{- fail "extraArgs: the chart sets --web.anonymous-roles itself; use web.externalRoles" }}
{{- end }}
{{- if has $flag (list "--role" "--region" "--config.file" "--storage.tsdb.path" "--web.listen-address" "--web.external-url" "--web.route-prefix" "--web.probe-address" "--node.name" "--node.zone" "--cluster.name" "--cluster.secret-file" "--cluster.listen-address" "--cluster.advertise-address" "--cluster.join" "--cluster.bootstrap-expect" "--cluster.shards" "--cluster.replication-factor" "--cluster.statefulset") }}
{{- fail (printf "extraArgs: the chart sets %s itself; use the value for it" $flag) }}
{{- end }}
{{- if eq $flag "--web.config.file" }}
{{- fail "extraArgs: use web.configSecret instead of --web.config.file, so that the probes and clients follow it" }}
{{- end }}
{{- end }}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart" }}
{{- if hasKey ($.Values.commonLabels | default dict) . }}{{ fail (printf "commonLabels: the chart sets %s itself" .) }}{{ end }}
{{- end }}
{{- if .Values.standaloneFrontend }}
{{- if not (or .Values.regions (dig "isobar" "federation" "regions" false .Values.config)) }}{{ fail "standaloneFrontend needs `regions`" }}{{ end }}
{{- if or .Values.scrapers.enabled .Values.alerting.enabled .Values.operatorObjects.enabled (.Values.backup).objstoreSecret (.Values.coldStorage).objstoreSecret }}
{{- fail "standaloneFrontend: scrapers, alerting, operatorObjects, backup and coldStorage need storage nodes" }}
{{- end }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace (include "isobar.fullname" .) }}
{{- fail "standaloneFrontend would delete the storage nodes of this release; install it as another release" }}
{{- end }}
{{- end }}
{{- include "isobar.checkWeb" . }}
{{- include "isobar.checkAccess" . }}
{{- $frontendHosts := or (and .Values.ingress.enabled (.Values.ingress.frontends).host) (and .Values.httpRoute.enabled (.Values.httpRoute.frontends).hostnames) }}
{{- if and $frontendHosts (not (or .Values.frontends.enabled .Values.standaloneFrontend)) }}
{{- fail "ingress.frontends and httpRoute.frontends need frontends.enabled" }}
{{- end }}
{{- if and .Values.ingress.enabled (not (or .Values.ingress.host (.Values.ingress.frontends).host)) }}
{{- fail "ingress.host is missing: the name under which the ingress is reached" }}
{{- end }}
{{- if and .Values.httpRoute.enabled (not .Values.httpRoute.parentRefs) }}
{{- fail "httpRoute.parentRefs is missing: the gateways that the route belongs to" }}
{{- end }}
{{- if and .Values.cluster.tls.issuerRef .Values.cluster.tls.existingSecret }}
{{- fail "cluster.tls: give issuerRef or existingSecret, not both" }}
{{- end }}
{{- range list "prometheus.yml" "frontend.yml" "replicas" }}
{{- if hasKey $.Values.files . }}{{ fail (printf "files: the chart generates %s itself; the configuration is the value `config`" .) }}{{ end }}
{{- end }}
{{- range $key := list "scrapers" "frontends" }}
{{- $own := index $.Values $key }}
{{- if and $own.enabled $own.autoscaling.enabled }}
{{- if lt (int $own.autoscaling.maxReplicas) (int $own.replicas) }}
{{- fail (printf "%s.autoscaling.maxReplicas is less than %s.replicas, which is the minimum" $key $key) }}
{{- end }}
{{- if not (dig "requests" "cpu" "" ($own.resources | default dict)) }}
{{- fail (printf "%s.resources.requests.cpu is missing: the autoscaler goes by it" $key) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
