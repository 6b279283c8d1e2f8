# The default configuration of Isobar's container image. Mount your own file over it.
global:
  scrape_interval: 15s

scrape_configs:
- job_name: isobar
  static_configs:
  - targets: ['localhost:9090']
