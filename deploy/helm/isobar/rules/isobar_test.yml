# isobar test rules deploy/rules/isobar_test.yml
rule_files: [isobar.yml]
evaluation_interval: 1m
tests:
- interval: 1m
  input_series:
  - {series: 'up{job="isobar", instance="a:9090"}', values: '1x5 0x10'}
  - {series: 'isobar_replication_shards_without_leader{instance="a:9090"}', values: '0x5 2 2 0x10'}
  - {series: 'isobar_replication_disk_free_bytes{instance="a:9090"}', values: '1000000-1000x600'}
  - {series: 'alertmanager_notifications_failed_total{job="isobar", instance="a:9090", integration="slack"}', values: '0+1x30'}
  - {series: 'isobar_alerting_tenant_notifications_failed_total{job="isobar", instance="a:9090", tenant="shop", integration="email"}', values: '0+1x30'}
  - {series: 'prometheus_rule_evaluation_failures_total{job="isobar", instance="a:9090", rule_group="f;g"}', values: '3x7 4x2'}
  - {series: 'prometheus_rule_evaluation_failures_total{job="isobar", instance="b:9090", rule_group="f;g"}', values: '_x9 0+1x20'}
  - {series: 'isobar_peer_certificate_not_after_timestamp_seconds{instance="a:9090"}', values: '0x100'}
  alert_rule_test:
  - eval_time: 7m
    alertname: IsobarNodeDown
  - eval_time: 8m
    alertname: IsobarNodeDown
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'a:9090', severity: page}
      exp_annotations:
        summary: Node a:9090 is unreachable
        runbook_url: docs/operate/runbooks.md#isobarnodedown
  - eval_time: 7m
    alertname: IsobarShardWithoutLeader
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: page}
      exp_annotations:
        summary: 2 shards have no leader, as seen from a:9090
        runbook_url: docs/operate/runbooks.md#isobarshardwithoutleader
  - eval_time: 10m
    alertname: IsobarNotificationsFail
    exp_alerts:
    - exp_labels: {integration: slack, severity: page}
      exp_annotations:
        summary: Notifications to slack are failing
        runbook_url: docs/operate/runbooks.md#isobarnotificationsfail
  - eval_time: 10m
    alertname: IsobarTenantNotificationsFail
    exp_alerts:
    - exp_labels: {tenant: shop, integration: email, severity: ticket}
      exp_annotations:
        summary: Notifications of tenant shop to its own email receiver are failing
        runbook_url: docs/operate/runbooks.md#isobartenantnotificationsfail
  - eval_time: 5m
    alertname: IsobarRulesFail
  # The group kept failing on another node, which is still one alert.
  - eval_time: 20m
    alertname: IsobarRulesFail
    exp_alerts:
    - exp_labels: {rule_group: 'f;g', severity: ticket}
      exp_annotations:
        summary: Rule evaluations of f;g are failing
        runbook_url: docs/operate/runbooks.md#isobarrulesfail
  - eval_time: 100m
    alertname: IsobarDiskFillsUp
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: ticket}
      exp_annotations:
        summary: The disk of a:9090 will be full within a day
        runbook_url: docs/operate/runbooks.md#isobardiskfillsup
  - eval_time: 90m
    alertname: IsobarCertificateRunsOut
- interval: 1m
  input_series:
  - {series: 'isobar_backup_interval_seconds{instance="a:9090", job="scheduled"}', values: 1800x200}
  - {series: 'isobar_backup_last_success_timestamp_seconds{instance="a:9090", job="scheduled", trigger="schedule"}', values: 600x200}
  - {series: 'isobar_backup_interval_seconds{instance="b:9090", job="unscheduled"}', values: 0x200}
  - {series: 'isobar_backup_last_success_timestamp_seconds{instance="b:9090", job="unscheduled", trigger="schedule"}', values: 0x200}
  alert_rule_test:
  - eval_time: 125m
    alertname: IsobarBackupStale
  - eval_time: 135m
    alertname: IsobarBackupStale
    exp_alerts:
    - exp_labels: {job: scheduled, severity: ticket}
      exp_annotations:
        summary: No scheduled backup was completed for two intervals
        runbook_url: docs/operate/runbooks.md#isobarbackupstale
- interval: 1m
  input_series:
  - {series: 'isobar_tenant_limit{instance="a:9090", tenant="shop", limit="max_series_per_metric", scope="m"}', values: 1000x30}
  - {series: 'isobar_tenant_limit_usage{instance="a:9090", tenant="shop", limit="max_series_per_metric", scope="m"}', values: 799x10 800x20}
  - {series: 'isobar_ingest_memory_limit_exceeded{instance="a:9090"}', values: 0x8 1 0 1x20}
  alert_rule_test:
  - eval_time: 10m
    alertname: IsobarTenantNearLimit
  - eval_time: 10m
    alertname: IsobarMemoryLimitReached
  - eval_time: 20m
    alertname: IsobarTenantNearLimit
    exp_alerts:
    - exp_labels: {limited_tenant: shop, limit: max_series_per_metric, scope: m, severity: ticket}
      exp_annotations:
        summary: Tenant shop uses 80% of max_series_per_metric for m
        runbook_url: docs/operate/runbooks.md#isobartenantnearlimit
  - eval_time: 20m
    alertname: IsobarMemoryLimitReached
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: page}
      exp_annotations:
        summary: a:9090 is near its memory limit and rejects new series
        runbook_url: docs/operate/runbooks.md#isobarmemorylimitreached
- interval: 1m
  input_series:
  - {series: 'isobar_rule_missing_regions_total{job="isobar", region="us"}', values: 0+4x20}
  - {series: 'isobar_rule_missing_regions_total{job="isobar", region="ap"}', values: 0x7 3x12}
  alert_rule_test:
  - eval_time: 10m
    alertname: IsobarGlobalRulesMissRegion
    exp_alerts:
    - exp_labels: {region: us, severity: page}
      exp_annotations:
        summary: Global rules cannot read region us
        runbook_url: docs/operate/runbooks.md#isobarglobalrulesmissregion
- interval: 1m
  input_series:
  - {series: 'isobar_retention_pending_deletion{instance="a", cause="rules"}', values: 1x90}
  - {series: 'isobar_retention_pending_deletion{instance="b", cause="rules"}', values: 1x90}
  - {series: 'isobar_retention_size_forecast_days{instance="a"}', values: 5x90}
  - {series: 'isobar_retention_size_forecast_days{instance="b"}', values: 0x90}
  - {series: 'isobar_retention_size_last_deletion_timestamp_seconds{instance="b"}', values: 0x70 4200x19}
  alert_rule_test:
  - {eval_time: 65m, alertname: IsobarSizeLimitDeletes}
  - eval_time: 1m
    alertname: IsobarDeletionPending
    exp_alerts:
    - exp_labels: {cause: rules, severity: page}
      exp_annotations:
        summary: Samples will be deleted unless a change is reverted (cause rules)
        runbook_url: docs/operate/runbooks.md#isobardeletionpending
  - eval_time: 65m
    alertname: IsobarSizeLimitNear
    exp_alerts:
    - exp_labels: {instance: a, severity: ticket}
      exp_annotations:
        summary: Node a will exceed retention-size within 5 days, which deletes history
        runbook_url: docs/operate/runbooks.md#isobarsizelimitnear
  - eval_time: 75m
    alertname: IsobarSizeLimitDeletes
    exp_alerts:
    - exp_labels: {severity: ticket}
      exp_annotations:
        summary: retention-size has deleted samples that were within their retention
        runbook_url: docs/operate/runbooks.md#isobarsizelimitdeletes
- interval: 5m
  input_series:
  - {series: 'isobar_aggregation_late_samples_total{instance="a:9090", rule_group="g"}', values: 0 0 7x100}
  - {series: 'isobar_aggregation_retained_days{instance="a:9090", rule_group="g"}', values: 0 0 2x100}
  alert_rule_test:
  - eval_time: 5m
    alertname: IsobarAggregationLateSamples
  - eval_time: 15m
    alertname: IsobarAggregationLateSamples
    exp_alerts:
    - exp_labels: {rule_group: g, severity: ticket}
      exp_annotations:
        summary: Samples arrived too late for the aggregation g, so its outputs lack them
        runbook_url: docs/operate/runbooks.md#isobaraggregationlatesamples
  - eval_time: 1h
    alertname: IsobarAggregationKeepsInputs
  - eval_time: 7h
    alertname: IsobarAggregationKeepsInputs
    exp_alerts:
    - exp_labels: {rule_group: g, severity: ticket}
      exp_annotations:
        summary: The aggregation g keeps 2 days of inputs beyond keep_input_for
        runbook_url: docs/operate/runbooks.md#isobaraggregationkeepsinputs
