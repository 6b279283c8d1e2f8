{{/* Rejects an upgrade that cannot complete, before anything changes: (list $ annotations of the new StatefulSet). Needs access to the cluster. */}}
{{- define "isobar.checkUpgrade" -}}
{{- $root := first . }}
{{- $new := last . }}
{{- $name := include "isobar.fullname" $root }}
{{- $namespace := $root.Release.Namespace }}
{{- $wanted := int $root.Values.replicas }}
{{- with $set := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $old := $set.metadata.annotations | default dict }}
{{- $running := int $set.spec.replicas }}
{{- $ready := int (dig "status" "readyReplicas" 0 $set) }}

{{- with $volume := get $old "isobar/volume" }}
{{- if ne $volume (get $new "isobar/volume") }}
{{- fail (printf "persistence: a StatefulSet's volumes (%s) cannot change. To grow them, expand each claim, run `kubectl -n %s delete statefulset %s --cascade=orphan`, and upgrade again" $volume $namespace $name) }}
{{- end }}
{{- end }}

{{- range untilStep $running $wanted 1 }}
{{- $pod := printf "%s-%d" $name . }}
{{- if and $running (not $root.Values.persistence.reuse) (lookup "v1" "PersistentVolumeClaim" $namespace (print "data-" $pod)) (not (lookup "v1" "Pod" $namespace $pod)) }}
{{- fail (printf "replicas: the claim data-%s is left from before. If its node is still in `isobar cluster status`, keep the claim and set persistence.reuse=true. Otherwise delete the claim" $pod) }}
{{- end }}
{{- end }}

{{- $factor := int $root.Values.cluster.replicationFactor | default (ternary 3 1 (ge $running 3)) }}
{{- if and $ready (lt $wanted $running) (lt $wanted $factor) }}
{{- fail (printf "replicas: %d nodes cannot hold %d replicas of each shard. First lower the factor with `isobar cluster settings replication-factor=N`, and set cluster.replicationFactor to it" $wanted $factor) }}
{{- end }}

{{- /* The controller restarts pods from the highest ordinal down, and waits only for those that it has restarted. */}}
{{- $restarts := ne (get $old "isobar/pod-template") (get $new "isobar/pod-template") }}
{{- $down := list }}
{{- range until $running }}
{{- $podName := printf "%s-%d" $name . }}
{{- $pod := lookup "v1" "Pod" $namespace $podName }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}{{ if eq .type "Ready" }}{{ $isReady = eq .status "True" }}{{ end }}{{ end }}
{{- if not $isReady }}
{{- $down = append $down $podName }}
{{- else if and $down $restarts (gt (mul 2 $ready) $running) (not $root.Values.allowDegradedUpgrade) }}
{{- fail (printf "this upgrade would restart %s while %s is not ready. Repair that first. If this upgrade is the repair, set allowDegradedUpgrade=true and then delete the failing pod" $podName (join ", " $down)) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
