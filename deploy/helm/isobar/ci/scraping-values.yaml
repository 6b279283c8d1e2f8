# One team's whole monitoring: targets, rules, alerts, with secrets in a Secret.
config:
  global: {scrape_interval: 15s, external_labels: {cluster: eu}}
  scrape_configs:
  - job_name: node
    sample_limit: 2000000
    static_configs: [{targets: ['node-exporter.monitoring:9100']}]
  - job_name: services
    file_sd_configs: [{files: [services.yml]}]
  rule_files: [rules.yml]
  storage: {exemplars: {max_exemplars: 1000000}}
  isobar: {alertmanager_file: alertmanager.yml}
files:
  services.yml: |
    - targets: ['shop.default:8080']
  rules.yml: |
    groups:
    - name: targets
      rules:
      - {alert: TargetDown, expr: up == 0, for: 5m, labels: {severity: page}}
  alertmanager.yml: |
    route:
      receiver: team
      routes: [{matchers: [severity=~"page|critical"], receiver: pager}]
    receivers:
    - name: pager
      pagerduty_configs: [{routing_key_file: /etc/isobar/secrets/pagerduty-key}]
    - name: team
      slack_configs: [{api_url_file: /etc/isobar/secrets/slack-url, channel: '#alerts'}]
filesSecret: alerting
retention: {time: 30d, percentage: 70}
persistence: {size: 200Gi, storageClass: fast}
resources: {limits: {memory: 4Gi}}
