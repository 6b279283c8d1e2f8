# Reached from outside under a path, by Ingress and Gateway API, with TLS and passwords.
externalUrl: https://metrics.example.org/isobar
config: {storage: {tsdb: {retention: {size: 40GB}}}}
web: {configSecret: isobar-web, tlsSecret: isobar-tls, client: {basicAuthSecret: isobar-client}}
extraArgs: [--log.format=json]
service: {type: LoadBalancer, port: 443, annotations: {example.org/internal: "true"}}
ingress: {enabled: true, className: nginx, host: metrics.example.org, tlsSecret: metrics-tls}
httpRoute:
  enabled: true
  parentRefs: [{name: public, namespace: gateways}]
  hostnames: [metrics.example.org]
serviceMonitor: {enabled: true}
grafanaDatasource: {enabled: true, isDefault: true}
grafanaDashboards: {enabled: true, namespace: grafana, annotations: {grafana_folder: Isobar}}
runbooks: https://wiki.example.org/isobar/runbooks
