# TLS, client certificates and a token, for all workloads and clients. docs/operate/kubernetes.md shows how to create the Secrets.
web:
  configSecret: isobar-web
  tlsSecret: isobar-tls
  client: {tokenSecret: isobar-client, certificateSecret: isobar-client-tls}
scrapers: {enabled: true}
frontends: {enabled: true}
alerting: {enabled: true}
region: eu
regions:
# This release, which the frontends query with the settings of `web`.
- {name: eu, endpoints: ['https://isobar:9090']}
- {name: us, endpoints: ['https://isobar.us.example.org'], authorization: {credentials_file: /etc/isobar/secrets/us}}
filesSecret: region-tokens
serviceMonitor: {enabled: true}
grafanaDatasource: {enabled: true}
resources: {limits: {memory: 4Gi}}
