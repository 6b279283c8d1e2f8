# Replaces the Prometheus Operator's Prometheus and Alertmanager, and keeps the existing objects.
operatorObjects: {enabled: true, selector: release=monitoring, namespaces: [shop]}
config:
  global: {scrape_interval: 30s}
  isobar: {alertmanager_file: alertmanager.yml}
files:
  alertmanager.yml: |
    route: {receiver: nobody}
    receivers: [{name: nobody}]
resources: {limits: {memory: 4Gi}}
