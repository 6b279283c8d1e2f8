#!/usr/bin/env bash
# Three storage nodes and a stateless node of an earlier version under load are upgraded to this one, rolled back, and
# upgraded again. The steps and the flag are those of docs/operate/upgrades.md.
# A frontend of each version queries them as a region. The exit code is 1 if a query fails, a sample is lost, or nodes
# of different versions report drift although they have the same configuration. In the last upgrade, the new nodes have
# cold storage, which must move nothing until all nodes have its data format.
# Usage: scripts/upgrade.sh     RELEASED=COMMIT names another version, ISOBAR_BIN another new binary
set -euo pipefail
cd "$(dirname "$0")/.."

released=${RELEASED:-d66c025c}
target=${CARGO_TARGET_DIR:-target}/quick
new=${ISOBAR_BIN:-$target/isobar}
old=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}/isobar-$released
. scripts/demo/background.sh
trap 'exit 1' INT TERM

includes() { git merge-base --is-ancestor "$1" "$released"; } # includes COMMIT: whether the earlier version does

# The table in step 1 of the manual has the newest version first.
manual=docs/operate/upgrades.md
rollback_flag=
while read -r version flag; do
    if [ -z "$rollback_flag" ] && includes "$version"; then rollback_flag=$flag; fi
done < <(sed -nE 's/^ *\| ([0-9a-f]{7,}|v[0-9.]+) \| .(--storage\.format=[0-9]+).*/\1 \2/p' "$manual")
[ -n "$rollback_flag" ] || { echo "$manual names no flag for an upgrade from $released"; exit 1; }
old_format=${rollback_flag#*=}
echo "upgrading from $released with $rollback_flag"

if [ ! -x "$old" ]; then
    echo "building $released, once"
    mkdir -p "$folder/source" "$(dirname "$old")"
    git archive "$released" | tar --extract --directory "$folder/source"
    # A version with native/ needs its own. An older one borrows ours, to link the libraries that are compiled already.
    patches=()
    [ -d "$folder/source/native" ] || patches=(
        --config "patch.crates-io.librocksdb-sys.path='$PWD/native/rocksdb'"
        --config "patch.crates-io.tikv-jemalloc-sys.path='$PWD/native/jemalloc'"
    )
    # Cargo would compile its libraries too, without showing progress.
    [ ! -d "$folder/source/native" ] || "$folder/source/scripts/native.sh"
    cargo build --manifest-path "$folder/source/Cargo.toml" --target-dir "$folder/target" --bin isobar "${patches[@]}" \
        --config profile.dev.opt-level=0 --config profile.dev.debug=false --config 'profile.dev.package."*".opt-level=0'
    mv "$folder/target/debug/isobar" "$old"
fi
[ -n "${LOAD_BIN:-}" ] || cargo build --profile quick --locked --quiet -p benches --bin cluster-load

declare -A web=([a]=9490 [b]=9491 [c]=9492)
stateless=
if includes c8debd3; then
    stateless=s
    web[s]=9484
fi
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

# Earlier versions lack these settings.
if includes 7f01253; then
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

# Versions before data format 4 reject this section.
config=prometheus.yml
echo "{type: FILESYSTEM, config: {directory: '$folder/bucket'}}" >"$folder/bucket.yml"
{
    cat "$folder/prometheus.yml"
    grep -qx isobar: "$folder/prometheus.yml" || echo isobar:
    echo "  cold_storage: {objstore_config_file: bucket.yml, after: 1d}"
} >"$folder/cold.yml"

node() { # node NAME BINARY FLAGS...: in the background, its log in a file
    local role=(--cluster.bootstrap-expect=3 --web.enable-admin-api)
    [ "$1" != "$stateless" ] || role=("--role=scrape,rule,alert")
    "${@:2}" --config.file="$folder/$config" --storage.tsdb.path="$folder/$1" --node.name="$1" "${role[@]}" \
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
use_format() { # use_format NUMBER: whether all nodes do
    for name in a b c; do grep -qx "isobar-data $1" "$folder/$name/NODE" || return 1; done
}
has_cold_files() { # has_cold_files NAME
    curl -fsS "http://127.0.0.1:${web[$1]}/metrics" | grep '^isobar_cold_storage_files [1-9]' >/dev/null
}
is_healthy() {
    "$new" cluster status --server=http://127.0.0.1:9490 | grep -F '(healthy)' >/dev/null
}
roll() { # roll NAMES WHAT BINARY FLAGS...: steps 2 to 5 of the upgrade, and all steps of the rollback
    for name in $1; do
        await "the cluster is healthy" is_healthy
        restart "$name" "${@:3}"
        sleep 5
        differences=$(drift)
        [ -z "$differences" ] || { echo "$differences"; "$new" cluster status --server=http://127.0.0.1:9490; exit 1; }
        echo "node $name is $2 and ready, no drift"
        "$new" query instant --server="http://127.0.0.1:${web[$name]}" up | grep 'job="a"' >/dev/null
        for port in 9493 9494; do
            "$new" query instant --server="http://127.0.0.1:$port" 'count by (__region__) (up)' | grep '__region__="eu"' >/dev/null
        done
    done
}

for name in a b c $stateless; do node "$name" "$old"; done
for name in a b c $stateless; do ready "$name" "${web[$name]}"; done
# This sample makes a day file that is due for cold storage.
old_time=$(($(date +%s) - 3 * 86400))
point='{"timeUnixNano": "'$old_time'000000000", "asDouble": 42}'
curl -fsS -o /dev/null -H 'Content-Type: application/json' http://127.0.0.1:9490/api/v1/otlp/v1/metrics \
    -d '{"resourceMetrics": [{"scopeMetrics": [{"metrics": [{"name": "old", "gauge": {"dataPoints": ['"$point"']}}]}]}]}'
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

# Step 1.
curl -fsS -o /dev/null -X POST http://127.0.0.1:9490/api/v1/admin/tsdb/snapshot
"$new" check config "$folder/$config" >/dev/null
roll "a b c $stateless" new "$new" "$rollback_flag"
# Gives time to the features that start once all nodes support them.
sleep 15
roll "a b c $stateless" "$released again" "$old"

check_that_cold_storage_waits() { # upgrades all nodes but c, which must hold it back by its version or by its flag
    [ "$old_format" -lt 4 ] || roll c "held at format 3" "$old" --storage.format=3
    roll "$stateless a b" new "$new"
    # Without day files, which came with format 3, no day is due yet.
    if [ "$old_format" -ge 3 ]; then
        await "cold storage waits for node c" grep -q 'must first run this version without --storage.format: c"' "$folder/b.log"
    fi
    # The empty marker only tests the credentials, and every version with cold storage takes it for its own.
    if grep -x 'isobar-data [4-7]' "$folder"/{a,b,c}/NODE || find "$folder/bucket" -type f ! \( -name marker -empty \) | grep .; then
        echo "cold storage has written although node c is old"
        exit 1
    fi
    echo "cold storage moves nothing while node c is old"
}

# Without the flag, as after step 6. Cold storage is configured too early on purpose, unless the cluster has its format already.
config=cold.yml
if [ "$old_format" -lt 7 ]; then
    check_that_cold_storage_waits
else
    roll "$stateless a b" new "$new"
fi
roll c new "$new"
for name in a b c; do await "node $name has a cold day" has_cold_files "$name"; done
await "all nodes use format 7" use_format 7
curl -fsS "http://127.0.0.1:9490/api/v1/query?query=old&time=$old_time" | grep '"42"' >/dev/null
echo "all nodes use format 7, and the old version's day is read from the bucket"
kill -0 "${pids[load]}" || { echo "the load ended before the last node was back"; exit 1; }
touch "$folder/upgraded"
wait "${pids[load]}"

# The check above proves nothing unless it detects a real difference.
restart c "$new" --web.external-url=http://other.example
sleep 5
[ -n "$(drift)" ] || { echo "a different external URL is not reported as drift"; exit 1; }
echo "a different external URL is reported as drift"
