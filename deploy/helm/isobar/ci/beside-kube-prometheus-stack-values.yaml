# Beside kube-prometheus-stack, in its namespace: its Prometheus keeps scraping and writes to Isobar, which its Grafana queries. Add
# this to its values, with the names of this release and namespace:
#
#   prometheus:
#     prometheusSpec:
#       remoteWrite:
#       - url: http://isobar.monitoring:9090/api/v1/write
#
# Its Prometheus looks for ServiceMonitors and rules that have the name of its release as label, its Grafana for data sources and
# dashboards in its own namespace.
#
# It also scrapes the pods, so their own job is empty.
config: {scrape_configs: [{job_name: isobar}]}
serviceMonitor: {enabled: true, labels: {release: kube-prometheus-stack}}
rules: {prometheusRule: true, evaluate: false, labels: {release: kube-prometheus-stack}}
grafanaDatasource: {enabled: true}
grafanaDashboards: {enabled: true}
retention: {time: 90d}
persistence: {size: 200Gi}
resources: {limits: {memory: 4Gi}}
