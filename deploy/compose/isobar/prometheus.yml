# An ordinary Prometheus configuration: add your jobs. Changes apply within 30 seconds.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - rules.yml
  - /etc/isobar-rules/isobar.yml
isobar: {alertmanager_file: alertmanager.yml}

scrape_configs:
  - job_name: isobar
    static_configs:
      - targets: ["localhost:9090"]
