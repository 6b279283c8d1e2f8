#!/usr/bin/env bash
# Three nodes of an earlier version under load are upgraded to this one node by node, rolled back, and upgraded again.
# A frontend of each version queries them as a region. The exit code is 1 if a query fails, a sample is lost, or nodes
# of different versions report drift although they have the same configuration.
# Usage: scripts/upgrade.sh     RELEASED=COMMIT names another version, ISOBAR_BIN another new binary
set -euo pipefail
cd "$(dirname "$0")/.."

released=${RELEASED:-7f01253}
target=${CARGO_TARGET_DIR:-target}/quick
new=${ISOBAR_BIN:-$target/isobar}
old=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/isobar-$released
. scripts/background.sh
trap 'exit 1' INT TERM

if [ ! -x "$old" ]; then
    echo "building $released, once"
    mkdir -p "$folder/source" "$(dirname "$old")"
    git archive "$released" | tar --extract --directory "$folder/source"
    # With the libraries that are compiled already, and without optimisation.
    cargo build --manifest-path "$folder/source/Cargo.toml" --target-dir "$folder/target" --bin isobar \
        --config "patch.crates-io.librocksdb-sys.path='$PWD/native/rocksdb'" \
        --config "patch.crates-io.tikv-jemalloc-sys.path='$PWD/native/jemalloc'" \
        --config profile.dev.opt-level=0 --config profile.dev.debug=false --config 'profile.dev.package."*".opt-level=0'
    mv "$folder/target/debug/isobar" "$old"
fi
[ -n "${LOAD_BIN:-}" ] || cargo build --profile quick --locked --quiet -p benches --bin cluster-load

declare -A web=([a]=9490 [b]=9491 [c]=9492)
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
EOF
cat >"$folder/rules.yml" <<EOF
groups:
- name: upgrade
  interval: 5s
  rules:
  - {record: 'job:up:sum', expr: sum by (job) (up)}
  - {alert: Down, expr: up == 0, for: 1m, labels: {severity: page}, annotations: {summary: down}}
EOF
echo "{route: {receiver: none}, receivers: [{name: none}]}" >"$folder/alertmanager.yml"

# Versions before data format 3 lack these settings, and can be returned to only before the format switch.
first_flags=(--storage.format=2)
if git merge-base --is-ancestor 7f01253 "$released"; then
    first_flags=()
    cat >>"$folder/prometheus.yml" <<EOF
isobar:
  alertmanager_file: alertmanager.yml
  ha: {enabled: true}
  retention: [{match: '{__name__=~"job:.*"}', time: 30d}]
  stream_aggregation: [{match: prometheus_http_requests_total, interval: 1m, without: [handler], outputs: [total]}]
  tenancy:
    limits: {max_series: 2000000, limits_per_label_set: [{label_set: {job: a}, limits: {max_series: 200000}}]}
EOF
fi

node() { # node NAME BINARY FLAGS...: in the background, its log in a file
    "${@:2}" --config.file="$folder/prometheus.yml" --storage.tsdb.path="$folder/$1" --node.name="$1" --cluster.bootstrap-expect=3 \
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
roll() { # roll WHAT BINARY FLAGS...
    for name in a b c; do
        restart "$name" "${@:2}"
        sleep 5
        differences=$(drift)
        [ -z "$differences" ] || { echo "$differences"; "$new" cluster status --server=http://127.0.0.1:9490; exit 1; }
        echo "node $name is $1 and ready, no drift"
        for port in 9493 9494; do
            "$new" query instant --server="http://127.0.0.1:$port" 'count by (__region__) (up)' | grep '__region__="eu"' >/dev/null
        done
    done
}

for name in a b c; do node "$name" "$old"; done
for name in a b c; do ready "$name" "${web[$name]}"; done
echo "isobar: {federation: {regions: [{name: eu, endpoints: ['http://127.0.0.1:9492']}]}}" >"$folder/frontend.yml"
"$new" --config.file="$folder/frontend.yml" --web.listen-address=127.0.0.1:9493 --role=query 2>"$folder/new.log" &
pids[new]=$!
"$old" --config.file="$folder/frontend.yml" --web.listen-address=127.0.0.1:9494 --storage.tsdb.path="$folder/old" \
    --cluster.listen-address=127.0.0.1:0 2>"$folder/old.log" &
pids[old]=$!
ready new 9493
ready old 9494
"${LOAD_BIN:-$target/cluster-load}" 140 127.0.0.1:9490 127.0.0.1:9491 127.0.0.1:9492 &
pids[load]=$!
sleep 5
roll new "$new" "${first_flags[@]}"
# Gives time to the features that start once all nodes support them.
sleep 15
roll "$released again" "$old"
roll new "$new"
sleep 25
for name in a b c; do
    grep -qx 'isobar-data 3' "$folder/$name/NODE" || { echo "node $name has not switched to format 3"; exit 1; }
done
echo "all nodes use format 3"
kill -0 "${pids[load]}" || { echo "the load ended before the last node was back"; exit 1; }
wait "${pids[load]}"

# The check above proves nothing unless it detects a real difference.
restart c "$new" --web.external-url=http://other.example
sleep 5
[ -n "$(drift)" ] || { echo "a different external URL is not reported as drift"; exit 1; }
echo "a different external URL is reported as drift"
