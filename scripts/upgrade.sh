#!/usr/bin/env bash
# Three nodes of an earlier version under load are upgraded to this one, node by node, rolled back, and upgraded
# with the switch of the data format. A frontend of each version queries them as a region. At its end: how many
# queries failed and how many samples were lost (none, or the exit code is 1).
# Usage: scripts/upgrade.sh     RELEASED=COMMIT names another version, ISOBAR_BIN another new binary
set -euo pipefail
cd "$(dirname "$0")/.."

released=${RELEASED:-c8debd3}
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
# A target that new nodes share.
scrape_configs: [{job_name: a, scrape_interval: 2s, static_configs: [{targets: ['127.0.0.1:9490'], labels: {instance: a}}]}]
EOF
node() { # node NAME BINARY FLAGS...: in the background, its log in a file
    "${@:2}" --config.file="$folder/prometheus.yml" --storage.tsdb.path="$folder/$1" --node.name="$1" --cluster.bootstrap-expect=3 \
        --cluster.join=127.0.0.1:9495,127.0.0.1:9496,127.0.0.1:9497 \
        --cluster.listen-address="127.0.0.1:$((web[$1] + 5))" --web.listen-address="127.0.0.1:${web[$1]}" >>"$folder/$1.log" 2>&1 &
    pids[$1]=$!
}
roll() { # roll WHAT BINARY FLAGS...
    for name in a b c; do
        sleep 5
        kill "${pids[$name]}"
        wait "${pids[$name]}" || { tail "$folder/$name.log"; exit 1; }
        node "$name" "${@:2}"
        ready "$name" "${web[$name]}"
        echo "node $name is $1 and ready"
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
"${LOAD_BIN:-$target/cluster-load}" 130 127.0.0.1:9490 127.0.0.1:9491 127.0.0.1:9492 &
pids[load]=$!
roll "new with format 2" "$new" --storage.format=2
# For what begins once all nodes know it.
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
