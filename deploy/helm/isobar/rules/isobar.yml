# Alerts that monitor Isobar. Each has a section in docs/operate/runbooks.md; set `runbook_url` to the URL at which you
# publish that page. The job that scrapes Isobar must be named `isobar`.
groups:
- name: isobar
  rules:
  - alert: IsobarWatchdog
    expr: vector(1) and on () count_over_time(up[3m])
    labels: {severity: none}
    annotations:
      summary: Fires while samples are stored and rules are evaluated; route it to an external dead man's switch
      runbook_url: docs/operate/runbooks.md#isobarwatchdog
  - alert: IsobarNodeDown
    expr: up{job="isobar"} == 0
    for: 2m
    labels: {severity: page}
    annotations:
      summary: Node {{ $labels.instance }} is unreachable
      runbook_url: docs/operate/runbooks.md#isobarnodedown
  - alert: IsobarNodeNotReady
    expr: isobar_replication_unready == 1
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} has not been ready for 10 minutes
      runbook_url: docs/operate/runbooks.md#isobarnodenotready
  - alert: IsobarShardWithoutLeader
    expr: isobar_replication_shards_without_leader > 0
    for: 1m
    labels: {severity: page}
    annotations:
      summary: "{{ $value }} shards have no leader, as seen from {{ $labels.instance }}"
      runbook_url: docs/operate/runbooks.md#isobarshardwithoutleader
  - alert: IsobarTooFewCopies
    expr: isobar_replication_shards_short_of_replicas > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $value }} shards led by {{ $labels.instance }} are under-replicated"
      runbook_url: docs/operate/runbooks.md#isobartoofewcopies
  - alert: IsobarLogFailed
    expr: isobar_log_failed == 1
    labels: {severity: page}
    annotations:
      summary: A WAL write failed on {{ $labels.instance }}; the node has stopped writing
      runbook_url: docs/operate/runbooks.md#isobarlogfailed
  - alert: IsobarDiskFull
    expr: isobar_replication_disk_full == 1
    for: 1m
    labels: {severity: page}
    annotations:
      summary: The disk of {{ $labels.instance }} is full; the node rejects writes
      runbook_url: docs/operate/runbooks.md#isobardiskfull
  - alert: IsobarDiskFillsUp
    expr: predict_linear(isobar_replication_disk_free_bytes[6h], 24 * 3600) < 0
    for: 30m
    labels: {severity: ticket}
    annotations:
      summary: The disk of {{ $labels.instance }} will be full within a day
      runbook_url: docs/operate/runbooks.md#isobardiskfillsup
  - alert: IsobarDiskSlow
    expr: histogram_quantile(0.99, rate(isobar_log_flush_duration_seconds_bucket[5m])) > 0.5
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: The p99 latency of WAL writes on {{ $labels.instance }} is {{ $value | humanizeDuration }}
      runbook_url: docs/operate/runbooks.md#isobardiskslow
  - alert: IsobarBackupStale
    expr: max without (instance, pod) (time() - isobar_backup_last_success_timestamp_seconds{trigger="schedule"} > ignoring (trigger) 2 * (isobar_backup_interval_seconds > 0))
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: No scheduled backup was completed for two intervals
      runbook_url: docs/operate/runbooks.md#isobarbackupstale
  - alert: IsobarDeletionPending
    expr: max without (instance, pod) (isobar_retention_pending_deletion) == 1
    labels: {severity: page}
    annotations:
      summary: Samples will be deleted unless a change is reverted (cause {{ $labels.cause }})
      runbook_url: docs/operate/runbooks.md#isobardeletionpending
  - alert: IsobarSizeLimitNear
    expr: isobar_retention_size_forecast_days > 0 unless time() - isobar_retention_size_last_deletion_timestamp_seconds < 2 * 86400
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} will exceed retention-size within {{ $value }} days, which deletes history
      runbook_url: docs/operate/runbooks.md#isobarsizelimitnear
  - alert: IsobarSizeLimitDeletes
    expr: time() - max without (instance, pod) (isobar_retention_size_last_deletion_timestamp_seconds > 0) < 2 * 86400
    labels: {severity: ticket}
    annotations:
      summary: retention-size has deleted samples that were within their retention
      runbook_url: docs/operate/runbooks.md#isobarsizelimitdeletes
  - alert: IsobarSizeLimitSuspended
    expr: max without (instance, pod) (isobar_retention_size_suspended) == 1
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Restored or imported data exceeds retention-size, which is suspended
      runbook_url: docs/operate/runbooks.md#isobarsizelimitsuspended
  - alert: IsobarImportStopped
    expr: increase(isobar_retention_size_rejected_imports_total[1h]) > 0
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} stopped an import that would exceed retention-size
      runbook_url: docs/operate/runbooks.md#isobarimportstopped
  - alert: IsobarNotificationsHeld
    expr: max without (instance, pod, tenant) (label_replace(isobar_restore_notifications_held, "held_tenant", "$1", "tenant", "(.*)")) == 1
    for: 30m
    labels: {severity: page}
    annotations:
      summary: Tenant {{ $labels.held_tenant }} has sent no samples since the restore and gets no notifications
      runbook_url: docs/operate/runbooks.md#isobarnotificationsheld
  - alert: IsobarRestoreStalled
    expr: isobar_restore_pending_files > 0 and changes(isobar_restore_pending_files[30m]) == 0
    for: 30m
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} has downloaded no day file of the backup for 30 minutes
      runbook_url: docs/operate/runbooks.md#isobarrestorestalled
  - alert: IsobarRestoreSkippedDays
    expr: isobar_restore_skipped_files_total > 0 unless isobar_restore_skipped_files_total == isobar_restore_skipped_files_total offset 1d
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} has given up day files that the backup has lost
      runbook_url: docs/operate/runbooks.md#isobarrestoreskippeddays
  - alert: IsobarBackupCorrupt
    expr: increase(isobar_backup_corruptions_total[1d]) > 0
    labels: {severity: ticket}
    annotations:
      summary: A scheduled backup on {{ $labels.instance }} found corrupt objects in its destination
      runbook_url: docs/operate/runbooks.md#isobarbackupcorrupt
  # During an outage, nodes keep retrying their uploads and probing the bucket.
  - alert: IsobarColdStorageUnreachable
    expr: sum without (instance, pod, operation) (increase(isobar_cold_storage_request_failures_total[5m])) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Requests to the bucket of cold storage fail, so queries of old days may fail
      runbook_url: docs/operate/runbooks.md#isobarcoldstorageunreachable
  # Verification reads a bad object again every hour.
  - alert: IsobarColdStorageCorrupt
    expr: sum without (instance, pod) (increase(isobar_cold_storage_bad_objects_total[2h])) > 0
    labels: {severity: page}
    annotations:
      summary: Objects in the bucket of cold storage are missing or corrupt
      runbook_url: docs/operate/runbooks.md#isobarcoldstoragecorrupt
  - alert: IsobarColdStorageMisconfigured
    expr: isobar_cold_storage_problem{activity="configuration"} == 1
    for: 30m
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} cannot apply its configuration of cold storage
      runbook_url: docs/operate/runbooks.md#isobarcoldstoragemisconfigured
  - alert: IsobarColdStorageNotMoving
    expr: isobar_cold_storage_problem{activity=~"moving|space"} == 1
    for: 2h
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} {{ if eq $labels.activity "space" }}lacks space despite{{ else }}fails to move days to or from{{ end }} cold storage
      runbook_url: docs/operate/runbooks.md#isobarcoldstoragenotmoving
  # The window covers the hour that a restarted node waits before it collects.
  - alert: IsobarColdStorageNotCollected
    expr: max without (instance, pod, activity) (max_over_time(isobar_cold_storage_problem{activity="collection"}[2h])) == 1
    for: 1d
    labels: {severity: ticket}
    annotations:
      summary: Unneeded objects of cold storage have not been deleted for a day
      runbook_url: docs/operate/runbooks.md#isobarcoldstoragenotcollected
  - alert: IsobarShardsWaitingForSpace
    expr: max(isobar_cluster_shards_waiting_for_space) > 0
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: '{{ $value }} shards need a new replica, but no node has room for it'
      runbook_url: docs/operate/runbooks.md#isobarshardswaitingforspace
  - alert: IsobarSplitStalled
    expr: max(isobar_cluster_wanted_shards - isobar_cluster_shards) > 0 unless max(changes(isobar_cluster_shards[1h])) > 0
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: '{{ $value }} shard splits are waiting, and none has completed for an hour'
      runbook_url: docs/operate/runbooks.md#isobarsplitstalled
  - alert: IsobarTrimmingStalled
    expr: isobar_cluster_untrimmed_day_files > 0 and changes(isobar_cluster_untrimmed_day_files[1h]) == 0
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} does not trim the day files of a split shard
      runbook_url: docs/operate/runbooks.md#isobartrimmingstalled
  - alert: IsobarQuorumInOneZone
    expr: max(isobar_cluster_shards_with_quorum_in_one_zone and isobar_cluster_zones >= 3) > 0
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: '{{ $value }} shards would be unavailable after the failure of one zone'
      runbook_url: docs/operate/runbooks.md#isobarquoruminonezone
  - alert: IsobarDayFilesFail
    expr: increase(isobar_storage_day_file_failures_total[2h]) > 0
    labels: {severity: ticket}
    annotations:
      summary: Day files cannot be written on {{ $labels.instance }}
      runbook_url: docs/operate/runbooks.md#isobardayfilesfail
  - alert: IsobarDataDamaged
    expr: increase(isobar_storage_corruptions_total[1h]) > 0 or increase(isobar_log_damaged_records_total[1h]) > 0
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} detected corrupt data
      runbook_url: docs/operate/runbooks.md#isobardatadamaged
  - alert: IsobarCopyDiffers
    expr: isobar_replication_quarantined_replicas > 0
    for: 30m
    labels: {severity: ticket}
    annotations:
      summary: A divergent replica on {{ $labels.instance }} has not been repaired for 30 minutes
      runbook_url: docs/operate/runbooks.md#isobarcopydiffers
  - alert: IsobarRefusesWrites
    expr: rate(isobar_replication_refused_overload_total[5m]) > 0
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Node {{ $labels.instance }} is overloaded and rejects writes
      runbook_url: docs/operate/runbooks.md#isobarrefuseswrites
  - alert: IsobarWritesRejected
    expr: increase(isobar_rejected_write_requests_total[10m]) > 0
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} rejects samples sent by {{ $labels.protocol }}, and the sender drops them
      runbook_url: docs/operate/runbooks.md#isobarwritesrejected
  # With the label `tenant`, the alert would belong to that tenant instead of the operator.
  - alert: IsobarTenantNearLimit
    expr: max without (instance, pod, tenant) (label_replace(isobar_tenant_limit_usage / isobar_tenant_limit, "limited_tenant", "$1", "tenant", "(.*)")) >= 0.8
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: Tenant {{ $labels.limited_tenant }} uses {{ $value | humanizePercentage }} of {{ $labels.limit }}{{ with $labels.scope }} for {{ . }}{{ end }}
      runbook_url: docs/operate/runbooks.md#isobartenantnearlimit
  - alert: IsobarAggregationLateSamples
    expr: sum without (instance, pod) (increase(isobar_aggregation_late_samples_total[1h])) > 0
    labels: {severity: ticket}
    annotations:
      summary: Samples arrived too late for the aggregation {{ $labels.rule_group }}, so its outputs lack them
      runbook_url: docs/operate/runbooks.md#isobaraggregationlatesamples
  - alert: IsobarAggregationKeepsInputs
    expr: max without (instance, pod) (isobar_aggregation_retained_days) > 0
    for: 6h
    labels: {severity: ticket}
    annotations:
      summary: The aggregation {{ $labels.rule_group }} keeps {{ $value }} days of inputs beyond keep_input_for
      runbook_url: docs/operate/runbooks.md#isobaraggregationkeepsinputs
  - alert: IsobarMemoryLimitReached
    expr: avg_over_time(isobar_ingest_memory_limit_exceeded[5m]) > 0.5
    labels: {severity: page}
    annotations:
      summary: '{{ $labels.instance }} is near its memory limit and rejects new series'
      runbook_url: docs/operate/runbooks.md#isobarmemorylimitreached
  - alert: IsobarSamplesInterleaved
    expr: increase(isobar_storage_interleaved_samples_total[10m]) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Two senders seem to write the same series, as seen on {{ $labels.instance }}
      runbook_url: docs/operate/runbooks.md#isobarsamplesinterleaved
  # A dead sender looks like a retired one, so all alerts on senders end after six hours.
  # Ages are measured from the nodes' last scrape, so that senders are not blamed while the nodes are not scraped.
  # The number of changes leaves out tenants that write only occasionally.
  - alert: IsobarSenderStopped
    expr: |
      max by (sender_tenant) (label_replace(
        scalar(max(timestamp(up{job="isobar"}) and up{job="isobar"} == 1))
        - max by (tenant) (max_over_time(isobar_tenant_last_remote_write_timestamp_seconds[6h])) > 180 < 6 * 3600
        and max by (tenant) (changes(isobar_tenant_last_remote_write_timestamp_seconds[7h])) >= 60,
      "sender_tenant", "$1", "tenant", "(.*)"))
    for: 4m
    labels: {severity: page}
    annotations:
      summary: All remote write senders of tenant {{ $labels.sender_tenant }} have stopped
      description: This alert resolves six hours after the last write, even if the sender has not returned
      runbook_url: docs/operate/runbooks.md#isobarsenderstopped
  - alert: IsobarSenderStopped
    expr: |
      max by (sender_tenant, pair) (label_replace(
        scalar(max(timestamp(up{job="isobar"}) and up{job="isobar"} == 1))
        - max by (tenant, pair) (max_over_time(isobar_ha_last_write_timestamp_seconds[6h])) > 180 < 6 * 3600,
      "sender_tenant", "$1", "tenant", "(.*)"))
    for: 4m
    labels: {severity: ticket}
    annotations:
      summary: All replicas of the HA pair {{ $labels.pair }} of tenant {{ $labels.sender_tenant }} have stopped
      description: This alert resolves six hours after the last write, even if the sender has not returned
      runbook_url: docs/operate/runbooks.md#isobarsenderstopped
  # The first term starts the alert if targets have stopped and none have replaced them. Its median ignores the counts during
  # restarts. Nodes count a stopped target for ten minutes, so the second term continues it until the job has its former size.
  - alert: IsobarTargetsStopped
    expr: |
      (
        sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="stopped"})
        unless sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="current"})
        >= quantile_over_time(0.5, sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="current"})[30m:1m])
      ) or (
        max_over_time((
          sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="current"} offset 15m)
          and sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="stopped"})
        )[350m:5m])
        > (sum by (sender_tenant, scrape_job) (isobar_sender_targets{state="current"})
          or 0 * max by (sender_tenant, scrape_job) (last_over_time(ALERTS{alertname="IsobarTargetsStopped"}[10m])))
        and on (sender_tenant, scrape_job) last_over_time(ALERTS{alertname="IsobarTargetsStopped", alertstate="firing"}[10m])
      )
    for: 3m
    labels: {severity: ticket}
    annotations:
      summary: Samples of targets of job {{ $labels.scrape_job }} of tenant {{ $labels.sender_tenant }} have stopped, although the targets were not removed
      description: This alert resolves six hours after the last write, even if the sender has not returned
      runbook_url: docs/operate/runbooks.md#isobartargetsstopped
  # The second term leaves out a single sender whose replica name changes at a restart.
  - alert: IsobarPairHasOneReplica
    expr: |
      max by (sender_tenant, pair) (label_replace(
        count by (tenant, pair) (time() - max by (tenant, pair, sender) (isobar_ha_last_write_timestamp_seconds) < 180) == 1
        and max_over_time((count by (tenant, pair) (
          time() - max by (tenant, pair, sender) (isobar_ha_last_write_timestamp_seconds) < 180
          and max by (tenant, pair, sender) (isobar_ha_last_write_timestamp_seconds offset 5m)
        ))[6h:5m]) > 1,
      "sender_tenant", "$1", "tenant", "(.*)"))
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Only one replica of the HA pair {{ $labels.pair }} of tenant {{ $labels.sender_tenant }} still writes
      description: This alert resolves six hours after the last write, even if the sender has not returned
      runbook_url: docs/operate/runbooks.md#isobarpairhasonereplica
  # While targets churn, the lists of the nodes differ briefly.
  - alert: IsobarTargetsNotScraped
    expr: max without (instance, pod) (isobar_scrape_job_without_target_list == 1 or isobar_scrape_unscraped_targets > 0 unless min_over_time(isobar_scrape_unscraped_targets[1m]) == 0)
    for: 3m
    labels: {severity: page}
    annotations:
      summary: Targets of job {{ $labels.scrape_job }} are not scraped by any node
      runbook_url: docs/operate/runbooks.md#isobartargetsnotscraped
  - alert: IsobarScrapesNotStored
    expr: rate(isobar_scrape_write_failures_total[5m]) > 0
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Node {{ $labels.instance }} cannot store its scrapes
      runbook_url: docs/operate/runbooks.md#isobarscrapesnotstored
  - alert: IsobarScrapesDropped
    expr: increase(isobar_scrapes_dropped_total[15m]) > 0
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} dropped scrapes ({{ $labels.reason }})"
      runbook_url: docs/operate/runbooks.md#isobarscrapesdropped
  - alert: IsobarRemoteWriteOrderLost
    expr: increase(isobar_remote_queue_order_lost_total[15m]) > 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.remote_name }} may reject samples as out of order ({{ $labels.reason }})"
      runbook_url: docs/operate/runbooks.md#isobarremotewriteorderlost
  - alert: IsobarRemoteWriteRejected
    expr: sum without (instance, pod) (rate(prometheus_remote_storage_samples_failed_total{job="isobar"}[5m]) + rate(prometheus_remote_storage_histograms_failed_total{job="isobar"}[5m])) / sum without (instance, pod) (rate(prometheus_remote_storage_samples_total{job="isobar"}[5m]) + rate(prometheus_remote_storage_histograms_total{job="isobar"}[5m])) > 0.01
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Remote write endpoint {{ $labels.remote_name }} rejects {{ $value | humanizePercentage }} of the samples, which are dropped
      runbook_url: docs/operate/runbooks.md#isobarremotewriterejected
  - alert: IsobarRemoteWriteRejected
    expr: 0 < sum without (instance, pod) (rate(prometheus_remote_storage_samples_failed_total{job="isobar"}[5m]) + rate(prometheus_remote_storage_histograms_failed_total{job="isobar"}[5m])) / sum without (instance, pod) (rate(prometheus_remote_storage_samples_total{job="isobar"}[5m]) + rate(prometheus_remote_storage_histograms_total{job="isobar"}[5m])) <= 0.01
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Remote write endpoint {{ $labels.remote_name }} rejects {{ $value | humanizePercentage }} of the samples, which are dropped
      runbook_url: docs/operate/runbooks.md#isobarremotewriterejected
  - alert: IsobarRemoteWriteBehind
    expr: max without (instance, pod) (isobar_remote_queue_lag_seconds) > 300
    for: 10m
    labels: {severity: page}
    annotations:
      summary: Remote write to {{ $labels.remote_name }} is {{ $value | humanizeDuration }} behind
      runbook_url: docs/operate/runbooks.md#isobarremotewritebehind
  # IsobarRemoteWriteBehind or IsobarDiskFull has paged for the cause.
  - alert: IsobarRemoteWriteDropped
    expr: sum without (instance, pod) (increase(prometheus_remote_storage_samples_dropped_total{job="isobar", reason!="dropped_series"}[1h]) + increase(prometheus_remote_storage_histograms_dropped_total{job="isobar", reason!="dropped_series"}[1h])) > 0 or sum without (instance, pod) (increase(isobar_remote_queue_lost_writes_total[1h]) > 0 or increase(isobar_remote_queue_abandoned_samples_total[1h])) > 0
    labels: {severity: ticket}
    annotations:
      summary: Samples were dropped from the remote write queue{{ with $labels.remote_name }} of {{ . }} ({{ $labels.reason }}){{ end }}
      runbook_url: docs/operate/runbooks.md#isobarremotewritedropped
  # The long windows are for a refresh_interval of up to an hour.
  - alert: IsobarDiscoveryFails
    expr: |
      sum without (instance, pod) (increase(prometheus_sd_refresh_failures_total{job="isobar"}[10m])) > 0
      or sum without (instance, pod) (increase(prometheus_sd_refresh_failures_total{job="isobar"}[70m])) > 0
      and sum without (instance, pod) (increase(prometheus_sd_refresh_failures_total{job="isobar"}[70m] offset 70m)) > 0
      and sum without (instance, pod) (increase(prometheus_sd_refresh_failures_total{job="isobar"}[70m] offset 140m)) > 0
    for: 20m
    labels: {severity: ticket}
    annotations:
      summary: Service discovery for {{ $labels.config }} fails ({{ $labels.mechanism }}), so its targets are not updated
      runbook_url: docs/operate/runbooks.md#isobardiscoveryfails
  - alert: IsobarDiscoveryFails
    expr: |
      sum without (instance, pod) (increase(prometheus_sd_file_read_errors_total{job="isobar"}[10m])) > 0
      or sum without (instance, pod) (increase(prometheus_sd_file_read_errors_total{job="isobar"}[70m])) > 0
      and sum without (instance, pod) (increase(prometheus_sd_file_read_errors_total{job="isobar"}[70m] offset 70m)) > 0
      and sum without (instance, pod) (increase(prometheus_sd_file_read_errors_total{job="isobar"}[70m] offset 140m)) > 0
    for: 20m
    labels: {severity: ticket, mechanism: file}
    annotations:
      summary: A file of file_sd_configs is invalid or unreadable, so its targets are not updated
      runbook_url: docs/operate/runbooks.md#isobardiscoveryfails
  - alert: IsobarKubernetesWatchFails
    expr: sum without (instance, pod) (increase(prometheus_sd_kubernetes_failures_total{job="isobar"}[5m])) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Requests to list or watch Kubernetes objects fail, so targets are not updated
      runbook_url: docs/operate/runbooks.md#isobarkuberneteswatchfails
  # The second term covers targets that are invalid before the counter is first scraped.
  - alert: IsobarTargetsInvalid
    expr: max without (instance, pod) (increase(prometheus_target_sync_failed_total{job="isobar"}[30m]) > 0 or prometheus_target_sync_failed_total{job="isobar"} > 0 unless prometheus_target_sync_failed_total{job="isobar"} offset 30m)
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: Job {{ $labels.scrape_job }} has invalid targets, which are not scraped
      runbook_url: docs/operate/runbooks.md#isobartargetsinvalid
  - alert: IsobarScrapeLimitExceeded
    expr: sum without (instance, pod) (increase(prometheus_target_scrapes_exceeded_sample_limit_total{job="isobar"}[10m])) > 0
    for: 15m
    labels: {severity: ticket, limit: sample_limit}
    annotations:
      summary: Scrapes fail because they exceed sample_limit
      runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - alert: IsobarScrapeLimitExceeded
    expr: sum without (instance, pod) (increase(prometheus_target_scrapes_exceeded_body_size_limit_total{job="isobar"}[10m])) > 0
    for: 15m
    labels: {severity: ticket, limit: body_size_limit}
    annotations:
      summary: Scrapes fail because they exceed body_size_limit
      runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - alert: IsobarScrapeLimitExceeded
    expr: sum without (instance, pod) (increase(prometheus_target_scrape_pool_exceeded_label_limits_total{job="isobar"}[10m])) > 0
    for: 15m
    labels: {severity: ticket, limit: label_limits}
    annotations:
      summary: Scrapes fail because they exceed a label limit
      runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - alert: IsobarScrapeLimitExceeded
    expr: sum without (instance, pod) (increase(prometheus_target_scrapes_exceeded_native_histogram_bucket_limit_total{job="isobar"}[10m])) > 0
    for: 15m
    labels: {severity: ticket, limit: native_histogram_bucket_limit}
    annotations:
      summary: Scrapes fail because they exceed native_histogram_bucket_limit
      runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - alert: IsobarScrapeLimitExceeded
    expr: max without (instance, pod) (isobar_scrape_target_limit_exceeded) == 1
    for: 5m
    labels: {severity: ticket, limit: target_limit}
    annotations:
      summary: All scrapes of job {{ $labels.scrape_job }} fail because it exceeds target_limit
      runbook_url: docs/operate/runbooks.md#isobarscrapelimitexceeded
  - alert: IsobarScrapedSamplesRejected
    expr: sum without (instance, pod) (increase(isobar_scrape_samples_rejected_total[10m])) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Some samples of successful scrapes are not stored
      runbook_url: docs/operate/runbooks.md#isobarscrapedsamplesrejected
  - alert: IsobarConfigurationNotLoaded
    expr: prometheus_config_last_reload_successful{job="isobar"} == 0 or isobar_web_config_last_reload_successful == 0
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: The configuration reload failed on {{ $labels.instance }}
      runbook_url: docs/operate/runbooks.md#isobarconfigurationnotloaded
  - alert: IsobarOperatorObjectsRejected
    expr: max(isobar_operator_objects{state="refused"}) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: "{{ $value }} Prometheus Operator objects are rejected"
      runbook_url: docs/operate/runbooks.md#isobaroperatorobjectsrejected
  - alert: IsobarShutdownDelayed
    expr: isobar_cluster_shutdown_delayed == 1
    for: 1h
    labels: {severity: page}
    annotations:
      summary: The deleted pod {{ $labels.instance }} cannot stop safely, and will be stopped when its grace period ends
      runbook_url: docs/operate/runbooks.md#isobarshutdowndelayed
  - alert: IsobarStatefulSetNotFollowed
    expr: max(rate(isobar_cluster_statefulset_errors_total[5m])) > 0 or max(isobar_cluster_surplus_nodes and isobar_cluster_surplus_nodes offset 6h > 0) > 0
    for: 15m
    labels: {severity: page}
    annotations:
      summary: The StatefulSet is unreadable, or its scale-down does not complete
      runbook_url: docs/operate/runbooks.md#isobarstatefulsetnotfollowed
  - alert: IsobarSettingsDiffer
    expr: isobar_cluster_settings_drift > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: The flags or configuration of {{ $labels.instance }} have drifted from the cluster's
      runbook_url: docs/operate/runbooks.md#isobarsettingsdiffer
  - alert: IsobarRoleUnassigned
    expr: max by (role) (isobar_cluster_role_unassigned) > 0
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Work is configured for the role {{ $labels.role }}, and no running node does it
      runbook_url: docs/operate/runbooks.md#isobarroleunassigned
  - alert: IsobarRulesFail
    expr: sum by (rule_group) (increase(prometheus_rule_evaluation_failures_total{job="isobar"}[10m])) > 0
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: Rule evaluations of {{ $labels.rule_group }} are failing
      runbook_url: docs/operate/runbooks.md#isobarrulesfail
  - alert: IsobarGlobalRulesMissRegion
    expr: sum by (region, exported_region) (increase(isobar_rule_missing_regions_total{job="isobar"}[5m])) > 0
    for: 6m
    labels: {severity: page}
    annotations:
      summary: Global rules cannot read region {{ or $labels.exported_region $labels.region }}
      runbook_url: docs/operate/runbooks.md#isobarglobalrulesmissregion
  - alert: IsobarRegionUnavailable
    expr: >-
      sum by (region, exported_region) (rate(isobar_region_failures_total{job="isobar"}[10m]))
      > 0.5 * sum by (region, exported_region) (rate(isobar_region_requests_total{job="isobar"}[10m]))
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Most requests to region {{ or $labels.exported_region $labels.region }} fail
      runbook_url: docs/operate/runbooks.md#isobarregionunavailable
  - alert: IsobarDefinitionsOutOfSync
    expr: max by (region) (isobar_definitions_out_of_sync{job="isobar"}) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Shared definitions cannot be edited, or their edits do not arrive
      runbook_url: docs/operate/runbooks.md#isobardefinitionsoutofsync
  - alert: IsobarDefinitionsNotInForce
    expr: max by (region) (isobar_definitions_not_in_force{job="isobar"}) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: The latest version of {{ $value }} shared definitions is not in force
      runbook_url: docs/operate/runbooks.md#isobardefinitionsnotinforce
  - alert: IsobarRulesLate
    expr: sum by (rule_group) (increase(prometheus_rule_group_iterations_missed_total{job="isobar"}[10m])) > 0
    for: 10m
    labels: {severity: ticket}
    annotations:
      summary: Rule group {{ $labels.rule_group }} takes longer than its interval
      runbook_url: docs/operate/runbooks.md#isobarruleslate
  # A failed notification is repeated after its group_interval, so a lasting fault fails twice. The last term is a recovery.
  - alert: IsobarNotificationsFail
    expr: |
      sum by (integration) (rate(alertmanager_notifications_failed_total{job="isobar"}[15m])) > 0
      and sum by (integration) (increase(alertmanager_notifications_failed_total{job="isobar"}[1h])) > 1.5
      unless (
        sum by (integration) (increase(alertmanager_notifications_failed_total{job="isobar"}[6m])) == 0
        and sum by (integration) (increase(alertmanager_notifications_total{job="isobar"}[15m]) - increase(alertmanager_notifications_failed_total{job="isobar"}[15m])) > 0.5
      )
    for: 8m
    labels: {severity: page}
    annotations:
      summary: Notifications to {{ $labels.integration }} are failing
      runbook_url: docs/operate/runbooks.md#isobarnotificationsfail
  - alert: IsobarTenantNotificationsFail
    expr: sum by (tenant, integration) (rate(isobar_alerting_tenant_notifications_failed_total[15m])) > 0
    for: 5m
    labels: {severity: ticket}
    annotations:
      summary: Notifications of tenant {{ $labels.tenant }} to its own {{ $labels.integration }} receiver are failing
      runbook_url: docs/operate/runbooks.md#isobartenantnotificationsfail
  - alert: IsobarAlertsDropped
    expr: increase(isobar_alerting_dropped_alerts_total{reason!="evicted"}[10m]) > 0
    labels: {severity: page}
    annotations:
      summary: "{{ $labels.instance }} drops alerts ({{ $labels.reason }})"
      runbook_url: docs/operate/runbooks.md#isobaralertsdropped
  - alert: IsobarIncidentsLeftOpen
    expr: increase(isobar_alerting_abandoned_incidents_total[1h]) > 0
    labels: {severity: ticket}
    annotations:
      summary: "{{ $labels.instance }} has failed to resolve incidents at a receiver"
      runbook_url: docs/operate/runbooks.md#isobarincidentsleftopen
  - alert: IsobarAlertsNotTaken
    expr: sum by (alertmanager) (rate(prometheus_notifications_errors_total{job="isobar"}[5m])) > 0
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Failed to send alerts to {{ $labels.alertmanager }}
      runbook_url: docs/operate/runbooks.md#isobaralertsnottaken
  - alert: IsobarNoAlertmanagers
    expr: count without (instance, pod) (prometheus_notifications_alertmanagers_discovered{job="isobar"} == 0 and isobar_external_alertmanagers_expected == 1)
    for: 10m
    labels: {severity: page}
    annotations:
      summary: External Alertmanagers are configured, but none is discovered
      runbook_url: docs/operate/runbooks.md#isobarnoalertmanagers
  # An agent has no built-in alerts. Only the members of a cluster report drift.
  - alert: IsobarAgentRejectsSenders
    expr: increase(isobar_http_authentication_failures_total{reason=~"no_role|second_tenant"}[3m]) > 0 and on (job, instance) isobar_remote_queue_samples unless on (job, instance) isobar_cluster_settings_drift
    for: 5m
    labels: {severity: page}
    annotations:
      summary: Agent {{ $labels.instance }} rejects the samples of a sender ({{ $labels.reason }})
      runbook_url: docs/operate/runbooks.md#isobaragentrejectssenders
  - alert: IsobarJwtIssuerUnreachable
    expr: increase(isobar_jwt_key_fetch_failures_total[5m]) > 0
    for: 15m
    labels: {severity: ticket}
    annotations:
      summary: Node {{ $labels.instance }} fails to fetch the keys of a JWT issuer
      runbook_url: docs/operate/runbooks.md#isobarjwtissuerunreachable
  - alert: IsobarCertificateRunsOut
    expr: 0 < isobar_peer_certificate_not_after_timestamp_seconds < time() + 14 * 24 * 3600
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: The peer certificate of {{ $labels.instance }} expires within 14 days
      runbook_url: docs/operate/runbooks.md#isobarcertificaterunsout
  - alert: IsobarWebCertificateExpiring
    expr: 0 < isobar_web_certificate_not_after_timestamp_seconds < time() + 14 * 24 * 3600
    for: 1h
    labels: {severity: ticket}
    annotations:
      summary: The certificate of the HTTP port of {{ $labels.instance }} expires within 14 days
      runbook_url: docs/operate/runbooks.md#isobarwebcertificateexpiring
