# Objectives of the example services, in Sloth's format.
version: prometheus/v1
service: edge-gateway
slos:
  - name: availability
    objective: 99.9
    sli:
      events:
        error_query: sum(rate(http_requests_total{job="edge-gateway", status="500"}[{{.window}}]))
        total_query: sum(rate(http_requests_total{job="edge-gateway"}[{{.window}}]))
    alerting:
      name: ErrorBudgetBurn
      page_alert: {labels: {severity: page}}
      ticket_alert: {labels: {severity: warning}}
---
version: prometheus/v1
service: teleprompter
slos:
  - name: availability
    objective: 99.9
    sli:
      events:
        error_query: sum(rate(http_requests_total{job="teleprompter", status="500"}[{{.window}}]))
        total_query: sum(rate(http_requests_total{job="teleprompter"}[{{.window}}]))
    alerting:
      name: ErrorBudgetBurn
      page_alert: {labels: {severity: page}}
      ticket_alert: {labels: {severity: warning}}
