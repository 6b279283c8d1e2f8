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
# Remote write: one alert per endpoint, however many nodes send to it.
- interval: 1m
  input_series:
  - {series: 'prometheus_remote_storage_samples_total{job="isobar", instance="a:9090", remote_name="all"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_samples_total{job="isobar", instance="b:9090", remote_name="all"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_samples_failed_total{job="isobar", instance="a:9090", remote_name="all"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_samples_failed_total{job="isobar", instance="b:9090", remote_name="all"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_histograms_total{job="isobar", instance="a:9090", remote_name="all"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_histograms_total{job="isobar", instance="b:9090", remote_name="all"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_histograms_failed_total{job="isobar", instance="a:9090", remote_name="all"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_histograms_failed_total{job="isobar", instance="b:9090", remote_name="all"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_samples_total{job="isobar", instance="a:9090", remote_name="few"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_samples_failed_total{job="isobar", instance="a:9090", remote_name="few"}', values: '0+1x40'}
  - {series: 'prometheus_remote_storage_histograms_total{job="isobar", instance="a:9090", remote_name="few"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_histograms_failed_total{job="isobar", instance="a:9090", remote_name="few"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_samples_total{job="isobar", instance="a:9090", remote_name="once"}', values: '0+1000x40'}
  - {series: 'prometheus_remote_storage_samples_failed_total{job="isobar", instance="a:9090", remote_name="once"}', values: '0x3 900x37'}
  - {series: 'prometheus_remote_storage_histograms_total{job="isobar", instance="a:9090", remote_name="once"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_histograms_failed_total{job="isobar", instance="a:9090", remote_name="once"}', values: '0x40'}
  - {series: 'isobar_remote_queue_lag_seconds{job="isobar", instance="a:9090", remote_name="down"}', values: '0+60x40'}
  - {series: 'isobar_remote_queue_lag_seconds{job="isobar", instance="b:9090", remote_name="down"}', values: '0+60x40'}
  - {series: 'isobar_remote_queue_lag_seconds{job="isobar", instance="a:9090", remote_name="few"}', values: '5x40'}
  - {series: 'prometheus_remote_storage_samples_dropped_total{job="isobar", instance="a:9090", remote_name="down", reason="dropped_series"}', values: '0+100x40'}
  - {series: 'prometheus_remote_storage_histograms_dropped_total{job="isobar", instance="a:9090", remote_name="down", reason="dropped_series"}', values: '0x40'}
  - {series: 'prometheus_remote_storage_samples_dropped_total{job="isobar", instance="a:9090", remote_name="down", reason="queue_limit"}', values: '0x30 500x10'}
  - {series: 'prometheus_remote_storage_histograms_dropped_total{job="isobar", instance="a:9090", remote_name="down", reason="queue_limit"}', values: '0x40'}
  - {series: 'isobar_remote_queue_lost_writes_total{job="isobar", instance="a:9090"}', values: '0x30 1x10'}
  alert_rule_test:
  - eval_time: 10m
    alertname: IsobarRemoteWriteRejected
    exp_alerts:
    - exp_labels: {job: isobar, remote_name: all, severity: page}
      exp_annotations:
        summary: Remote write endpoint all rejects 100% of the samples, which are dropped
        runbook_url: docs/operate/runbooks.md#isobarremotewriterejected
  - eval_time: 20m
    alertname: IsobarRemoteWriteRejected
    exp_alerts:
    - exp_labels: {job: isobar, remote_name: all, severity: page}
      exp_annotations:
        summary: Remote write endpoint all rejects 100% of the samples, which are dropped
        runbook_url: docs/operate/runbooks.md#isobarremotewriterejected
    - exp_labels: {job: isobar, remote_name: few, severity: ticket}
      exp_annotations:
        summary: Remote write endpoint few rejects 0.1% of the samples, which are dropped
        runbook_url: docs/operate/runbooks.md#isobarremotewriterejected
  - eval_time: 15m
    alertname: IsobarRemoteWriteBehind
  - eval_time: 16m
    alertname: IsobarRemoteWriteBehind
    exp_alerts:
    - exp_labels: {job: isobar, remote_name: down, severity: page}
      exp_annotations:
        summary: Remote write to down is 16m 0s behind
        runbook_url: docs/operate/runbooks.md#isobarremotewritebehind
  - eval_time: 30m
    alertname: IsobarRemoteWriteDropped
  - eval_time: 32m
    alertname: IsobarRemoteWriteDropped
    exp_alerts:
    - exp_labels: {job: isobar, remote_name: down, reason: queue_limit, severity: ticket}
      exp_annotations:
        summary: Samples were dropped from the remote write queue of down (queue_limit)
        runbook_url: docs/operate/runbooks.md#isobarremotewritedropped
    - exp_labels: {job: isobar, severity: ticket}
      exp_annotations:
        summary: Samples were dropped from the remote write queue
        runbook_url: docs/operate/runbooks.md#isobarremotewritedropped
# Discovery that is refreshed every hour.
- interval: 1m
  input_series:
  - {series: 'prometheus_sd_refresh_failures_total{job="isobar", instance="a:9090", mechanism="ec2", config="nodes"}', values: '0x59 1x59 2x59 3x59 4x59'}
  alert_rule_test:
  - eval_time: 4h
    alertname: IsobarDiscoveryFails
    exp_alerts:
    - exp_labels: {job: isobar, mechanism: ec2, config: nodes, severity: ticket}
      exp_annotations:
        summary: Service discovery for nodes fails (ec2), so its targets are not updated
        runbook_url: docs/operate/runbooks.md#isobardiscoveryfails
# Discovery and scrapes: a single failure raises no alert.
- interval: 1m
  input_series:
  - {series: 'prometheus_sd_refresh_failures_total{job="isobar", instance="a:9090", mechanism="http", config="shop"}', values: '0+1x40'}
  - {series: 'prometheus_sd_refresh_failures_total{job="isobar", instance="b:9090", mechanism="http", config="shop"}', values: '0+1x40'}
  - {series: 'prometheus_sd_refresh_failures_total{job="isobar", instance="a:9090", mechanism="dns", config="once"}', values: '0 1x40'}
  - {series: 'prometheus_sd_file_read_errors_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'prometheus_sd_kubernetes_failures_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'prometheus_target_scrapes_exceeded_sample_limit_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'prometheus_target_scrapes_exceeded_body_size_limit_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'prometheus_target_scrape_pool_exceeded_label_limits_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'prometheus_target_scrapes_exceeded_native_histogram_bucket_limit_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'isobar_scrape_samples_rejected_total{job="isobar", instance="a:9090"}', values: '0 1x20 2+1x40'}
  - {series: 'isobar_scrape_target_limit_exceeded{job="isobar", instance="a:9090", scrape_job="shop"}', values: '0x20 1x40'}
  - {series: 'isobar_scrape_target_limit_exceeded{job="isobar", instance="b:9090", scrape_job="shop"}', values: '0x20 1x40'}
  - {series: 'prometheus_target_sync_failed_total{job="isobar", instance="a:9090", scrape_job="shop"}', values: '1x60'}
  - {series: 'prometheus_target_sync_failed_total{job="isobar", instance="a:9090", scrape_job="fine"}', values: '0x60'}
  alert_rule_test:
  - eval_time: 15m
    alertname: IsobarDiscoveryFails
  - eval_time: 25m
    alertname: IsobarDiscoveryFails
    exp_alerts:
    - exp_labels: {job: isobar, mechanism: http, config: shop, severity: ticket}
      exp_annotations:
        summary: Service discovery for shop fails (http), so its targets are not updated
        runbook_url: docs/operate/runbooks.md#isobardiscoveryfails
  - eval_time: 55m
    alertname: IsobarDiscoveryFails
    exp_alerts:
    - exp_labels: {job: isobar, mechanism: file, severity: ticket}
      exp_annotations:
        summary: A file of file_sd_configs is invalid or unreadable, so its targets are not updated
        runbook_url: docs/operate/runbooks.md#isobardiscoveryfails
  - eval_time: 20m
    alertname: IsobarKubernetesWatchFails
  - eval_time: 40m
    alertname: IsobarKubernetesWatchFails
    exp_alerts:
    - exp_labels: {job: isobar, severity: ticket}
      exp_annotations:
        summary: Requests to list or watch Kubernetes objects fail, so targets are not updated
        runbook_url: docs/operate/runbooks.md#isobarkuberneteswatchfails
  - eval_time: 10m
    alertname: IsobarTargetsInvalid
    exp_alerts:
    - exp_labels: {job: isobar, scrape_job: shop, severity: ticket}
      exp_annotations:
        summary: Job shop has invalid targets, which are not scraped
        runbook_url: docs/operate/runbooks.md#isobartargetsinvalid
  - eval_time: 20m
    alertname: IsobarScrapeLimitExceeded
  - eval_time: 40m
    alertname: IsobarScrapeLimitExceeded
    exp_alerts:
    - exp_labels: {job: isobar, limit: sample_limit, severity: ticket}
      exp_annotations:
        summary: Scrapes fail because they exceed sample_limit
        runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
    - exp_labels: {job: isobar, limit: body_size_limit, severity: ticket}
      exp_annotations:
        summary: Scrapes fail because they exceed body_size_limit
        runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
    - exp_labels: {job: isobar, limit: label_limits, severity: ticket}
      exp_annotations:
        summary: Scrapes fail because they exceed a label limit
        runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
    - exp_labels: {job: isobar, limit: native_histogram_bucket_limit, severity: ticket}
      exp_annotations:
        summary: Scrapes fail because they exceed native_histogram_bucket_limit
        runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
    - exp_labels: {job: isobar, limit: target_limit, scrape_job: shop, severity: ticket}
      exp_annotations:
        summary: All scrapes of job shop fail because it exceeds target_limit
        runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - eval_time: 20m
    alertname: IsobarScrapedSamplesRejected
  - eval_time: 40m
    alertname: IsobarScrapedSamplesRejected
    exp_alerts:
    - exp_labels: {job: isobar, severity: ticket}
      exp_annotations:
        summary: Some samples of successful scrapes are not stored
        runbook_url: docs/operate/runbooks.md#isobarscrapedsamplesrejected
# A cluster with only the built-in Alertmanager discovers none either.
- interval: 1m
  input_series:
  - {series: 'prometheus_notifications_alertmanagers_discovered{job="isobar", instance="a:9090"}', values: '0x40'}
  - {series: 'prometheus_notifications_alertmanagers_discovered{job="isobar", instance="b:9090"}', values: '0x40'}
  - {series: 'isobar_external_alertmanagers_expected{job="isobar", instance="a:9090"}', values: '0x20 1x20'}
  - {series: 'isobar_external_alertmanagers_expected{job="isobar", instance="b:9090"}', values: '0x20 1x20'}
  alert_rule_test:
  - eval_time: 20m
    alertname: IsobarNoAlertmanagers
  - eval_time: 35m
    alertname: IsobarNoAlertmanagers
    exp_alerts:
    - exp_labels: {job: isobar, severity: page}
      exp_annotations:
        summary: External Alertmanagers are configured, but none is discovered
        runbook_url: docs/operate/runbooks.md#isobarnoalertmanagers
# Cold storage: a short outage, a rolling restart and a rolling upgrade raise no alert.
- interval: 1m
  input_series:
  - {series: 'isobar_cold_storage_request_failures_total{job="isobar", instance="a:9090", operation="get"}', values: '0x9 1+1x4 5x15 6+1x30'}
  - {series: 'isobar_cold_storage_request_failures_total{job="isobar", instance="b:9090", operation="put"}', values: '0x30 1+1x30'}
  - {series: 'isobar_cold_storage_bad_objects_total{job="isobar", instance="a:9090"}', values: '0x30 1x200'}
  - {series: 'isobar_cold_storage_problem{job="isobar", instance="a:9090", activity="configuration"}', values: '1x20 0x9 1x40 0x150'}
  - {series: 'isobar_cold_storage_problem{job="isobar", instance="a:9090", activity="moving"}', values: '1x60 0x9 1x130 0x60'}
  - {series: 'isobar_cold_storage_problem{job="isobar", instance="b:9090", activity="space"}', values: '0x120 1x140'}
  alert_rule_test:
  - eval_time: 18m
    alertname: IsobarColdStorageUnreachable
  - eval_time: 30m
    alertname: IsobarColdStorageUnreachable
  - eval_time: 50m
    alertname: IsobarColdStorageUnreachable
    exp_alerts:
    - exp_labels: {job: isobar, severity: ticket}
      exp_annotations:
        summary: Requests to the bucket of cold storage fail, so queries of old days may fail
        runbook_url: docs/operate/runbooks.md#isobarcoldstorageunreachable
  - eval_time: 30m
    alertname: IsobarColdStorageCorrupt
  - eval_time: 100m
    alertname: IsobarColdStorageCorrupt
    exp_alerts:
    - exp_labels: {job: isobar, severity: page}
      exp_annotations:
        summary: Objects in the bucket of cold storage are missing or corrupt
        runbook_url: docs/operate/runbooks.md#isobarcoldstoragecorrupt
  - eval_time: 20m
    alertname: IsobarColdStorageMisconfigured
  - eval_time: 65m
    alertname: IsobarColdStorageMisconfigured
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'a:9090', activity: configuration, severity: ticket}
      exp_annotations:
        summary: Node a:9090 cannot apply its configuration of cold storage
        runbook_url: docs/operate/runbooks.md#isobarcoldstoragemisconfigured
  - eval_time: 60m
    alertname: IsobarColdStorageNotMoving
  - eval_time: 195m
    alertname: IsobarColdStorageNotMoving
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'a:9090', activity: moving, severity: ticket}
      exp_annotations:
        summary: Node a:9090 fails to move days to or from cold storage
        runbook_url: docs/operate/runbooks.md#isobarcoldstoragenotmoving
  - eval_time: 250m
    alertname: IsobarColdStorageNotMoving
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'b:9090', activity: space, severity: ticket}
      exp_annotations:
        summary: Node b:9090 lacks space despite cold storage
        runbook_url: docs/operate/runbooks.md#isobarcoldstoragenotmoving
# A restore progresses for an hour, stalls for an hour, and then gives up its last file.
- interval: 5m
  input_series:
  - {series: 'isobar_restore_pending_files{instance="a:9090"}', values: '13-1x12 1x12 0x320'}
  - {series: 'isobar_restore_skipped_files_total{instance="a:9090"}', values: '0x25 1x320'}
  alert_rule_test:
  - eval_time: 1h
    alertname: IsobarRestoreStalled
  - eval_time: 2h
    alertname: IsobarRestoreStalled
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: ticket}
      exp_annotations:
        summary: Node a:9090 has downloaded no day file of the backup for 30 minutes
        runbook_url: docs/operate/runbooks.md#isobarrestorestalled
  - eval_time: 2h
    alertname: IsobarRestoreSkippedDays
  - eval_time: 3h
    alertname: IsobarRestoreSkippedDays
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: ticket}
      exp_annotations:
        summary: Node a:9090 has given up day files that the backup has lost
        runbook_url: docs/operate/runbooks.md#isobarrestoreskippeddays
  - eval_time: 27h
    alertname: IsobarRestoreSkippedDays
# An agent rejects one request, and later a sender. A member of a cluster has a built-in alert for that.
- interval: 1m
  input_series:
  - {series: 'isobar_http_authentication_failures_total{job="isobar", instance="agent:9090", reason="no_role"}', values: '0 1x18 1+1x10'}
  - {series: 'isobar_http_authentication_failures_total{job="isobar", instance="a:9090", reason="no_role"}', values: '0+1x30'}
  - {series: 'isobar_remote_queue_samples{job="isobar", instance="agent:9090"}', values: '0x30'}
  - {series: 'isobar_remote_queue_samples{job="isobar", instance="a:9090"}', values: '0x30'}
  - {series: 'isobar_cluster_settings_drift{job="isobar", instance="a:9090"}', values: '0x30'}
  alert_rule_test:
  - eval_time: 7m
    alertname: IsobarAgentRejectsSenders
  - eval_time: 28m
    alertname: IsobarAgentRejectsSenders
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'agent:9090', reason: no_role, severity: page}
      exp_annotations:
        summary: Agent agent:9090 rejects the samples of a sender (no_role)
        runbook_url: docs/operate/runbooks.md#isobaragentrejectssenders
# An issuer is unreachable for five minutes, and later for half an hour.
- interval: 1m
  input_series:
  - {series: 'isobar_jwt_key_fetch_failures_total{job="isobar", instance="a:9090"}', values: '0+6x5 30x29 30+6x30'}
  alert_rule_test:
  - eval_time: 17m
    alertname: IsobarJwtIssuerUnreachable
  - eval_time: 1h
    alertname: IsobarJwtIssuerUnreachable
    exp_alerts:
    - exp_labels: {job: isobar, instance: 'a:9090', severity: ticket}
      exp_annotations:
        summary: Node a:9090 fails to fetch the keys of a JWT issuer
        runbook_url: docs/operate/runbooks.md#isobarjwtissuerunreachable
# A stalled collection stays one alert when its lease moves to another node.
- interval: 10m
  input_series:
  - {series: 'isobar_cold_storage_problem{job="isobar", instance="a:9090", activity="collection"}', values: '1x70 0x80'}
  - {series: 'isobar_cold_storage_problem{job="isobar", instance="b:9090", activity="collection"}', values: '0x76 1x74'}
  alert_rule_test:
  - eval_time: 23h
    alertname: IsobarColdStorageNotCollected
  - eval_time: 24h10m
    alertname: IsobarColdStorageNotCollected
    exp_alerts:
    - exp_labels: {job: isobar, severity: ticket}
      exp_annotations:
        summary: Unneeded objects of cold storage have not been deleted for a day
        runbook_url: docs/operate/runbooks.md#isobarcoldstoragenotcollected
# Splits and trimming progress for two hours, and then stop.
- interval: 1m
  input_series:
  - {series: 'isobar_cluster_wanted_shards{instance="a:9090"}', values: '16x300'}
  - {series: 'isobar_cluster_shards{instance="a:9090"}', values: '8x39 9x39 10x39 11x180'}
  - {series: 'isobar_cluster_untrimmed_day_files{instance="a:9090"}', values: '130-1x120 10x180'}
  alert_rule_test:
  - eval_time: 3h
    alertname: IsobarSplitStalled
  - eval_time: 3h
    alertname: IsobarTrimmingStalled
  - eval_time: 4h10m
    alertname: IsobarSplitStalled
    exp_alerts:
    - exp_labels: {severity: ticket}
      exp_annotations:
        summary: 5 shard splits are waiting, and none has completed for an hour
        runbook_url: docs/operate/runbooks.md#isobarsplitstalled
  - eval_time: 4h10m
    alertname: IsobarTrimmingStalled
    exp_alerts:
    - exp_labels: {instance: 'a:9090', severity: ticket}
      exp_annotations:
        summary: Node a:9090 does not trim the day files of a split shard
        runbook_url: docs/operate/runbooks.md#isobartrimmingstalled
- name: the watchdog needs fresh samples
  interval: 1m
  input_series:
  - {series: 'up{job="shop"}', values: '0x5'}
  alert_rule_test:
  - eval_time: 7m
    alertname: IsobarWatchdog
    exp_alerts:
    - exp_labels: {severity: none}
      exp_annotations:
        summary: Fires while samples are stored and rules are evaluated; route it to an external dead man's switch
        runbook_url: docs/operate/runbooks.md#isobarwatchdog
  - eval_time: 8m
    alertname: IsobarWatchdog
- name: one failed message and a recovered receiver do not page, but a failure at every group interval does
  interval: 1m
  input_series:
  - {series: 'alertmanager_notifications_failed_total{job="isobar", integration="slack"}', values: '0x9 1x20'}
  - {series: 'alertmanager_notifications_total{job="isobar", integration="slack"}', values: '0x9 1x20'}
  - {series: 'alertmanager_notifications_failed_total{job="isobar", integration="email"}', values: '0x9 1 3x20'}
  - {series: 'alertmanager_notifications_total{job="isobar", integration="email"}', values: '0x9 1 3 4x20'}
  - {series: 'alertmanager_notifications_failed_total{job="isobar", integration="pagerduty"}', values: '0x9 1x4 2x4 3x4 4x4'}
  - {series: 'alertmanager_notifications_total{job="isobar", integration="pagerduty"}', values: '0+2x30'}
  alert_rule_test:
  - eval_time: 16m
    alertname: IsobarNotificationsFail
  - eval_time: 20m
    alertname: IsobarNotificationsFail
  - eval_time: 23m
    alertname: IsobarNotificationsFail
    exp_alerts:
    - exp_labels: {integration: pagerduty, severity: page}
      exp_annotations:
        summary: Notifications to pagerduty are failing
        runbook_url: docs/operate/runbooks.md#isobarnotificationsfail
- name: a stopped sender pages, but not one that moves to another node or writes occasionally
  interval: 1m
  input_series:
  - {series: 'up{job="isobar"}', values: '1x90'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{instance="a", tenant="dead"}', values: '0+60x70 stale'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{instance="a", tenant="moved"}', values: '0+60x70 4200x20'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{instance="b", tenant="moved"}', values: '_x73 4380+60x20'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{instance="a", tenant="hourly"}', values: '0x59 3600x30'}
  alert_rule_test:
  - eval_time: 77m
    alertname: IsobarSenderStopped
  - eval_time: 85m
    alertname: IsobarSenderStopped
    exp_alerts:
    - exp_labels: {sender_tenant: dead, severity: page}
      exp_annotations:
        summary: All remote write senders of tenant dead have stopped
        description: This alert resolves six hours after the last write, even if the sender has not returned
        runbook_url: docs/operate/runbooks.md#isobarsenderstopped
- name: senders are not blamed while the nodes are not scraped
  interval: 1m
  input_series:
  - {series: 'up{job="isobar"}', values: '1x70 0x20'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{instance="a", tenant="shop"}', values: '0+60x70'}
  alert_rule_test:
  - eval_time: 80m
    alertname: IsobarSenderStopped
- name: pairs that lose one or both replicas, and senders that are only renamed
  interval: 1m
  input_series:
  - {series: 'up{job="isobar"}', values: '1x40'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="half", sender="a"}', values: '0+60x40'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="half", sender="b"}', values: '0+60x10 600x9'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="dead", sender="a"}', values: '0+60x10 600x9'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="dead", sender="b"}', values: '0+60x10 600x9'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="rolled", sender="a"}', values: '0+60x40'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="rolled", sender="b"}', values: '0+60x10 600x9'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="rolled", sender="c"}', values: '_x10 600+60x30'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="single", sender="a"}', values: '0+60x10 600x9'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="single", sender="b"}', values: '_x10 600+60x30'}
  alert_rule_test:
  - eval_time: 25m
    alertname: IsobarPairHasOneReplica
  - eval_time: 35m
    alertname: IsobarPairHasOneReplica
    exp_alerts:
    - exp_labels: {sender_tenant: t, pair: half, severity: ticket}
      exp_annotations:
        summary: Only one replica of the HA pair half of tenant t still writes
        description: This alert resolves six hours after the last write, even if the sender has not returned
        runbook_url: docs/operate/runbooks.md#isobarpairhasonereplica
  - eval_time: 35m
    alertname: IsobarSenderStopped
    exp_alerts:
    - exp_labels: {sender_tenant: t, pair: dead, severity: ticket}
      exp_annotations:
        summary: All replicas of the HA pair dead of tenant t have stopped
        description: This alert resolves six hours after the last write, even if the sender has not returned
        runbook_url: docs/operate/runbooks.md#isobarsenderstopped
- name: targets whose sender stops, and those that are removed, replaced, move to another node, or return and are scaled down
  interval: 1m
  input_series:
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="shared", state="current"}', values: '4x34 2x50'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="shared", state="stopped"}', values: '_x35 2x9 stale'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="removed", state="current"}', values: '4x30 2x50'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="replaced", state="current"}', values: '4x30 6x3 4 _ 4x15 2x30'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="replaced", state="stopped"}', values: '_x35 2x9 stale'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="moved", state="current"}', values: '4x35 stale'}
  - {series: 'isobar_sender_targets{instance="b", sender_tenant="t", scrape_job="moved", state="current"}', values: '_x38 4x50'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="moved", state="stopped"}', values: '_x35 2x9 stale'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="back", state="current"}', values: '4x34 2x14 4x14 1x20'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="back", state="stopped"}', values: '_x35 2x9 stale'}
  promql_expr_test:
  - expr: sum by (alertname, scrape_job, pair) (ALERTS{alertstate="firing", sender_tenant="t"})
    eval_time: 39m
    exp_samples:
    - {labels: '{alertname="IsobarTargetsStopped", scrape_job="shared"}', value: 1}
    - {labels: '{alertname="IsobarTargetsStopped", scrape_job="back"}', value: 1}
  - expr: sum by (alertname, scrape_job, pair) (ALERTS{alertstate="firing", sender_tenant="t"})
    eval_time: 51m
    exp_samples:
    - {labels: '{alertname="IsobarTargetsStopped", scrape_job="shared"}', value: 1}
  alert_rule_test:
  - eval_time: 70m
    alertname: IsobarTargetsStopped
    exp_alerts:
    - exp_labels: {sender_tenant: t, scrape_job: shared, severity: ticket}
      exp_annotations:
        summary: Samples of targets of job shared of tenant t have stopped, although the targets were not removed
        description: This alert resolves six hours after the last write, even if the sender has not returned
        runbook_url: docs/operate/runbooks.md#isobartargetsstopped
- name: targets that no node scrapes
  interval: 1m
  input_series:
  - {series: 'isobar_scrape_job_without_target_list{instance="a", scrape_job="shop"}', values: '1x5'}
  - {series: 'isobar_scrape_job_without_target_list{instance="a", scrape_job="starting"}', values: '0 1 1 1 0'}
  - {series: 'isobar_scrape_unscraped_targets{instance="a", scrape_job="files"}', values: '4x5'}
  alert_rule_test:
  - eval_time: 3m
    alertname: IsobarTargetsNotScraped
    exp_alerts:
    - exp_labels: {scrape_job: shop, severity: page}
      exp_annotations:
        summary: Targets of job shop are not scraped by any node
        runbook_url: docs/operate/runbooks.md#isobartargetsnotscraped
    - exp_labels: {scrape_job: files, severity: page}
      exp_annotations:
        summary: Targets of job files are not scraped by any node
        runbook_url: docs/operate/runbooks.md#isobartargetsnotscraped
- name: the certificate of the HTTP port, and the regions that depend on it
  interval: 1m
  input_series:
  - {series: 'isobar_web_certificate_not_after_timestamp_seconds{instance="soon"}', values: 432000x70}
  - {series: 'isobar_web_certificate_not_after_timestamp_seconds{instance="later"}', values: 31536000x70}
  - {series: 'isobar_web_certificate_not_after_timestamp_seconds{instance="plain"}', values: 0x70}
  - {series: 'isobar_region_requests_total{job="isobar", region="us"}', values: 0+10x70}
  - {series: 'isobar_region_failures_total{job="isobar", region="us"}', values: 0+10x70}
  - {series: 'isobar_region_requests_total{job="isobar", region="eu"}', values: 0+10x70}
  - {series: 'isobar_region_failures_total{job="isobar", region="eu"}', values: 0+1x70}
  alert_rule_test:
  - eval_time: 65m
    alertname: IsobarWebCertificateExpiring
    exp_alerts:
    - exp_labels: {instance: soon, severity: ticket}
      exp_annotations:
        summary: The certificate of the HTTP port of soon expires within 14 days
        runbook_url: docs/operate/runbooks.md#isobarwebcertificateexpiring
  - eval_time: 20m
    alertname: IsobarRegionUnavailable
    exp_alerts:
    - exp_labels: {region: us, severity: ticket}
      exp_annotations:
        summary: Most requests to region us fail
        runbook_url: docs/operate/runbooks.md#isobarregionunavailable
- interval: 1m
  input_series:
  - {series: 'isobar_definitions_out_of_sync{job="isobar", instance="a"}', values: 1x9 0x10}
  - {series: 'isobar_definitions_out_of_sync{job="isobar", instance="b"}', values: 0x9 1x10}
  - {series: 'isobar_definitions_not_in_force{job="isobar", instance="a"}', values: 2x20}
  alert_rule_test:
  - eval_time: 16m
    alertname: IsobarDefinitionsOutOfSync
    exp_alerts:
    - exp_labels: {severity: ticket}
      exp_annotations:
        summary: Shared definitions cannot be edited, or their edits do not arrive
        runbook_url: docs/operate/runbooks.md#isobardefinitionsoutofsync
  - eval_time: 16m
    alertname: IsobarDefinitionsNotInForce
    exp_alerts:
    - exp_labels: {severity: ticket}
      exp_annotations:
        summary: The latest version of 2 shared definitions is not in force
        runbook_url: docs/operate/runbooks.md#isobardefinitionsnotinforce
