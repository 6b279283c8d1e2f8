#!/usr/bin/env bash
# Grows one node with 2 shards to six nodes with 12, on loopback and under load, then kills and restarts one node.
# Exits with 1 if a query failed, a sample was lost or doubled, or the load ended too early.
# DEMO_SECONDS (90, at least 60) is the duration of the load. ISOBAR_BIN and LOAD_BIN select other binaries.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=${CARGO_TARGET_DIR:-target}/quick
isobar=${ISOBAR_BIN:-$target/isobar}
load=${LOAD_BIN:-$target/cluster-load}
seconds=${DEMO_SECONDS:-90}
[ "$seconds" -ge 60 ] || seconds=60
. scripts/demo/background.sh
trap 'exit 1' INT TERM

[ -n "${LOAD_BIN:-}" ] || cargo build --profile quick --locked --quiet -p benches --bin cluster-load
declare -A web=([a]=9190 [b]=9191 [c]=9192 [d]=9193 [e]=9194 [f]=9195)
node() { # node NAME: in the background, its log in a file
    local name=$1 role=(--cluster.join=127.0.0.1:9290)
    [ "$name" != a ] || role=(--cluster.shards=2 --web.enable-admin-api)
    "$isobar" --config.file=/dev/null --storage.tsdb.path="$folder/$name" --node.name="$name" \
        --cluster.name=demo "${role[@]}" \
        --cluster.listen-address="127.0.0.1:$((${web[$name]} + 100))" --web.listen-address="127.0.0.1:${web[$name]}" \
        >>"$folder/$name.log" 2>&1 &
    pids[$name]=$!
    echo "started node $name (process $!, http://127.0.0.1:${web[$name]})"
}
status() { # status NAME TITLE
    echo
    echo "# $2 (isobar cluster status --server=http://127.0.0.1:${web[$1]})"
    "$isobar" cluster status --server="http://127.0.0.1:${web[$1]}" | sed 's/^/    /'
}
cluster() { "$isobar" cluster "$@" --server="http://127.0.0.1:${web[a]}"; }
await_status() { # await_status TEXT: until the status has TEXT and no split is in progress
    local text
    for _ in $(seq 240); do
        text=$(cluster status) || true
        [[ $text == *"$1"* && $text != *split* ]] && return
        sleep 0.5
    done
    echo "the status does not show \"$1\": $text" >&2
    exit 1
}

node a
ready a "${web[a]}"
"$load" "$seconds" 127.0.0.1:{9190..9195} >"$folder/load.txt" 2>&1 &
pids[load]=$!
echo "1,000 series are written twice a second, and counted all the time, for $seconds s"
sleep 5
status a "one node under load"

echo
cluster settings shards=auto
for name in b c d e f; do node "$name"; done
for name in b c d e f; do ready "$name" "${web[$name]}"; done
await_status "6 nodes, 0 unreachable; 12 shards, 0 without leader, 0 under-replicated"
cluster rebalance
status a "it has grown"

echo
echo "kill -9 of node b"
kill -9 "${pids[b]}"
wait "${pids[b]}" 2>/dev/null || true
sleep 2
status a "two seconds after"
sleep 5
echo
node b
ready b "${web[b]}"
sleep 3
status b "it is back, and has caught up"

outcome=0
if ! kill -0 "${pids[load]}" 2>/dev/null; then
    echo "the load ended before the last step; raise DEMO_SECONDS" >&2
    outcome=1
fi
wait "${pids[load]}" || outcome=$?
unset 'pids[load]'
echo
echo "# summary"
sed 's/^/    /' "$folder/load.txt"
exit $outcome
