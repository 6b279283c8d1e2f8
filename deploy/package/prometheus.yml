# Prometheus's configuration format: see Isobar's docs/reference/configuration.md. Check it with `isobar check config`,
# and apply it with `systemctl reload isobar`.
global:
  scrape_interval: 15s

scrape_configs:
- job_name: isobar
  static_configs:
  - targets: ['localhost:9090']
