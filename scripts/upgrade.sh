#!/usr/bin/env bash
# Three storage nodes and a stateless node of the release under load are upgraded to this version, rolled back, and
# upgraded again. The steps are those of docs/operate/upgrades.md.
# A frontend of each version queries them as a region. The exit code is 1 if a query fails, a sample or a page is lost, an
# incident resolves, or nodes of different versions report drift although they have the same configuration.
# While the versions are mixed, replicas must move from each version to the other, and each version must fence a
# scraper of the other.
# In the last upgrade, the new nodes have cold storage.
# Usage: scripts/upgrade.sh     RELEASED=COMMIT names a later version, ISOBAR_BIN another new binary
set -euo pipefail
cd "$(dirname "$0")/.."

released=${RELEASED:-d66c025c}
target=${CARGO_TARGET_DIR:-target}/quick
new=${ISOBAR_BIN:-$target/isobar}
old=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/isobar-$released
. scripts/demo/background.sh
trap 'exit 1' INT TERM

git merge-base --is-ancestor d66c025c "$released" || { echo "RELEASED must be d66c025c or later"; exit 1; }

if [ ! -x "$old" ]; then
    echo "building $released, once"
    mkdir -p "$folder/source" "$(dirname "$old")"
    git archive "$released" | tar --extract --directory "$folder/source"
    # Cargo would compile its libraries too, without showing progress.
    "$folder/source/scripts/native.sh"
    cargo build --manifest-path "$folder/source/Cargo.toml" --target-dir "$folder/target" --bin isobar \
        --config profile.dev.opt-level=0 --config profile.dev.debug=false --config 'profile.dev.package."*".opt-level=0'
    mv "$folder/target/debug/isobar" "$old"
fi
[ -n "${LOAD_BIN:-}" ] || cargo build --profile quick --locked --quiet -p benches --bin cluster-load
[ -n "${RECEIVERS_BIN:-}" ] || cargo build --profile quick --locked --quiet -p example-services --bin example-receivers

# This test freezes b until its targets have moved, and requires that its late scrapes are rejected.
nextest=$(scripts/install/tool.sh cargo-nextest)
for nodes in b a,c,d; do
    ISOBAR_BIN=$(realpath "$new") ISOBAR_OLD_BIN=$old ISOBAR_OLD_NODES=$nodes "$nextest" nextest run --locked --cargo-quiet \
        --profile any --package tests --test cluster timed_three_nodes_share_targets
done
echo "each version fences a scraper of the other"

declare -A web=([a]=9490 [b]=9491 [c]=9492 [s]=9484)
extra_port=9483
cat >"$folder/prometheus.yml" <<EOF
global: {external_labels: {cluster: upgrade}}
rule_files: [rules.yml]
storage: {tsdb: {out_of_order_time_window: 1h}}
scrape_configs:
- job_name: a
  scrape_interval: 2s
  static_configs: [{targets: ['127.0.0.1:9490'], labels: {instance: a}}]
  basic_auth: {username: user, password: secret}
  metric_relabel_configs: [{source_labels: [__name__], regex: 'process_.*', action: drop}]
isobar:
  alertmanager_file: alertmanager.yml
  ha: {enabled: true}
  retention: [{match: '{__name__=~"job:.*"}', time: 30d}]
  stream_aggregation: [{match: prometheus_http_requests_total, interval: 1m, without: [handler], outputs: [total]}]
  tenancy:
    limits: {max_series: 2000000, limits_per_label_set: [{label_set: {job: a}, limits: {max_series: 200000}}]}
EOF
cat >"$folder/rules.yml" <<EOF
groups:
- name: upgrade
  interval: 5s
  rules:
  - {record: 'job:up:sum', expr: sum by (job) (up)}
  - {alert: Incident, expr: 'last_over_time(incident[1h])'}
EOF
cat >"$folder/alertmanager.yml" <<EOF
route: {receiver: pager, group_by: ['...'], group_wait: 0s, group_interval: 1s}
receivers:
- name: pager
  pagerduty_configs:
  - {url: 'http://127.0.0.1:9485', routing_key: $(printf '%032d' 0), description: '{{ .CommonLabels.alertname }} {{ .CommonLabels.number }}.'}
EOF

config=prometheus.yml
echo "{type: FILESYSTEM, config: {directory: '$folder/bucket'}}" >"$folder/bucket.yml"
{
    cat "$folder/prometheus.yml"
    echo "  cold_storage: {objstore_config_file: bucket.yml, after: 1d}"
} >"$folder/cold.yml"

# With such a URL, clients on loopback count as those on other machines.
url=http://isobar.example
node() { # node NAME BINARY FLAGS...: in the background, its log in a file
    local role=(--cluster.bootstrap-expect=3 --web.enable-admin-api)
    [ "$1" != s ] || role=("--role=scrape,rule,alert")
    "${@:2}" --config.file="$folder/$config" --storage.tsdb.path="$folder/$1" --node.name="$1" "${role[@]}" \
        --web.external-url="$url" --web.enable-remote-write-receiver --web.enable-otlp-receiver \
        --cluster.join=127.0.0.1:9495,127.0.0.1:9496,127.0.0.1:9497 \
        --cluster.listen-address="127.0.0.1:$((web[$1] + 5))" --web.listen-address="127.0.0.1:${web[$1]}" >>"$folder/$1.log" 2>&1 &
    pids[$1]=$!
}
restart() { # restart NAME BINARY FLAGS...
    kill "${pids[$1]}"
    wait "${pids[$1]}" || { tail "$folder/$1.log"; exit 1; }
    node "$@"
    ready "$1" "${web[$1]}"
}
drift() { # prints the settings and scrape jobs that any node reports as differing
    for port in "${web[@]}"; do
        curl -fsS "http://127.0.0.1:$port/metrics" | sed -n "/^isobar_cluster_settings_drift [1-9]/s/^/port $port: /p"
        curl -fsS "http://127.0.0.1:$port/api/v1/targets" | sed -n 's/.*\(the configuration of node [^"]*\).*/\1\n/p'
    done
}
await() { # await WHAT COMMAND...: repeats the command until it succeeds
    for _ in $(seq 120); do
        "${@:2}" && return
        sleep 0.5
    done
    echo "timed out waiting until $1"
    exit 1
}
send() { # send PORT METRIC POINT
    curl -fsS -o /dev/null -H 'Content-Type: application/json' "http://127.0.0.1:$1/api/v1/otlp/v1/metrics" \
        -d '{"resourceMetrics": [{"scopeMetrics": [{"metrics": [{"name": "'"$2"'", "gauge": {"dataPoints": ['"$3"']}}]}]}]}'
}
incidents=0
page() { # page PORT: starts an incident that lasts, and waits for its page
    incidents=$((incidents + 1))
    local number='{"key": "number", "value": {"stringValue": "'$incidents'"}}'
    send "$1" incident '{"timeUnixNano": "'"$(date +%s%N)"'", "asDouble": 1, "attributes": ['"$number"']}'
    await "incident $incidents pages" grep -qF "trigger: Incident $incidents." "$folder/pages.log"
}
has_cold_files() { # has_cold_files NAME
    curl -fsS "http://127.0.0.1:${web[$1]}/metrics" | grep '^isobar_cold_storage_files [1-9]' >/dev/null
}
is_healthy() {
    "$new" cluster status --server=http://127.0.0.1:9490 | grep -F '(healthy)' >/dev/null
}
roll() { # roll NAMES WHAT BINARY FLAGS...: steps 3 to 6 of the upgrade, or the rollback
    for name in $1; do
        await "the cluster is healthy" is_healthy
        restart "$name" "${@:3}"
        sleep 5
        differences=$(drift)
        [ -z "$differences" ] || { echo "$differences"; "$new" cluster status --server=http://127.0.0.1:9490; exit 1; }
        page "${web[$name]}"
        echo "node $name is $2 and ready, no drift, and a new incident pages"
        "$new" query instant --server="http://127.0.0.1:${web[$name]}" up | grep 'job="a"' >/dev/null
        for port in 9493 9494; do
            "$new" query instant --server="http://127.0.0.1:$port" 'count by (__region__) (up)' | grep '__region__="eu"' >/dev/null
        done
    done
}
check_mixed_versions() { # check_mixed_versions BINARY: nodes a and b run it, and c and s the other version
    local on_c=("--server=http://127.0.0.1:${web[c]}" "--token-file=$folder/c/operator.token")
    local name=d$((++added))
    web[$name]=$extra_port
    node "$name" "$1"
    ready "$name" "$extra_port"
    await "the cluster is healthy" is_healthy
    "$old" cluster move "${on_c[@]}" 1 c "$name" >/dev/null
    "$new" cluster drain "${on_c[@]}" "$name" >/dev/null
    kill "${pids[$name]}"
    wait "${pids[$name]}"
    "$new" cluster remove "${on_c[@]}" "$name" >/dev/null
    unset "web[$name]" "pids[$name]"
    echo "a replica has moved from each version to the other"
}
added=0

"${RECEIVERS_BIN:-$target/example-receivers}" 0 9485 >"$folder/pages.log" &
pids[pager]=$!
for name in a b c s; do node "$name" "$old"; done
for name in a b c s; do ready "$name" "${web[$name]}"; done
# This sample makes a day file that is due for cold storage.
old_time=$(($(date +%s) - 3 * 86400))
send 9490 old '{"timeUnixNano": "'$old_time'000000000", "asDouble": 42}'
echo "isobar: {federation: {regions: [{name: eu, endpoints: ['http://127.0.0.1:9492']}]}}" >"$folder/frontend.yml"
"$new" --config.file="$folder/frontend.yml" --web.listen-address=127.0.0.1:9493 --role=query 2>"$folder/new.log" &
pids[new]=$!
"$old" --config.file="$folder/frontend.yml" --web.listen-address=127.0.0.1:9494 --storage.tsdb.path="$folder/old" \
    --cluster.listen-address=127.0.0.1:0 2>"$folder/old.log" &
pids[old]=$!
ready new 9493
ready old 9494
"${LOAD_BIN:-$target/cluster-load}" --stop-file="$folder/upgraded" 1800 127.0.0.1:9490 127.0.0.1:9491 127.0.0.1:9492 &
pids[load]=$!
sleep 5

# Step 2.
curl -fsS -o /dev/null -X POST http://127.0.0.1:9490/api/v1/admin/tsdb/snapshot
"$new" check config "$folder/$config" >/dev/null
roll "a b" new "$new"
check_mixed_versions "$new"
roll "c s" new "$new"
roll "a b" "$released again" "$old"
check_mixed_versions "$old"
roll "c s" "$released again" "$old"

config=cold.yml
roll "s a b c" new "$new"
for name in a b c; do await "node $name has a cold day" has_cold_files "$name"; done
curl -fsS "http://127.0.0.1:9490/api/v1/query?query=old&time=$old_time" | grep '"42"' >/dev/null
echo "the release's day is read from the bucket"
kill -0 "${pids[load]}" || { echo "the load ended before the last node was back"; exit 1; }
touch "$folder/upgraded"
wait "${pids[load]}"
if tail -n +3 "$folder/pages.log" | grep -vF 'trigger: Incident '; then
    echo "an incident has resolved, or something else has paged"
    exit 1
fi
echo "$incidents incidents paged, and none resolved"

# The check above proves nothing unless it detects a real difference.
url=http://other.example
restart c "$new"
sleep 5
[ -n "$(drift)" ] || { echo "a different external URL is not reported as drift"; exit 1; }
echo "a different external URL is reported as drift"
