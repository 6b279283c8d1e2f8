# Scraping, queries and alerting in workloads of their own; the frontends query two regions.
resources: {limits: {memory: 4Gi}}
scrapers:
  enabled: true
  autoscaling: {enabled: true, maxReplicas: 20}
  resources: {limits: {memory: 1Gi}}
frontends: {enabled: true, resources: {limits: {memory: 2Gi}}}
alerting: {enabled: true, resources: {limits: {memory: 1Gi}}}
kubernetesDiscovery: true
grafanaDatasource: {enabled: true}
cluster:
  tls:
    issuerRef: {name: internal-ca, kind: ClusterIssuer}
region: eu
regions:
- {name: eu, endpoints: ['http://isobar:9090']}
- {name: us, endpoints: ['https://isobar.us.example.org'], required: false}
# Browsers get the frontends, and so both regions. The annotation makes an oauth2-proxy authenticate them.
ingress:
  enabled: true
  className: nginx
  frontends:
    host: metrics.example.org
    tlsSecret: metrics-tls
    annotations: {nginx.ingress.kubernetes.io/auth-url: "https://login.example.org/oauth2/auth"}
