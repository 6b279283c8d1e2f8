#!/usr/bin/env bash
# The demo of regions: three on loopback, each of which scrapes itself, and a frontend that queries all of them. One is killed (-9) and
# started again. Ends by itself; the exit code is 1 when a response is wrong.
set -euo pipefail
cd "$(dirname "$0")/.."

isobar=${ISOBAR_BIN:-${CARGO_TARGET_DIR:-target}/quick/isobar}
. scripts/background.sh
trap 'exit 1' INT TERM

declare -A web=([frontend]=9390 [ap]=9391 [eu]=9392 [us]=9393)
frontend=http://127.0.0.1:${web[frontend]}
node() { # node NAME: in the background, its log in a file
    "$isobar" --config.file="$folder/$1.yml" --storage.tsdb.path="$folder/$1" --region="$1" \
        --cluster.listen-address=127.0.0.1:0 --web.listen-address="127.0.0.1:${web[$1]}" >>"$folder/$1.log" 2>&1 &
    pids[$1]=$!
    ready "$1" "${web[$1]}"
    echo "started $1 (http://127.0.0.1:${web[$1]})"
}
show() { # show TITLE COMMAND...
    printf '\n# %s\n' "$1"
    "${@:2}" 2>&1 | sed 's/^/    /'
}
ask() { show "$1" "$isobar" query instant "$frontend" "$1"; }
status() { show "isobar federation status, or $frontend/regions" "$isobar" federation status --server="$frontend"; }

printf 'isobar:\n  federation:\n    regions:\n' >"$folder/frontend.yml"
for region in ap eu us; do
    address=127.0.0.1:${web[$region]}
    echo "scrape_configs: [{job_name: isobar, scrape_interval: 1s, static_configs: [{targets: ['$address']}]}]" >"$folder/$region.yml"
    echo "    - {name: $region, endpoints: ['http://$address']}" >>"$folder/frontend.yml"
    node "$region"
done
node frontend
sleep 10

ask 'sum by (__region__) (rate(process_cpu_seconds_total[1m]))'
ask 'topk(1, process_resident_memory_bytes)'
ask 'sum by (job) (process_open_fds * on (instance) group_left () up)'
status

printf '\nkill -9 of region us\n'
kill -9 "${pids[us]}"
wait "${pids[us]}" 2>/dev/null || true
if ask 'count(up)'; then exit 1; fi
show 'the same with partial_response=true' curl -fsS -w '\n' "$frontend/api/v1/query?query=count(up)&partial_response=true"
ask 'count(up{__region__!="us"})'
status

echo
node us
sleep 2
ask 'count(up)'
