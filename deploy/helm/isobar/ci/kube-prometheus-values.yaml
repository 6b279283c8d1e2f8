# Replaces kube-prometheus's Prometheus, Alertmanager and operator, in its namespace `monitoring`.
operatorObjects:
  enabled: true
  # Its ServiceMonitors send a token to exporters, and refer to no Secret.
  secretNamespaces: []
dashboardConfigMaps: {enabled: true, selector: "app.kubernetes.io/component=grafana"}
config:
  global: {scrape_interval: 30s, evaluation_interval: 30s}
  isobar: {alertmanager_file: /etc/isobar/secrets/alertmanager.yaml}
filesSecret: alertmanager-main
# Its Grafana and prometheus-adapter query the first Service, and other senders of alerts use the second.
service: {aliases: [prometheus-k8s, {name: alertmanager-main, port: 9093, portName: web, access: alertmanager}]}
networkPolicy:
  # The clients that its own NetworkPolicies admit to Prometheus and Alertmanager.
  from:
  - podSelector:
      matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [grafana, prometheus-adapter]}
  # Those of its exporters admit only pods named `prometheus`.
  targets:
  - podSelector:
      matchLabels: {app.kubernetes.io/part-of: kube-prometheus}
      matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [blackbox-exporter, grafana, kube-state-metrics, node-exporter]}
    ports: [{port: 3000}, {port: 8443}, {port: 9100}, {port: 9115}, {port: 9443}, {port: 19115}]
resources: {limits: {memory: 4Gi}}
