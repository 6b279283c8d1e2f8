# `docker compose up` builds and starts one Isobar node, and Grafana.
name: isobar
include: [deploy/compose/compose.yml]
