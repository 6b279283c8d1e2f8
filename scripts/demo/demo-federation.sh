#!/usr/bin/env bash
# Three regions and a standalone frontend on loopback. An alert is stored once and pages in two regions, and eu and us evaluate a
# global alert. eu, which is the home and notifies, is killed (-9): the stored alert keeps paging, and us takes over both jobs.
# Ends by itself; the exit code is 1 when a step fails.
set -euo pipefail
cd "$(dirname "$0")/../.."

isobar=${ISOBAR_BIN:-${CARGO_TARGET_DIR:-target}/quick/isobar}
. scripts/demo/background.sh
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
notifications() { grep -o '[A-Za-z]* sent by [a-z]*' "$folder/slack.log" | sort | uniq -c; }
count() { grep -c "$1 sent by ${2:-}" "$folder/slack.log" || true; } # count ALERT [REGION]
await_notification() { # await_notification ALERT REGION: a further one
    local before
    before=$(count "$@")
    for _ in $(seq 1 60); do
        [ "$(count "$@")" = "$before" ] || return 0
        sleep 1
    done
    echo "no notification of $1 from $2 within a minute"
    exit 1
}
store_alert() { # store_alert THRESHOLD
    curl --silent --show-error --fail-with-body --write-out '\n' "$frontend/config/v1/rules/shop?regions=all" \
        --data-binary "{name: shop, rules: [{alert: OrdersFailHere, expr: failed_orders > $1}]}"
}
definitions() { show "isobar federation definitions, or $frontend/definitions" "$isobar" federation definitions --server="$frontend"; }

"${RECEIVERS_BIN:-$(dirname "$isobar")/example-receivers}" 9394 0 >"$folder/slack.log" &
pids[slack]=$!
declare -A failed_orders=([ap]=5 [eu]=1 [us]=6)
echo "groups: [{name: global, rules: [{alert: OrdersFail, expr: sum(failed_orders) > 10}]}]" >"$folder/global.yml"
regions=$(for name in ap eu us; do printf "{name: %s, endpoints: ['http://127.0.0.1:%s']}, " "$name" "${web[$name]}"; done)
federation="regions: [$regions], definitions: {homes: [eu, us], accept_forwarded_edits: true}"
echo "isobar: {federation: {$federation}}" >"$folder/frontend.yml"
for name in ap eu us; do
    echo "groups: [{name: orders, rules: [{record: failed_orders, expr: vector(${failed_orders[$name]})}]}]" >"$folder/$name-local.yml"
    cat >"$folder/$name-alertmanager.yml" <<EOF
route: {receiver: on-call, group_by: [alertname], group_wait: 1s, group_interval: 2s, repeat_interval: 10s}
receivers:
- name: on-call
  slack_configs: [{api_url: 'http://127.0.0.1:9394/services/a/b/c', channel: '#on-call', text: '{{ .GroupLabels.alertname }} sent by $name'}]
EOF
    cat >"$folder/$name.yml" <<EOF
global: {evaluation_interval: 1s, scrape_interval: 1s}
scrape_configs: [{job_name: isobar, static_configs: [{targets: ['127.0.0.1:${web[$name]}']}]}]
rule_files: [$name-local.yml]
isobar:
  alertmanager_file: $name-alertmanager.yml
  federation: {$federation, rule_files: [$([ "$name" = ap ] || echo "{path: global.yml, partial_response: true}")]}
EOF
    region "$name"
done
start frontend --role=query

show "the global rule, in eu and us" cat "$folder/global.yml"
await_notification OrdersFail eu
query 'failed_orders'
query 'sum(failed_orders)'

show "storing the alert 'failed_orders > 3' for all regions, once, on the frontend" store_alert 3
definitions
await_notification OrdersFailHere ap
await_notification OrdersFailHere us
show "notifications so far" notifications
[ "$(count OrdersFail us)" = 0 ] || { echo "both regions notified of the global alert"; exit 1; }

printf '\nkill -9 of region eu\n'
kill -9 "${pids[eu]}"
wait "${pids[eu]}" 2>/dev/null || true
if query 'sum(failed_orders)'; then exit 1; fi
show "isobar federation status, or $frontend/regions" "$isobar" federation status --server="$frontend"
await_notification OrdersFail us
await_notification OrdersFailHere ap
await_notification OrdersFailHere us
show "ap and us still page, and us has taken over the global alert" notifications

if show "an edit without the home" store_alert 2; then exit 1; fi
show "isobar federation appoint, in us" "$isobar" federation appoint --server="http://127.0.0.1:${web[us]}" \
    --token-file="$folder/us/operator.token" --accept-loss
show "the same edit" store_alert 2

show "a silence from the frontend" "$isobar" alert silence add --server="$frontend" --author=demo --comment=demo 'alertname=~OrdersFail.*'
before=$(notifications)
echo
region eu
sleep 20
[ "$(notifications)" = "$before" ] || { echo "the silence had no effect"; exit 1; }
echo "no notification in two repeat intervals, from ap, us or the restarted eu"
definitions
query 'sum(failed_orders)'
