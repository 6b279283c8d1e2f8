#!/usr/bin/env bash
# The demo of scraping nodes: 500 targets, one node that stores, and three that only scrape. They become five; one of them is killed
# (-9), one frozen for half a minute, and three are left. Every five seconds it says who scraped how many targets, and at its end what
# was stored twice (nothing, or the exit code is 1) and which scrapes are missing.
# TARGETS=N and INTERVAL=SECONDS make it another size.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=${CARGO_TARGET_DIR:-target}/quick
isobar=${ISOBAR_BIN:-$target/isobar}
targets=${TARGETS:-500}
interval=${INTERVAL:-5}
. scripts/demo/background.sh
trap 'exit 1' INT TERM

if [ -z "${FLEET_BIN:-}" ]; then
    cargo build --profile quick --locked --quiet -p benches --bin scrape-fleet
    FLEET_BIN=$target/scrape-fleet
fi
# A connection a target, at both ends.
ulimit -n "$(ulimit -Hn)"
port=9390
cat >"$folder/prometheus.yml" <<EOF
global: {scrape_interval: ${interval}s, scrape_timeout: ${interval}s}
scrape_configs:
  - job_name: fleet
    http_headers: {X-Process: {files: [/proc/self/stat]}}
    file_sd_configs: [{files: [targets.json]}]
EOF
node() { # node NAME ROLES: in the background, its log in a file; waits until it serves
    local name=$1 web=$((port++))
    "$isobar" --role="$2" --config.file="$folder/prometheus.yml" --storage.tsdb.path="$folder/$name" --node.name="$name" \
        --cluster.name=demo "${join[@]}" --cluster.listen-address="127.0.0.1:${peer:-0}" --web.listen-address="127.0.0.1:$web" \
        >>"$folder/$name.log" 2>&1 &
    pids[$name]=$!
    for _ in $(seq 1 300); do
        curl -fsS "http://127.0.0.1:$web/-/ready" >/dev/null 2>&1 && return 0
        kill -0 "${pids[$name]}" 2>/dev/null || break
        sleep 0.2
    done
    cat "$folder/$name.log"
    exit 1
}
scraper() {
    echo "# $1 joins: isobar --role=scrape --node.name=$1 --cluster.join=127.0.0.1:9389 --config.file=prometheus.yml"
    node "$1" scrape
}
phase() { sleep $((interval * 6)); }

join=()
peer=9389 node a store
join=(--cluster.join=127.0.0.1:9389)
"$FLEET_BIN" "$targets" "$interval" "$folder" 127.0.0.1:9390 &
pids[fleet]=$!
for name in s1 s2 s3; do scraper $name; done
phase
for name in s4 s5; do scraper $name; done
phase
echo "# s2 is killed (-9), and s3 frozen"
kill -9 "${pids[s2]}"
wait "${pids[s2]}" 2>/dev/null || true
kill -STOP "${pids[s3]}"
phase
echo "# s3 resumes"
kill -CONT "${pids[s3]}"
phase
echo "# s5 shuts down gracefully"
kill "${pids[s5]}"
wait "${pids[s5]}"
unset 'pids[s2]' 'pids[s5]'
phase
"$isobar" cluster status --server=http://127.0.0.1:9390 | sed -n 1,8p
outcome=0
kill "${pids[fleet]}"
wait "${pids[fleet]}" || outcome=$?
unset 'pids[fleet]'
exit $outcome
