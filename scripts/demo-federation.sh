#!/usr/bin/env bash
# Three regions and a standalone frontend on loopback. eu and us evaluate a global alert; eu, which notifies, is killed (-9), us takes
# over, and the alert is silenced from the frontend. Ends by itself; the exit code is 1 when a step fails.
set -euo pipefail
cd "$(dirname "$0")/.."

isobar=${ISOBAR_BIN:-${CARGO_TARGET_DIR:-target}/quick/isobar}
. scripts/background.sh
trap 'exit 1' INT TERM

declare -A web=([frontend]=9390 [ap]=9391 [eu]=9392 [us]=9393)
frontend=http://127.0.0.1:${web[frontend]}
start() { # start NAME FLAGS...: in the background, its log in a file
    "$isobar" --config.file="$folder/$1.yml" --web.listen-address="127.0.0.1:${web[$1]}" "${@:2}" >>"$folder/$1.log" 2>&1 &
    pids[$1]=$!
    ready "$1" "${web[$1]}"
    echo "started $1 (http://127.0.0.1:${web[$1]})"
}
region() { start "$1" --storage.tsdb.path="$folder/$1" --region="$1" --cluster.listen-address=127.0.0.1:0; }
show() { # show TITLE COMMAND...
    printf '\n# %s\n' "$1"
    "${@:2}" 2>&1 | sed 's/^/    /'
}
query() { show "$1" "$isobar" query instant --server="$frontend" "$1"; }
notifications() { grep 'sent by' "$folder/slack.log"; }
await_notification() { # await_notification REGION
    for _ in $(seq 1 60); do
        grep -q "sent by $1" "$folder/slack.log" && break
        sleep 1
    done
    grep -q "sent by $1" "$folder/slack.log" || { echo "no notification from $1 within a minute"; exit 1; }
    show "notifications so far" notifications
}

"${RECEIVERS_BIN:-$(dirname "$isobar")/example-receivers}" 9394 0 >"$folder/slack.log" &
pids[slack]=$!
echo "groups: [{name: shop, rules: [{record: failed_orders, expr: vector(4)}]}]" >"$folder/local.yml"
echo "groups: [{name: global, rules: [{alert: OrdersFail, expr: sum(failed_orders) > 10}]}]" >"$folder/global.yml"
regions=$(for name in ap eu us; do printf "{name: %s, endpoints: ['http://127.0.0.1:%s']}, " "$name" "${web[$name]}"; done)
echo "isobar: {federation: {regions: [$regions]}}" >"$folder/frontend.yml"
for name in ap eu us; do
    cat >"$folder/$name-alertmanager.yml" <<EOF
route: {receiver: on-call, group_by: [alertname], group_wait: 1s, group_interval: 2s, repeat_interval: 10s}
receivers:
- name: on-call
  slack_configs: [{api_url: 'http://127.0.0.1:9394/services/a/b/c', channel: '#on-call', text: sent by $name}]
EOF
    cat >"$folder/$name.yml" <<EOF
global: {evaluation_interval: 1s, scrape_interval: 1s}
scrape_configs: [{job_name: isobar, static_configs: [{targets: ['127.0.0.1:${web[$name]}']}]}]
rule_files: [local.yml]
isobar:
  alertmanager_file: $name-alertmanager.yml
EOF
    [ "$name" = ap ] || echo "  federation: {regions: [$regions], rule_files: [global.yml]}" >>"$folder/$name.yml"
    region "$name"
done
start frontend --role=query

show "the global rule, in eu and us" cat "$folder/global.yml"
await_notification eu
query 'failed_orders'
query 'sum(failed_orders)'
sleep 3
if grep -q "sent by us" "$folder/slack.log"; then echo "both regions notified"; exit 1; fi

printf '\nkill -9 of region eu\n'
kill -9 "${pids[eu]}"
wait "${pids[eu]}" 2>/dev/null || true
if query 'sum(failed_orders)'; then exit 1; fi
show "isobar federation status, or $frontend/regions" "$isobar" federation status --server="$frontend"
await_notification us

show "a silence from the frontend" "$isobar" alert silence add --server="$frontend" --author=demo --comment=demo alertname=OrdersFail
before=$(notifications)
echo
region eu
sleep 20
[ "$(notifications)" = "$before" ] || { echo "the silence had no effect"; exit 1; }
echo "no notification in two repeat intervals, from us or from the restarted eu"
query 'sum(failed_orders)'
