{{/*
The HTTP listeners of a pod, as YAML: the port, its name, and the roles of clients without credentials. A request that a
gateway has forwarded lacks the `internalRoles`, so an Ingress or route that the chart does not know is no way around the external ones.

A Service resolves a port's name for each pod. What leads in from outside goes to the name `http`, and so reaches all pods during an
upgrade, including those that have only one listener, under that name. Everything else goes to a number.
*/}}
{{- define "isobar.listeners" -}}
{{- $external := prepend (.Values.web.externalRoles | default list) "read" | uniq | toJson -}}
- {name: internal, port: 9090, roles: {{ $external }}, internalRoles: [admin]}
- {name: http, port: 9092, roles: {{ $external }}}
- {name: alertmanager, port: 9093, roles: [read, alerts, silence], qualifier: "@only"}
{{- end }}

{{/* An HTTP port of a Service: (list $ name number access). The access is internal, external or alertmanager. */}}
{{- define "isobar.servicePort" -}}
{{- $port := dict "name" (index . 1) "port" (int (index . 2)) "targetPort" (get (dict "internal" 9090 "external" "http" "alertmanager" 9093) (last .)) }}
{{- if (first .).Values.web.tlsSecret }}{{ $_ := set $port "appProtocol" "https" }}{{ end }}
{{- toJson $port }}
{{- end }}

{{/* The HTTP port of a Service for the pods of the cluster: (list $ number). */}}
{{- define "isobar.httpPort" -}}
{{ include "isobar.servicePort" (list (first .) "http" (last .) "internal") }}
{{- end }}

{{/* The number of the port `external`, to which the Ingresses and HTTPRoutes lead. */}}
{{- define "isobar.externalPortNumber" -}}
{{ ternary 9094 9092 (eq (int .Values.service.port) 9092) }}
{{- end }}

{{/* That port as an item of a Service's ports, if anything leads to it. */}}
{{- define "isobar.externalPort" -}}
{{- if or .Values.ingress.enabled .Values.httpRoute.enabled -}}
- {{ include "isobar.servicePort" (list . "external" (include "isobar.externalPortNumber" .) "external") }}
{{- end }}
{{- end }}

{{/* The Service that has `service.type`, unless that is ClusterIP. One port cannot give pods more access than it gives other clients. */}}
{{- define "isobar.exposedService" -}}
{{- if ne .Values.service.type "ClusterIP" }}
{{- $hasSameAccess := or (include "isobar.web" . | fromYaml).authenticates (has "admin" (.Values.web.externalRoles | default list)) }}
{{- include "isobar.fullname" . }}{{ if not $hasSameAccess }}-external{{ end }}
{{- end }}
{{- end }}

{{/* `service.aliases` in the longer form and with their defaults, and the Service NAME-external, as YAML. */}}
{{- define "isobar.aliases" -}}
{{- $components := include "isobar.components" . | splitList "," }}
{{- $given := .Values.service.aliases | default list }}
{{- $exposed := include "isobar.exposedService" . }}
{{- if and $exposed (ne $exposed (include "isobar.fullname" .)) }}
{{- $given = append $given (set (pick .Values.service "type" "annotations" "loadBalancerSourceRanges") "name" $exposed) }}
{{- end }}
{{- $aliases := list }}
{{- range $given }}
{{- /* A plain name is for queries. The longer form replaces a server that also takes writes or alerts. */}}
{{- $isName := kindIs "string" . }}
{{- $alias := deepCopy (ternary (dict "name" .) . $isName) }}
{{- $isExposed := ne ($alias.type | default "ClusterIP") "ClusterIP" }}
{{- $component := ternary "query" (first $components) (and $isName (has "query" $components)) }}
{{- $defaults := dict "port" $.Values.service.port "portName" "http" "access" (ternary "external" "internal" (or $isName $isExposed)) }}
{{- $aliases = append $aliases (merge $alias $defaults (dict "component" $component "isExposed" $isExposed "choosesAccess" (hasKey $alias "access"))) }}
{{- end }}
{{- toYaml $aliases }}
{{- end }}

{{/*
The paths that a host routes, as YAML: (list $ values hasFrontendHost). Beside a host of the frontends, which a login proxy may
protect, the host of the storage pods must not offer the same queries without any credentials.
*/}}
{{- define "isobar.routedPaths" -}}
{{- $root := first . }}
{{- $prefix := include "isobar.prefix" $root }}
{{- $extra := (index . 1).extraPaths | default list }}
{{- if or (not (last .)) (include "isobar.web" $root | fromYaml).authenticates (has "/" $extra) }}
- {path: {{ $prefix | default "/" | quote }}, type: Prefix}
{{- else }}
{{- range list "/api/v1/write" "/api/v1/push" "/api/prom/push" "/api/v1/receive" "/mimir/api/v1/push" "/api/v1/otlp/v1/metrics" "/otlp/v1/metrics" "/v1/metrics" "/mimir/otlp/v1/metrics" }}
- {path: {{ print $prefix . | quote }}, type: Exact}
{{- end }}
{{- if not $prefix }}
- {path: /opentelemetry.proto.collector.metrics.v1.MetricsService/Export, type: Exact}
{{- end }}
{{- range $extra }}
- {path: {{ print $prefix . | quote }}, type: Prefix}
{{- end }}
{{- end }}
{{- end }}

{{/* Rejects an upgrade that would replace a load balancer, and an alias whose access is unclear. The lookup needs access to the cluster. */}}
{{- define "isobar.checkAccess" -}}
{{- $name := include "isobar.fullname" . }}
{{- $aliases := include "isobar.aliases" . | fromYamlArray }}
{{- $names := list }}
{{- range $aliases }}
{{- if has .name $names }}{{ fail (printf "service.aliases: there are two Services named %s" .name) }}{{ end }}
{{- $names = append $names .name }}
{{- end }}

{{- with $exposed := include "isobar.exposedService" $ }}
{{- $other := ternary (print $name "-external") $name (eq $exposed $name) }}
{{- if and (not (has $other $names)) (ne (dig "spec" "type" "ClusterIP" (lookup "v1" "Service" $.Release.Namespace $other)) "ClusterIP") }}
{{- $remedy := ternary (printf "move the settings of `service` to an item of service.aliases named %s" $other) "require credentials with the values of `web`, or give everyone full access with web.externalRoles={admin}" (eq $exposed $name) }}
{{- fail (printf "service.type: clients outside the cluster would move from the Service %s to %s, which has another address. To keep the address, %s. To accept the new one, first upgrade with service.type=ClusterIP" $other $exposed $remedy) }}
{{- end }}
{{- end }}

{{- if not (include "isobar.web" . | fromYaml).authenticates }}
{{- range $aliases }}
{{- if and (eq .access "internal") (not .choosesAccess) }}
{{- fail (printf "service.aliases: set the `access` of %s. Use internal if only pods reach it, and external or alertmanager if an Ingress or route leads to it" .name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
