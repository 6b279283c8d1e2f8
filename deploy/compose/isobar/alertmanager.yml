# An ordinary Alertmanager configuration. Alerts are shown at /alerts; to send notifications, give team and pager an integration such as
#   slack_configs: [{api_url: 'https://hooks.slack.com/services/…', channel: '#alerts'}]
route:
  receiver: team
  group_by: [alertname]
  routes:
    # Fires while Isobar works; route it to an external dead man's switch.
    - matchers: [alertname="IsobarWatchdog"]
      receiver: nobody
    - matchers: [severity=~"page|critical"]
      receiver: pager

receivers:
  - name: team
  - name: pager
  - name: nobody
