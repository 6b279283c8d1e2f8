# Nodes that store. With three or more, each shard has copies on three of them, and one may be lost at any moment.
# With a lower number than before, a hook drains the nodes that go, which needs --web.enable-admin-api among extraArgs.
replicas: 3

# Workloads that store nothing. The nodes that store do what is not switched on here.
# Scrape shards, which share the targets. With autoscaling, `replicas` is their least number.
scrapers:
  enabled: false
  replicas: 2
  autoscaling: {enabled: false, maxReplicas: 10, cpuPercent: 70}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
# Query frontends, behind the Service NAME-query, to which Grafana's data source then leads.
frontends:
  enabled: false
  replicas: 2
  autoscaling: {enabled: false, maxReplicas: 10, cpuPercent: 70}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
# Rules and notifications.
alerting:
  enabled: false
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}

# The region that this cluster is.
region: ""
# The regions that queries are about, this one among them: `isobar.federation.regions` of the frontends, or of all pods without those.
regions: []

image:
  repository: isobar
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""

cluster:
  # A DNS name. It cannot change once the cluster is formed.
  name: isobar
  # Heed these only when the cluster is formed: shards, and copies of each (1, 3, 5; auto = 3 with three nodes or more).
  shards: 8
  replicationFactor: auto
  # The secret that nodes show each other. The chart makes one and keeps it. Where charts are only rendered (Argo CD, `helm
  # template`) it cannot know the one before: name a Secret of yours with the key `secret` there, 16 bytes at least.
  existingSecret: ""
  tls:
    # TLS between nodes. Without it they speak in plain text.
    enabled: true
    # A Secret with tls.crt, tls.key and ca.crt, as cert-manager makes it; cluster.name is among the certificate's DNS names.
    # When empty, the chart makes a certificate for ten years and keeps it.
    existingSecret: ""
    # Or an issuer of cert-manager that gives its CA along, such as {name: internal-ca, kind: ClusterIssuer}.
    issuerRef: {}

# prometheus.yml. The pods share the targets, each of which is scraped once, and the rules; one of them tells people for all.
# The pods themselves are scraped as job `isobar`, unless you define that job.
config: {}
# config:
#   global: {scrape_interval: 15s}
#   scrape_configs:
#   - job_name: node
#     static_configs: [{targets: ['node-exporter.monitoring:9100']}]
#   rule_files: [rules.yml]
#   isobar: {alertmanager_file: alertmanager.yml}

# Files beside prometheus.yml, by name: rules, alertmanager.yml, targets.
files: {}
# A Secret whose keys are files in /etc/isobar/secrets, for the *_file settings (password_file, slack_api_url_file, …).
filesSecret: ""

# `kubernetes_sd_configs` in `config` find targets in this cluster: pods get a service account that may read what becomes one.
kubernetesDiscovery: false

# Objects of the Prometheus Operator are part of the configuration: ServiceMonitor, PodMonitor, Probe, ScrapeConfig,
# PrometheusRule, AlertmanagerConfig. The service account may then read them, what they find, and secrets.
operatorObjects:
  enabled: false
  # Labels that they need (release=monitoring) and namespaces that they are in; all when empty.
  selector: ""
  namespaces: []

# How long samples are kept (such as 30d; 0 = for ever), and how much of its volume a node fills at most, in percent: whole oldest
# days go first. `storage.tsdb.retention` in `config` takes the place of both.
retention:
  time: 15d
  percentage: 80

# Each pod's volume. Volumes stay when pods, or the whole release, are removed.
persistence:
  size: 50Gi
  # The cluster's default when empty.
  storageClass: ""
  # Whether pods that are added may start on claims that are left from before: only if their nodes were never taken out.
  reuse: false

# A limit of CPU should be at least one core above what writes need: docs/sizing.md.
resources:
  requests: {cpu: 500m, memory: 1Gi}

# URL under which browsers reach it; a path in it is the prefix of all paths.
externalUrl: ""
# Further flags of `isobar serve`, such as --web.enable-admin-api.
extraArgs: []

service:
  type: ClusterIP
  port: 9090
  annotations: {}

ingress:
  enabled: false
  className: ""
  annotations: {}
  host: ""
  # A Secret with the host's certificate.
  tlsSecret: ""

# Gateway API.
httpRoute:
  enabled: false
  parentRefs: []
  hostnames: []

# Nodes reach each other's peer port and nobody else does. Clients may come from everywhere, or only `from` these peers.
networkPolicy:
  enabled: true
  from: []

podDisruptionBudget:
  enabled: true

# For Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s

# Alerts about Isobar itself, of the files in rules/: evaluated here, and as an object for Prometheus Operator. One of
# them always fires, so that its silence is noticed.
rules:
  evaluate: true
  prometheusRule: false
  labels: {}

# A ConfigMap that the sidecar of Grafana's chart finds.
grafanaDatasource:
  enabled: false
  # The release's namespace when empty.
  namespace: ""
  labels: {grafana_datasource: "1"}
  isDefault: false

# Dashboards for Isobar itself, in a ConfigMap that the same sidecar finds. They want the nodes scraped as job `isobar`.
grafanaDashboards:
  enabled: false
  # The release's namespace when empty.
  namespace: ""
  labels: {grafana_dashboard: "1"}
  # Such as grafana_folder, where the sidecar sorts by it.
  annotations: {}

# URL where you publish docs/runbooks.md: alerts and dashboards link to its sections.
runbooks: ""

# How strictly pods are spread: ScheduleAnyway (where possible) or DoNotSchedule (else they wait).
spread:
  zones: ScheduleAnyway
  hosts: ScheduleAnyway

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
# OpenShift chooses users itself: set runAsUser, runAsGroup and fsGroup to null there.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
