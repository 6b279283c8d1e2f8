#!/usr/bin/env bash
# The demo: node-exporter, four example services and a simulated Kubernetes cluster scraped by one Isobar node, a Prometheus that
# remote-writes to it, and rules whose alerts reach mock Slack and PagerDuty receivers, but for one that is silenced. Opens a
# dashboard with an SLO, and prints query results once there is data, then the notifications, until Ctrl-C. DEMO_SECONDS=N ends
# it after N seconds. ISOBAR_BIN names another isobar, EXAMPLES_BIN the directory of example-services and example-receivers;
# what is named is not built.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=${CARGO_TARGET_DIR:-target}/quick
. scripts/demo/background.sh
trap 'exit 0' INT TERM

program=${ISOBAR_BIN:-$target/isobar}
examples=${EXAMPLES_BIN:-$target}
[ -n "${EXAMPLES_BIN:-}" ] || cargo build --profile quick --locked --quiet -p example-services
exporter=$(scripts/install/peers.sh prometheus-node-exporter prometheus-node-exporter)
prometheus=${PROM_BIN:-$(scripts/install/peers.sh prometheus prometheus)}

start() { # start NAME COMMAND...: in the background, its output in a file
    local name=$1
    shift
    "$@" >"$folder/$name.log" 2>&1 &
    pids[$name]=$!
    echo "started $name (process $!)"
}
server=http://127.0.0.1:9090
alive() {
    kill -0 "${pids[isobar]}" 2>/dev/null || { cat "$folder/isobar.log"; exit 1; }
}
wait_ready() {
    until curl -fsS "$server/-/ready" >/dev/null 2>&1; do
        alive
        sleep 0.2
    done
}

# Before the SLOs exist, so that they are backfilled from it.
echo "storing three days of simulated history"
start isobar "$program" --storage.tsdb.path="$folder/data" --web.listen-address=127.0.0.1:9090
wait_ready
# The live cluster continues its history only if both count from the same time.
services=("$examples/example-services" --start="$(date +%s)")
"${services[@]}" --history=$((3 * 86400)) >"$folder/history"
# If it has exited, the port belongs to another server.
alive
curl -fsS -H 'Content-Type: application/x-protobuf' -H 'Content-Encoding: snappy' --data-binary "@$folder/history" "$server/api/v1/write"
kill "${pids[isobar]}"
wait "${pids[isobar]}"

# Some default collectors query system services over their sockets. These only read files and the sizes of file systems.
start node-exporter "$exporter" --web.listen-address=127.0.0.1:9100 --collector.disable-defaults \
    --collector.{cpu,diskstats,filesystem,loadavg,meminfo,stat,vmstat}
start example-services "${services[@]}"
start example-receivers "$examples/example-receivers" 8010 8011
start isobar "$program" --config.file=demo/isobar.yml --storage.tsdb.path="$folder/data" \
    --web.listen-address=0.0.0.0:9090 --web.external-url=http://localhost:9090
start prometheus "$prometheus" --config.file=demo/prometheus.yml --storage.tsdb.path="$folder/prometheus" \
    --web.listen-address=127.0.0.1:9091
isobar=${pids[isobar]}

ask() { # ask TITLE EXPR
    echo
    echo "# $1"
    echo "  $2"
    "$program" query instant "$server" "$2" | sed 's/^/    /'
}
wait_ready
# As amtool and Alertmanager's page do it.
curl -fsS -H 'Content-Type: application/json' "$server/api/v2/silences" --data @- >/dev/null <<END
{
  "matchers": [{"name": "job", "value": "old-batch", "isRegex": false, "isEqual": true}],
  "startsAt": "$(date -u +%FT%TZ)", "endsAt": "$(date -u -d '+2 hours' +%FT%TZ)",
  "createdBy": "demo", "comment": "old-batch is being moved"
}
END
echo "silenced alerts of old-batch for 2 hours"
echo "waiting for the first samples (about 20 s)"
for _ in $(seq 1 90); do
    alive
    found=$("$program" query instant "$server" \
        'count(rate(http_requests_total[1m])) and count(up{job="prometheus"}) and count(ALERTS)' 2>/dev/null || true)
    [ -n "$found" ] && break
    sleep 1
done
ask "what is up" 'up'
ask "error rate by job" 'sum by (job) (rate(http_requests_total{status="500"}[1m])) / sum by (job) (rate(http_requests_total[1m]))'
ask "95th percentile of latency by job" 'histogram_quantile(0.95, sum by (job, le) (rate(http_request_duration_seconds_bucket[1m])))'
ask "queue length" 'rabbitmq_queue_size'
ask "cache hit ratio" 'cache_hit_ratio'
ask "error budget remaining" 'slo:period_error_budget_remaining:ratio'
ask "alerts" 'ALERTS'
ask "series that the Prometheus beside it has sent" 'count({via="prometheus"})'
echo
dashboard="$server/dashboards?uid=demo"
echo "open $dashboard (also /services, /slos and /alerts); Ctrl-C ends the demo"
if [ -z "${DEMO_SECONDS:-}" ] && [ -n "${DISPLAY:-}${WAYLAND_DISPLAY:-}" ] && command -v xdg-open >/dev/null; then
    setsid --fork xdg-open "$dashboard" >/dev/null 2>&1
fi
echo "follow the link of the page for a pod of checkout (KubePodCrashLooping), and in the second minute that of the page for pay"
echo "notifications to Slack and PagerDuty:"
tail -n +3 -f "$folder/example-receivers.log" &
pids["tail"]=$!
if [ -n "${DEMO_SECONDS:-}" ]; then
    sleep "$DEMO_SECONDS"
else
    wait "$isobar"
fi
