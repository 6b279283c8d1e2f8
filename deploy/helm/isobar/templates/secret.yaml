{{- $tls := .Values.cluster.tls }}
{{- $ownTls := and $tls.enabled (not $tls.existingSecret) (not $tls.issuerRef) }}
{{- if and (not .Values.standaloneFrontend) (or (not .Values.cluster.existingSecret) $ownTls) }}
{{- $name := printf "%s-peers" (include "isobar.fullname" .) }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- if dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing }}
{{- /* The Secret belongs to the Helm release, so Helm would delete it if it were left out. */}}
{{- $data := merge $existing.data (dict "secret" (randAlphaNum 43 | b64enc)) }}
{{- if and $ownTls (not (hasKey $data "tls.crt")) }}
{{- $ca := genCA "isobar peers" 3650 }}
{{- $node := genSignedCert "isobar node" nil (list .Values.cluster.name) 3650 $ca }}
{{- $_ := merge $data (dict "tls.crt" (b64enc $node.Cert) "tls.key" (b64enc $node.Key) "ca.crt" (b64enc $ca.Cert)) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
data:
  {{- toYaml $data | nindent 2 }}
{{- else }}
{{- /* A Job creates it once, so that the manifests hold nothing random. It is no hook, because not every tool runs hooks. */}}
{{- $account := printf "%s-secret" (include "isobar.fullname" .) }}
{{- $args := list "cluster" "create-secret" $name (print "--namespace=" .Release.Namespace) (print "--cluster.name=" .Values.cluster.name) }}
{{- /* Without app.kubernetes.io/instance, by which Argo CD would track the Secret and then prune it. */}}
{{- $args = append $args (print "--label=app.kubernetes.io/name=" (include "isobar.name" .)) }}
{{- $pod := include "isobar.command" (list . (dict "args" $args) (dict "restartPolicy" "Never" "serviceAccountName" $account)) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- include "isobar.role" (list . .Release.Namespace (print $name "-secret") $account (include "isobar.permissions" . | fromYaml).peerSecret) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "isobar.commandName" (list . "secret" $pod) }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "isobar.labels" . | nindent 4 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- end }}
