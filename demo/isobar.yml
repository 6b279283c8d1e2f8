# The Isobar node of `make demo`: an ordinary Prometheus configuration, with notifications, a dashboard and SLOs.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [rules.yml]
isobar:
  alertmanager_file: alertmanager.yml
  dashboards: [dashboard.json]
  slo_files: [slos.yml]

scrape_configs:
  - job_name: isobar
    static_configs:
      - targets: ["localhost:9090"]
  - job_name: node
    static_configs:
      - targets: ["localhost:9100"]
  - job_name: teleprompter
    static_configs:
      - targets: ["localhost:8000"]
  - job_name: task-worker
    static_configs:
      - targets: ["localhost:8001"]
  - job_name: edge-gateway
    static_configs:
      - targets: ["localhost:8002"]
  - job_name: pay
    static_configs:
      - targets: ["localhost:8004", "localhost:8005"]
  # The simulated cluster. The series of its kubelets and pods have their own job and instance.
  - job_name: kube-state-metrics
    honor_labels: true
    static_configs:
      - targets: ["localhost:8006"]
  # Nothing listens there.
  - job_name: old-batch
    static_configs:
      - targets: ["localhost:8003"]
