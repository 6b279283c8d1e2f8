{{/* The values of `web` and what follows from them, as YAML. */}}
{{- define "isobar.web" -}}
{{- $web := .Values.web }}
{{- $client := $web.client }}
{{- $secrets := dict "basicAuthSecret" $client.basicAuthSecret "tokenSecret" $client.tokenSecret "certificateSecret" $client.certificateSecret }}
{{- toYaml (merge (dict
  "configSecret" $web.configSecret
  "tlsSecret" $web.tlsSecret
  "scheme" (ternary "http" "https" (empty $web.tlsSecret))
  "serverName" ($web.serverName | default (printf "%s.%s.svc" (include "isobar.fullname" .) .Release.Namespace))
  "hasCa" (and (not (empty $web.tlsSecret)) (not $web.publicCa))
  "authenticates" (not (empty (compact (values $secrets))))
) $secrets) }}
{{- end }}

{{/* The URL of a Service of the release: (list $ host). */}}
{{- define "isobar.url" -}}
{{- $root := first . -}}
{{ (include "isobar.web" $root | fromYaml).scheme }}://{{ last . }}:{{ $root.Values.service.port }}{{ include "isobar.prefix" $root }}
{{- end }}

{{/* The target of a probe: (list $ path). A kubelet has no credentials, so with a web configuration it gets a port of its own. */}}
{{- define "isobar.probe" -}}
{{- if (first .).Values.web.configSecret -}}
{path: {{ last . }}, port: probes}
{{- else -}}
{path: {{ include "isobar.prefix" (first .) }}{{ last . }}, port: internal}
{{- end }}
{{- end }}

{{/* The http_config of requests to the release's own pods, as YAML. It only names files of the volume `client`. */}}
{{- define "isobar.httpClient" -}}
{{- $web := include "isobar.web" . | fromYaml }}
{{- if $web.basicAuthSecret }}
basic_auth: {username_file: /etc/isobar/client/username, password_file: /etc/isobar/client/password}
{{- else if $web.tokenSecret }}
authorization: {credentials_file: /etc/isobar/client/token}
{{- end }}
{{- if $web.tlsSecret }}
tls_config:
  server_name: {{ $web.serverName | quote }}
  {{- if $web.hasCa }}
  ca_file: /etc/isobar/client/ca.crt
  {{- end }}
  {{- if $web.certificateSecret }}
  cert_file: /etc/isobar/client/tls.crt
  key_file: /etc/isobar/client/tls.key
  {{- end }}
{{- end }}
{{- end }}

{{/* The volume with that http_config and its files. It has no key of the server. */}}
{{- define "isobar.clientVolume" -}}
{{- $web := include "isobar.web" . | fromYaml -}}
name: client
projected:
  defaultMode: 0440
  sources:
  - configMap: {name: {{ include "isobar.fullname" . }}, items: [{key: http-client.yml, path: http-client.yml}]}
  {{- if $web.hasCa }}
  - secret: {name: {{ $web.tlsSecret | quote }}, items: [{key: ca.crt, path: ca.crt}]}
  {{- end }}
  {{- with $web.basicAuthSecret }}
  - secret: {name: {{ quote . }}, items: [{key: username, path: username}, {key: password, path: password}]}
  {{- end }}
  {{- with $web.tokenSecret }}
  - secret: {name: {{ quote . }}, items: [{key: token, path: token}]}
  {{- end }}
  {{- with $web.certificateSecret }}
  - secret: {name: {{ quote . }}, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
  {{- end }}
{{- end }}

{{/* The volume with web.yml and, beside it, the files that it names. */}}
{{- define "isobar.webVolume" -}}
name: web
projected:
  defaultMode: 0440
  sources:
  {{- range list .Values.web.configSecret .Values.web.tlsSecret | compact | uniq }}
  - secret: {name: {{ quote . }}}
  {{- end }}
{{- end }}

{{/* `regions`, as YAML. The region that is this release gets the scheme and the client settings of `web`, unless it has its own. */}}
{{- define "isobar.regions" -}}
{{- $regions := deepCopy (.Values.regions | default list) }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- if and $web.configSecret (not .Values.standaloneFrontend) }}
{{- $name := include "isobar.fullname" . }}
{{- /* The main Service or one of its pods. Only complete names match, so that no other host gets the credentials. */}}
{{- $ownUrl := printf `^https?://(%s|%s-[0-9]+\.%s-peers)(\.%s(\.svc(\.cluster\.local)?)?)?(:[0-9]+)?(/|$)` $name $name $name .Release.Namespace }}
{{- range $region := $regions }}
{{- $isOwn := true }}
{{- $endpoints := list }}
{{- range $region.endpoints }}
{{- $isOwn = and $isOwn (regexMatch $ownUrl .) }}
{{- $endpoints = append $endpoints (regexReplaceAll "^https?" . $web.scheme) }}
{{- end }}
{{- if $isOwn }}
{{- $_ := set $region "endpoints" $endpoints }}
{{- $client := include "isobar.httpClient" $ | fromYaml }}
{{- if pick $region "basic_auth" "authorization" "oauth2" "bearer_token" "bearer_token_file" }}{{ $client = pick $client "tls_config" }}{{ end }}
{{- range $key, $value := $client }}{{ if not (hasKey $region $key) }}{{ $_ := set $region $key $value }}{{ end }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- toYaml $regions }}
{{- end }}

{{/* Rejects values of `web` that contradict each other or the Secret, and an admin API that anyone outside could use. */}}
{{- define "isobar.checkWeb" -}}
{{- $web := include "isobar.web" . | fromYaml }}
{{- if and (or $web.tlsSecret $web.authenticates) (not $web.configSecret) }}
{{- fail "web.configSecret is missing: without a web configuration, the nodes use neither TLS nor authentication" }}
{{- end }}
{{- if and $web.basicAuthSecret $web.tokenSecret }}{{ fail "web.client: give basicAuthSecret or tokenSecret, not both" }}{{ end }}
{{- if and $web.certificateSecret (not $web.tlsSecret) }}{{ fail "web.client.certificateSecret needs web.tlsSecret" }}{{ end }}
{{- if and $web.configSecret (hasKey .Values.files "http-client.yml") }}{{ fail "files: the chart generates http-client.yml itself" }}{{ end }}

{{- /* Without access to the cluster, or before the Secret exists, the client's credentials are the only sign of authentication. */}}
{{- $isProtected := $web.authenticates }}
{{- $secret := dict }}
{{- with $web.configSecret }}{{ $secret = lookup "v1" "Secret" $.Release.Namespace . }}{{ end }}
{{- if $secret }}
{{- $file := dig "data" "web.yml" "" $secret | required (printf "web.configSecret: the Secret %s has no key web.yml" $web.configSecret) | b64dec | fromYaml }}
{{- if $file.Error }}{{ fail (printf "web.configSecret: web.yml in the Secret %s is not valid YAML" $web.configSecret) }}{{ end }}
{{- $tls := $file.tls_server_config | default dict }}
{{- if ne (empty (pick $tls "cert" "cert_file")) (empty $web.tlsSecret) }}
{{- fail "web.tlsSecret must be set if, and only if, web.yml has a certificate in tls_server_config" }}
{{- end }}
{{- $hasUsers := or $file.basic_auth_users ($file.isobar).bearer_tokens ($file.isobar).jwt ($file.isobar).trusted_proxy }}
{{- if and $hasUsers (not (or $web.basicAuthSecret $web.tokenSecret)) }}
{{- fail "web.yml has users or tokens, or single sign-on: set web.client.basicAuthSecret or web.client.tokenSecret, for the self-scrape and `helm test`" }}
{{- end }}
{{- $clientAuth := $tls.client_auth_type | default "" }}
{{- if and (hasPrefix "Require" $clientAuth) (not $web.certificateSecret) }}
{{- fail "web.yml requires client certificates: set web.client.certificateSecret, for the self-scrape and `helm test`" }}
{{- end }}
{{- $isProtected = or $hasUsers (eq $clientAuth "RequireAndVerifyClientCert") (and $web.authenticates $file.isobar) }}
{{- end }}

{{- if and (has "--web.enable-admin-api" .Values.extraArgs) (not $isProtected) (not .Values.web.allowUnauthenticatedAdminApi) }}
{{- $exposedBy := list }}
{{- $hasAdmin := has "admin" (.Values.web.externalRoles | default list) }}
{{- if and $hasAdmin (ne .Values.service.type "ClusterIP") }}{{ $exposedBy = append $exposedBy "service.type" }}{{ end }}
{{- if and $hasAdmin .Values.httpRoute.enabled }}{{ $exposedBy = append $exposedBy "httpRoute" }}{{ end }}
{{- range include "isobar.aliases" . | fromYamlArray }}
{{- if and .isExposed (or (eq .access "internal") (and $hasAdmin (eq .access "external"))) }}{{ $exposedBy = append $exposedBy "service.aliases" }}{{ end }}
{{- end }}
{{- range list .Values.ingress .Values.ingress.frontends }}
{{- /* Other controllers ignore these annotations. */}}
{{- $annotations := merge dict (.annotations | default dict) ($.Values.ingress.annotations | default dict) }}
{{- $authUrl := get $annotations "nginx.ingress.kubernetes.io/auth-url" }}
{{- $authType := get $annotations "nginx.ingress.kubernetes.io/auth-type" }}
{{- $authenticates := and (eq ($.Values.ingress.className | toString) "nginx") (or $authUrl (has $authType (list "basic" "digest"))) }}
{{- if and $hasAdmin $.Values.ingress.enabled .host (not $authenticates) }}{{ $exposedBy = append $exposedBy "ingress" }}{{ end }}
{{- end }}
{{- with $exposedBy }}
{{- fail (printf "--web.enable-admin-api would let anyone export and delete all data through %s. Turn on authentication with web.configSecret and web.client, or, if something in front of Isobar restricts access, set web.allowUnauthenticatedAdminApi=true" (uniq . | join " and ")) }}
{{- end }}
{{- end }}
{{- end }}
