# Your rules. The alerts that monitor Isobar are in deploy/rules/isobar.yml.
groups:
  - name: targets
    rules:
      - record: job:up:ratio
        expr: avg by (job) (up)
      - alert: TargetDown
        expr: up{job!="isobar"} == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} is down"
