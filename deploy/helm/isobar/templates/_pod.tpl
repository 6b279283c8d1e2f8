{{/* The pod of a node: (list $ component values). The component is `store` or one of isobar.workloads; its values replace the top-level ones. */}}
{{- define "isobar.pod" -}}
{{- $root := first . }}
{{- $component := index . 1 }}
{{- $own := omit $root.Values "resources" }}
{{- if eq $component "store" }}{{ $_ := set $own "resources" $root.Values.resources }}{{ end }}
{{- range $key, $value := last . }}{{ $_ := set $own $key $value }}{{ end }}
{{- $stores := eq $component "store" }}
{{- $restores := and $stores ($root.Values.restore).backup }}
{{- if $restores }}
{{- $_ := set $own "initContainers" (append ($own.initContainers | default list) (include "isobar.restoreContainer" (list $root $own) | fromYaml)) }}
{{- end }}
{{- $selector := include "isobar.selectorOf" (list $root $component) }}
{{- with $root }}
{{- $name := include "isobar.fullname" . }}
{{- $tls := .Values.cluster.tls }}
{{- $web := include "isobar.web" . | fromYaml }}
{{- $listeners := include "isobar.listeners" . | fromYamlArray }}
{{- $readsObjects := and .Values.operatorObjects.enabled (ne $component "query") }}
{{- $usesApi := or .Values.dashboardConfigMaps.enabled (and (or $stores .Values.kubernetesDiscovery .Values.operatorObjects.enabled) (ne $component "query")) -}}
metadata:
  {{- include "isobar.podMetadata" (list . $component $own) | nindent 2 }}
spec:
  serviceAccountName: {{ include "isobar.serviceAccount" . }}
  automountServiceAccountToken: {{ $usesApi }}
  enableServiceLinks: false
  terminationGracePeriodSeconds: {{ ternary (int .Values.terminationGracePeriodSeconds) 120 $stores }}
  securityContext:
    {{- toYaml .Values.podSecurityContext | nindent 4 }}
  containers:
  - name: isobar
    image: {{ include "isobar.image" . | quote }}
    imagePullPolicy: {{ .Values.image.pullPolicy }}
    args:
    - serve
    - --role={{ include "isobar.roles" (list . $component) }}
    - --config.file=/etc/isobar/config/{{ ternary "frontend" "prometheus" (and (eq $component "query") (not .Values.standaloneFrontend)) }}.yml
    - --config.auto-reload
    - --storage.tsdb.path=/var/lib/isobar/data
    {{- range $listeners }}
    - --web.listen-address=:{{ .port }}
    - --web.anonymous-roles=:{{ .port }}={{ join "," .roles }}{{ .qualifier | default "" }}
    {{- if .internalRoles }}
    - --web.anonymous-roles=:{{ .port }}={{ join "," .internalRoles }}@internal
    {{- end }}
    {{- end }}
    {{- if $web.configSecret }}
    - --web.config.file=/etc/isobar/web/web.yml
    - --web.probe-address=:9091
    {{- end }}
    {{- /* No browser resolves a pod's name. The default is the address of `kubectl port-forward`. */}}
    - --web.external-url={{ include "isobar.publicUrl" . | default (printf "%s://localhost:9090" $web.scheme) }}
    {{- with .Values.region }}
    - {{ printf "--region=%s" . | quote }}
    {{- end }}
    {{- if not .Values.standaloneFrontend }}
    - --node.name=$(POD_NAME)
    - --node.zone=$(ZONE)
    - --cluster.name={{ .Values.cluster.name }}
    # Resolves to the pod's IP, which it advertises: DNS caches would keep the previous one after a restart.
    - --cluster.listen-address=$(POD_NAME):9095
    - --cluster.join={{ $name }}-join:9095,dns+{{ $name }}-peers:9095
    {{- if $stores }}
    - --cluster.statefulset={{ .Release.Namespace }}/{{ $name }}
    - --cluster.bootstrap-expect=$(REPLICAS)
    - --cluster.shards={{ .Values.cluster.shards }}
    - --cluster.replication-factor={{ .Values.cluster.replicationFactor }}
    {{- end }}
    - --cluster.secret-file=/etc/isobar/peers/secret
    {{- if $tls.enabled }}
    - --cluster.tls.cert-file=/etc/isobar/peers/tls.crt
    - --cluster.tls.key-file=/etc/isobar/peers/tls.key
    - --cluster.tls.ca-file=/etc/isobar/peers/ca.crt
    {{- else }}
    - --cluster.insecure
    {{- end }}
    {{- end }}
    {{- range .Values.extraArgs }}
    - {{ . | quote }}
    {{- end }}
    env:
    - name: POD_NAME
      valueFrom: {fieldRef: {fieldPath: metadata.name}}
    # Kubernetes 1.35 and later expose the zone to the pod; before that it is empty, and the node reads it.
    - name: ZONE
      valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
    # Not an argument, so that scaling restarts no pod.
    - name: REPLICAS
      valueFrom: {configMapKeyRef: {name: {{ $name }}, key: replicas}}
    # For warnings, placement and the capacity forecast. Only a limit rejects anything.
    - name: ISOBAR_MEMORY_REQUEST
      valueFrom: {resourceFieldRef: {containerName: isobar, resource: requests.memory, divisor: "1"}}
    # For commands in `kubectl exec`.
    - {name: ISOBAR_TOKEN_FILE, value: /var/lib/isobar/data/operator.token}
    {{- if $web.configSecret }}
    - {name: ISOBAR_SERVER, value: "{{ $web.scheme }}://localhost:9090{{ include "isobar.prefix" . }}"}
    - {name: ISOBAR_HTTP_CONFIG_FILE, value: /etc/isobar/client/http-client.yml}
    {{- end }}
    {{- if $readsObjects }}
    - {{ include "isobar.scrapeTokenVariable" . }}
    {{- end }}
    {{- with $own.extraEnv }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- with $own.extraEnvFrom }}
    envFrom: {{ toJson . }}
    {{- end }}
    ports:
    {{- range $listeners }}
    - {name: {{ .name }}, containerPort: {{ .port }}}
    {{- end }}
    - {name: peers, containerPort: 9095}
    {{- if $web.configSecret }}
    - {name: probes, containerPort: 9091}
    {{- end }}
    # No probe depends on a quorum, so a partitioned node is not restarted.
    startupProbe:
      httpGet: {{ include "isobar.probe" (list . "/-/healthy") }}
      periodSeconds: 2
      failureThreshold: 300
      terminationGracePeriodSeconds: 60
    livenessProbe:
      httpGet: {{ include "isobar.probe" (list . "/-/healthy") }}
      periodSeconds: 10
      timeoutSeconds: 5
      failureThreshold: 6
      terminationGracePeriodSeconds: 60
    readinessProbe:
      httpGet: {{ include "isobar.probe" (list . "/-/ready") }}
      periodSeconds: 5
      timeoutSeconds: 3
    {{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
    # Waits until the pod has been removed from all endpoints.
    lifecycle:
      preStop: {sleep: {seconds: 5}}
    {{- end }}
    {{- with $own.resources }}
    resources:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: {drop: [ALL]}
    volumeMounts:
    - {name: data, mountPath: /var/lib/isobar}
    - {name: config, mountPath: /etc/isobar/config, readOnly: true}
    {{- if not .Values.standaloneFrontend }}
    - {name: peers, mountPath: /etc/isobar/peers, readOnly: true}
    {{- end }}
    {{- if $web.configSecret }}
    - {name: web, mountPath: /etc/isobar/web, readOnly: true}
    - {name: client, mountPath: /etc/isobar/client, readOnly: true}
    {{- end }}
    {{- if $readsObjects }}
    - {name: scrape-token, mountPath: /var/run/secrets/isobar/scrape, readOnly: true}
    {{- end }}
    {{- if .Values.filesSecret }}
    - {name: secrets, mountPath: /etc/isobar/secrets, readOnly: true}
    {{- /* An Alertmanager file of the Prometheus Operator names its templates by this path. */}}
    {{- if not (contains `"/etc/alertmanager/config` (toJson $own.extraVolumeMounts)) }}
    - {name: secrets, mountPath: /etc/alertmanager/config, readOnly: true}
    {{- end }}
    {{- end }}
    {{- if and $stores (.Values.backup).objstoreSecret }}
    - {name: backup, mountPath: /etc/isobar/backup, readOnly: true}
    {{- end }}
    {{- if and $stores (.Values.coldStorage).objstoreSecret }}
    - {name: cold-storage, mountPath: /etc/isobar/cold-storage, readOnly: true}
    {{- end }}
    {{- if $restores }}
    - {name: restore, mountPath: /etc/isobar/restore, readOnly: true}
    {{- end }}
    {{- with $own.extraVolumeMounts }}{{ toYaml . | nindent 4 }}{{ end }}
  {{- with $own.extraContainers }}{{ toYaml . | nindent 2 }}{{ end }}
  volumes:
  {{- if not $stores }}
  - {name: data, emptyDir: {}}
  {{- end }}
  - name: config
    configMap: {name: {{ $name }}}
  {{- if not .Values.standaloneFrontend }}
  - name: peers
    projected:
      defaultMode: 0440
      sources:
      - secret:
          name: {{ .Values.cluster.existingSecret | default (printf "%s-peers" $name) }}
          items: [{key: secret, path: secret}]
      {{- if $tls.enabled }}
      - secret:
          name: {{ $tls.existingSecret | default (printf "%s-peers%s" $name (ternary "" "-tls" (empty $tls.issuerRef))) }}
          items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}, {key: ca.crt, path: ca.crt}]
      {{- end }}
  {{- end }}
  {{- if $web.configSecret }}
  - {{ include "isobar.webVolume" . | nindent 4 | trim }}
  - {{ include "isobar.clientVolume" . | nindent 4 | trim }}
  {{- end }}
  {{- if $readsObjects }}
  - name: scrape-token
    secret: {secretName: {{ $name }}-scrape-token, defaultMode: 0440, items: [{key: token, path: token}]}
  {{- end }}
  {{- with .Values.filesSecret }}
  - name: secrets
    secret: {secretName: {{ . }}, defaultMode: 0440}
  {{- end }}
  {{- if and $stores (.Values.backup).objstoreSecret }}
  {{- /* Optional: a missing Secret fails the backups, not the pods. */}}
  - name: backup
    secret: {secretName: {{ .Values.backup.objstoreSecret | quote }}, defaultMode: 0440, optional: true}
  {{- end }}
  {{- if and $stores (.Values.coldStorage).objstoreSecret }}
  {{- /* Optional: a missing Secret fails the queries of old days, not the pods. */}}
  - name: cold-storage
    secret: {secretName: {{ .Values.coldStorage.objstoreSecret | quote }}, defaultMode: 0440, optional: true}
  {{- end }}
  {{- if $restores }}
  {{- /* Optional: pods that are restored already must start without it. */}}
  - name: restore
    secret: {secretName: {{ required "restore.backup requires restore.objstoreSecret" .Values.restore.objstoreSecret | quote }}, defaultMode: 0440, optional: true}
  {{- end }}
  {{- with $own.extraVolumes }}{{ toYaml . | nindent 2 }}{{ end }}
  topologySpreadConstraints:
  {{- range $key, $when := dict "topology.kubernetes.io/zone" .Values.spread.zones "kubernetes.io/hostname" .Values.spread.hosts }}
  - topologyKey: {{ $key }}
    whenUnsatisfiable: {{ $when }}
    maxSkew: 1
    labelSelector:
      matchLabels:
        {{- $selector | nindent 8 }}
  {{- end }}
  {{- include "isobar.fields" (list $own "initContainers" "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName") | indent 2 }}
{{- end }}
{{- end }}
