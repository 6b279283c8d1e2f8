# One Isobar node that monitors itself, and Grafana with data sources and dashboards. For a local trial only:
# both listen on localhost, and Grafana allows anonymous read access.
name: isobar

services:
  isobar:
    # Built on the first start, unless the archive of `make image` is loaded. `up --build` rebuilds it.
    image: isobar:0.1.0
    pull_policy: never
    build:
      context: ../..
      args: [ISOBAR_REVISION, SOURCE_DATE_EPOCH]
    command:
      - serve
      - --config.file=/etc/isobar/prometheus.yml
      - --config.auto-reload
      - --storage.tsdb.path=/var/lib/isobar
      - --node.name=isobar
      # Only this machine and Grafana reach the port, but not over the container's loopback.
      - --web.anonymous-roles=admin
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./isobar:/etc/isobar:ro
      - ../helm/isobar/rules:/etc/isobar-rules:ro
      - data:/var/lib/isobar
    # With umask 027, only the group of the clone can read the mounted files.
    group_add: ["${CLONE_GID:-1000}"]
    healthcheck:
      test: [CMD, isobar, check, ready]
      interval: 10s
      start_period: 1m
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    # Leaves time to transfer leaderships and flush.
    stop_grace_period: 1m
    restart: unless-stopped

  grafana:
    image: grafana/grafana:13.2.1
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/isobar-dashboards/isobar-overview.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana:/etc/grafana/provisioning:ro
      - ../helm/isobar/dashboards:/etc/isobar-dashboards:ro
      - grafana:/var/lib/grafana
    group_add: ["${CLONE_GID:-1000}"]
    depends_on: [isobar]
    restart: unless-stopped

volumes:
  data:
  grafana:
