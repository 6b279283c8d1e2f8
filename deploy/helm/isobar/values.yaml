# Storage nodes. With three or more, each shard has three replicas, and any one node can fail.
# On a scale-down, the surplus pods keep running until they are drained.
replicas: 3
# How long a deleted storage pod may keep running because a quorum depends on it or it is being drained. Otherwise it stops at once.
terminationGracePeriodSeconds: 86400
# Allows an upgrade that restarts storage pods while one of them is not ready. The pods still protect the quorum.
allowDegradedUpgrade: false

# Stateless workloads. The storage nodes take every role that is not enabled here.
# Scrapers, which share the targets. With autoscaling, `replicas` is the minimum.
scrapers:
  enabled: false
  replicas: 2
  autoscaling: {enabled: false, maxReplicas: 10, cpuPercent: 70}
  resources:
    requests: {cpu: 250m, memory: 512Mi}
# Query frontends, behind the Service NAME-query, which Grafana's data source then uses.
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

# The name of this cluster's region.
region: ""
# The regions to query, including this one. Sets `isobar.federation.regions` on the frontends, or on all pods if there are none
# or `config` has global rules or `isobar.federation.definitions`.
regions: []
# Installs only `frontends`, which query `regions`: no storage nodes, volumes or cluster.
standaloneFrontend: false

image:
  repository: isobar
  # The chart's appVersion when empty.
  tag: ""
  # sha256:…; takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

nameOverride: ""
fullnameOverride: ""
# Labels for every object and pod of the release.
commonLabels: {}

cluster:
  # A DNS name. It cannot change after bootstrap.
  name: isobar
  # Shards at bootstrap: a number, or auto, which is 8 and splits them as pods are added. For an existing cluster, run
  # `isobar cluster settings shards=auto`.
  shards: auto
  # Replicas per shard at bootstrap: 1, 3, 5, or auto, which is 1 until there are three nodes and then 3.
  replicationFactor: auto
  # Lets pods read their zone from the Node objects, through a ClusterRole. Kubernetes 1.35 and later need no such role.
  readZones: false
  # A Secret with at least 16 bytes in the key `secret`. When empty, a Job generates NAME-peers once.
  existingSecret: ""
  tls:
    # mTLS between nodes. If disabled, peer traffic is plain text.
    enabled: true
    # A Secret with tls.crt, tls.key and ca.crt, as cert-manager creates it; cluster.name must be among the certificate's DNS names.
    # When empty, that Job generates a ten-year certificate.
    existingSecret: ""
    # Or a cert-manager issuer that includes its CA, such as {name: internal-ca, kind: ClusterIssuer}.
    issuerRef: {}

# prometheus.yml. The pods share the targets and rule groups, and one of them sends all notifications.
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

# Alertmanager receivers, without their names. The chart routes severity=~"page|critical" to `pager`, IsobarWatchdog to `deadMansSwitch`,
# and all other alerts to `team`. For your own routes, set `config.isobar.alertmanager_file` instead.
receivers: {}
# receivers:
#   pager: {pagerduty_configs: [{routing_key_file: /etc/isobar/secrets/pagerduty-key}]}
#   team: {slack_configs: [{api_url_file: /etc/isobar/secrets/slack-url, channel: '#alerts'}]}
#   deadMansSwitch: {webhook_configs: [{url_file: /etc/isobar/secrets/switch-url}]}

# A Secret whose keys are files in /etc/isobar/secrets, for the *_file settings (password_file, slack_api_url_file, …).
# They are also in /etc/alertmanager/config, where an Alertmanager file of the Prometheus Operator expects its templates.
filesSecret: ""

# Gives the service account the read access that `kubernetes_sd_configs` in `config` needs.
kubernetesDiscovery: false
# Limits that access, also for operator objects, to these namespaces; empty = all. Jobs must then name their namespaces.
discoveryNamespaces: []

# Reads these Prometheus Operator objects: ServiceMonitor, PodMonitor, Probe, ScrapeConfig,
# PrometheusRule, AlertmanagerConfig, and Sloth's PrometheusServiceLevel. The service account can then read them and discover targets.
# Scrapes that name its token send that of the account NAME-scrape instead, which can only read metrics.
operatorObjects:
  enabled: false
  # A label selector (release=monitoring) and namespaces; empty selects all.
  selector: ""
  namespaces: []
  # Where objects may refer to Secrets and ConfigMaps: [] = nowhere, ["*"] = everywhere. The default is `namespaces`, or the
  # release's namespace if that is empty.
  # secretNamespaces: []
  # ServiceMonitors that select this Service get the kubelets as targets; it need not exist. "" = rely on the operator's Service.
  kubeletService: kube-system/kubelet

# Shows the dashboards of ConfigMaps that are labelled for Grafana's sidecar. The service account can then list all ConfigMaps of
# these namespaces, and frontends get its token.
dashboardConfigMaps:
  enabled: false
  selector: grafana_dashboard
  # [] = the release's namespace, ["*"] = all.
  namespaces: []

serviceAccount:
  create: true
  # The release's full name when empty.
  name: ""
  annotations: {}

# Retention by age (such as 30d; 0 = forever) and by percentage of the volume. The oldest
# days are deleted first. `storage.tsdb.retention` in `config` overrides both.
retention:
  time: 15d
  percentage: 80

# Incremental backups to object storage.
backup:
  # A Secret with the configuration of the bucket in the format of Thanos. No backups are made without one.
  objstoreSecret: ""
  objstoreKey: objstore.yml
  interval: 1d
  # 0 keeps all backups.
  keep: 7

# Moves the samples of old days to object storage (docs/operate/cold-storage.md).
coldStorage:
  # A Secret with the configuration of the bucket in the format of Thanos. Cold storage is off without one.
  # Days in the bucket cannot be read without it: before you remove it, set `enabled: false` and wait until they are back.
  objstoreSecret: ""
  objstoreKey: objstore.yml
  # false brings the days back to the volumes.
  enabled: true
  # How long after its end a day moves to the bucket; at least 1d.
  after: 35d
  # A percentage of the volume, or a size of at least 64MiB.
  cacheSize: 20%
  # How long an object is kept after no pod needs it any more.
  deletionDelay: 1d

# Fills the empty volumes of a new release from a backup. Volumes with data are never changed.
restore:
  # A name from `isobar tsdb restore --list`. Nothing is restored without one.
  backup: ""
  objstoreSecret: ""
  objstoreKey: objstore.yml
  # The number of pods that share the shards: normally `replicas`. It must not change when the release is scaled.
  parts: 0
  # Any text that distinguishes this restore from earlier ones of the backup. The namespace and the release when empty.
  id: ""
  # A drill reads the whole backup before it starts, and never notifies, forwards samples or backs up.
  drill: false
  # Leave out the days whose objects are corrupt or missing.
  skipCorrupt: false

# Each pod's volume. Volumes stay when pods, or the whole release, are removed.
persistence:
  size: 50Gi
  # The cluster's default when empty.
  storageClass: ""
  # Lets added pods start on leftover claims. A pod cannot join if the node of its claim was removed while it was down.
  reuse: false

# Set limits.memory, here and for the other workloads. Without it, the limits on series, queries and requests follow the memory of
# the Kubernetes node, so a pod can be evicted before they act. The request only informs warnings, placement and the forecast.
# Set any CPU limit at least one core above the needs of ingestion: docs/operate/sizing.md.
resources:
  requests: {cpu: 500m, memory: 1Gi}

# URL under which browsers reach it; a path in it is the prefix of all paths. When empty, links use the first host of
# `ingress` or `httpRoute`, the frontends' before the others, or else localhost:9090.
externalUrl: ""
# Further flags of `isobar serve`, such as --web.enable-admin-api.
extraArgs: []

# TLS and authentication on the HTTP port: docs/operate/kubernetes.md. The chart only refers to these Secrets.
web:
  # A Secret with the web configuration in the key web.yml. Its other keys are files beside it.
  configSecret: ""
  # A Secret with tls.crt, tls.key and ca.crt, which are files beside web.yml too. Set it if web.yml turns on TLS.
  tlsSecret: ""
  # A DNS name of that certificate, which the clients below expect from every pod. NAME.NAMESPACE.svc when empty.
  serverName: ""
  # The certificate is from a public CA, and the Secret needs no ca.crt.
  publicCa: false
  # The credentials of the self-scrape, the ServiceMonitor, the frontends, `helm test` and commands in the pods. They need the
  # role `read`, and no restriction to tenants.
  client:
    # A Secret with username and password.
    basicAuthSecret: ""
    # Or a Secret with a bearer token in the key `token`.
    tokenSecret: ""
    # A Secret with tls.crt and tls.key, if web.yml requires client certificates.
    certificateSecret: ""
  # Without credentials, clients that come through an Ingress, HTTPRoute, NodePort or LoadBalancer can only read. These are their
  # further roles: write, alerts, silence, rules, dashboards, or admin for all of them.
  externalRoles: []
  # Allows --web.enable-admin-api although those clients have the role admin without credentials.
  allowUnauthenticatedAdminApi: false

service:
  # Without credentials or the external role admin, NodePort and LoadBalancer apply to a second Service, NAME-external, which also
  # gets the annotations and source ranges. The pods of the cluster then keep their access through the Service NAME.
  type: ClusterIP
  port: 9090
  annotations: {}
  loadBalancerSourceRanges: []
  # Further Services, for clients that expect another name. A plain name is for queries, and leads to the frontends if there are any.
  # {name: am, port: 9093, access: alertmanager} leads to the storage pods, and may have portName, type, annotations and loadBalancerSourceRanges.
  # Its `access` is internal (all roles), external (web.externalRoles) or alertmanager (read, alerts, silence).
  aliases: []

ingress:
  enabled: false
  className: ""
  # For both hosts.
  annotations: {}
  # Leads to the storage pods, which take writes and query only their own region.
  host: ""
  # A Secret with the host's certificate.
  tlsSecret: ""
  # Without credentials and beside the frontends' host, this host routes only remote write and OTLP, and these path prefixes.
  extraPaths: []
  # Another host, which leads to the frontends and so to all regions. Either host may be empty.
  frontends:
    host: ""
    tlsSecret: ""
    # Further annotations for this host only. Put a login proxy here, where it does not intercept remote write and other regions.
    annotations: {}

# Gateway API.
httpRoute:
  enabled: false
  parentRefs: []
  # These lead to the storage pods, and those of `frontends` to the frontends. With neither, all names lead to the storage pods.
  hostnames: []
  # As for `ingress`.
  extraPaths: []
  frontends:
    hostnames: []
  # With web.tlsSecret, a ConfigMap with its ca.crt. When empty, the gateway reads that Secret, which not every gateway supports.
  caConfigMap: ""

# Restricts the peer port to the nodes. The HTTP ports are open to all clients, or only to those in `from`.
networkPolicy:
  enabled: true
  from: []
  # Admits the scraping pods to targets that already have a NetworkPolicy: [{namespace: …, podSelector: {…}, ports: […]}].
  # Selecting a pod that has none would block all its other clients.
  targets: []

podDisruptionBudget:
  enabled: true
  # IfHealthyBudget or AlwaysAllow, from Kubernetes 1.27 on.
  unhealthyPodEvictionPolicy: ""

# For Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 15s

# The alerts in rules/ that monitor Isobar: evaluated by the cluster, or exported as a PrometheusRule. One of
# them always fires, for a dead man's switch.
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
  # With `web`, Grafana reads its credentials from its own variables PREFIX_USERNAME, PREFIX_PASSWORD and so on.
  envPrefix: ISOBAR

# Dashboards for Isobar itself, in a ConfigMap that the same sidecar finds. They expect the nodes to be scraped as job `isobar`.
grafanaDashboards:
  enabled: false
  # The release's namespace when empty.
  namespace: ""
  labels: {grafana_dashboard: "1"}
  # Such as grafana_folder, where the sidecar sorts by it.
  annotations: {}

# URL where you publish docs/operate/runbooks.md: alerts and dashboards link to its sections.
runbooks: ""

# How strictly pods are spread: ScheduleAnyway (where possible) or DoNotSchedule (else they stay pending).
spread:
  zones: ScheduleAnyway
  hosts: ScheduleAnyway

# The Jobs and the pod of `helm test`. They inherit nodeSelector, tolerations and priorityClassName; these, affinity,
# podAnnotations and podLabels can be set here.
hooks:
  # Fails an installation or upgrade on an invalid configuration.
  checkConfig: true
  resources:
    requests: {cpu: 100m, memory: 64Mi}
    limits: {cpu: "1", memory: 512Mi}

# The keys from extraEnv to priorityClassName apply to all nodes. The same key under `storage`, `scrapers`, `frontends` or
# `alerting` replaces the value for that workload.
storage: {}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
# The volume of the data directory is named `data`.
initContainers: []
extraContainers: []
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
