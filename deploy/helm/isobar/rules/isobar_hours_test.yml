# Tests that span hours, at a longer interval to keep them quick.
rule_files: [isobar.yml]
evaluation_interval: 5m
tests:
- name: all alerts on a sender end six hours after its last write, at 70m
  interval: 1m
  input_series:
  - {series: 'up{job="isobar"}', values: '1x440'}
  - {series: 'isobar_tenant_last_remote_write_timestamp_seconds{tenant="t"}', values: '0+60x70 4200x370'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="half", sender="a"}', values: '0+60x440'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="half", sender="b"}', values: '0+60x70 4200x9 stale'}
  - {series: 'isobar_ha_last_write_timestamp_seconds{tenant="t", pair="dead", sender="a"}', values: '0+60x70 4200x9 stale'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="dead", state="current"}', values: '2x74 stale'}
  - {series: 'isobar_sender_targets{instance="a", sender_tenant="t", scrape_job="dead", state="stopped"}', values: '_x75 2x9 stale'}
  promql_expr_test:
  - expr: sum by (alertname, scrape_job, pair) (ALERTS{alertstate="firing", sender_tenant="t"})
    eval_time: 425m
    exp_samples:
    - {labels: '{alertname="IsobarTargetsStopped", scrape_job="dead"}', value: 1}
    - {labels: '{alertname="IsobarSenderStopped"}', value: 1}
    - {labels: '{alertname="IsobarSenderStopped", pair="dead"}', value: 1}
    - {labels: '{alertname="IsobarPairHasOneReplica", pair="half"}', value: 1}
  - expr: sum by (alertname, scrape_job, pair) (ALERTS{alertstate="firing", sender_tenant="t"})
    eval_time: 435m
