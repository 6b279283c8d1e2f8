# An ordinary Alertmanager configuration. Alerts are shown at /alerts; to send notifications, add an integration such as
#   slack_configs: [{api_url: 'https://hooks.slack.com/services/…', channel: '#alerts'}]
route:
  receiver: team
  group_by: [alertname]
  routes:
    # Always fires; route it to an external dead man's switch.
    - matchers: [alertname="IsobarWatchdog"]
      receiver: nobody

receivers:
  - name: team
  - name: nobody
