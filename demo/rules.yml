# Rules over the example services and the simulated cluster, in Prometheus's format.
groups:
  - name: services
    rules:
      - record: job:http_errors:ratio_rate1m
        expr: sum by (job) (rate(http_requests_total{status="500"}[1m])) / sum by (job) (rate(http_requests_total[1m]))
      - record: job:http_latency_seconds:p95_1m
        expr: histogram_quantile(0.95, sum by (job, le) (rate(http_request_duration_seconds_bucket[1m])))

      # For the gateway in every fifth minute, and for pay once it has its bad version.
      - alert: ErrorsHigh
        expr: job:http_errors:ratio_rate1m > 0.05
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }}: {{ $value | humanizePercentage }} of requests fail"
          description: Look at what changed last, then at what the service itself depends on.

      - alert: LatencyHigh
        expr: job:http_latency_seconds:p95_1m > 0.25
        for: 10s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: one request in twenty takes longer than {{ $value | humanizeDuration }}"

      # The demo silences this one.
      - alert: TargetDown
        expr: up == 0
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} does not answer"

  - name: kubernetes
    rules:
      # For two pods of checkout. The window holds two restarts even at the kubelet's longest backoff.
      - alert: KubePodCrashLooping
        expr: increase(kube_pod_container_status_restarts_total[15m]) >= 2
        labels: {severity: page}
        annotations:
          summary: "Pod {{ $labels.namespace }}/{{ $labels.pod }} keeps restarting"
          description: Its container stopped at least twice in 15 minutes.
