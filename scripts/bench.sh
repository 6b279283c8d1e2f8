#!/usr/bin/env bash
# The macro runs, with the binary as released. Usage: scripts/bench.sh [peers|workloads|dashboard|sender|cluster|scale|split|rules|scrape|regions|stores|ha|relabel|import|history|cold|cold-scale|cardinality|changes|small-results|all]   (default: all)
#   peers    Isobar beside Prometheus 3 and Debian's victoria-metrics (PROM_BIN, VM_BIN choose others); results in benchmark.json
#   workloads  short-lived pods, long labels, native histograms, rules and the agent beside the peers; results in benchmark-workloads.json
#            (PARTS=pods,restarts,churn,year,shard,rule,histograms,labels,rules,agent,sender; BASELINE_BIN adds another version of Isobar)
#   dashboard  panels that refresh while samples arrive, beside victoria-metrics with its cache; results in benchmark-dashboard.json
#            (PARTS=today,month)
#   sender   a real Prometheus sends to one node, to three, and to victoria-metrics; results in benchmark-sender.json
#   cluster  one node, and three with one and three replicas; catching up and growing; results in benchmark-cluster.json
#   scale    writes, small queries and rules on 3 to 12 nodes with 8 or 32 shards; results in benchmark-scale.json
#   split    the write pause of a shard split at a million series, and query CPU before trimming; results in benchmark-split.json
#   rules    10,000 rules, then 10,000 alerts, beside Prometheus 3; results in benchmark-rules.json (RULES=N)
#   scrape   1,000 targets by stores and agents of all three; results in benchmark-scrape.json (TARGETS=N)
#   regions  three regions behind a frontend: bytes and times; results in benchmark-regions.json
#   stores   two Prometheus servers behind a frontend, with and without push-down; results in benchmark-stores.json
#   ha       remote write with and without the deduplication of HA pairs; results in benchmark-ha.json
#   relabel  remote write with and without a tenant's metric_relabel_configs; results in benchmark-relabel.json
#   import   isobar tsdb import beside remote write, with a block of Prometheus 3; results in benchmark-import.json
#   history  a month, 400 days and 10 million series (16 GB of memory) beside victoria-metrics; results in benchmark-history.json
#            (PARTS=month,year,series; BASELINE_BIN adds another version of Isobar)
#   cold     400 days at 15 s with and without cold storage; fails if a limit is missed; results in benchmark-cold.json (DAYS=N)
#   cold-scale  three large days and a year of small ones, in a slow bucket; needs 25 GB; results in benchmark-cold-scale.json (PODS=N DAYS=N)
#   cardinality  the explorer at a million series, and stream aggregation; results in benchmark-cardinality.json
#   changes  the search for what changed in 100,000 series; fails if a limit is missed; results in benchmark-changes.json
#   small-results  joins, churn, limits, substrings and small tenants beside the peers (PARTS=joins,churn,days,values,tenants)
# Tables go to standard output. SERIES, STEPS and RUNS change the size, OUT names another file for the results of `peers`,
# QUERIES what the names of the queries contain that it times, and TURNS how often it writes alone and beside queries.
# ISOBAR_BIN names another binary than the one built here.
set -euo pipefail
cd "$(dirname "$0")/.."

what=${1:-all}
case $what in peers | workloads | dashboard | sender | cluster | scale | split | rules | scrape | regions | stores | ha | relabel | import | history | cold | cold-scale | cardinality | changes | small-results | all) ;; *) sed -n '2,28p' "$0" >&2; exit 2 ;; esac
target=${CARGO_TARGET_DIR:-target}/release
isobar=${ISOBAR_BIN:-$target/isobar}
[ -n "${ISOBAR_BIN:-}" ] || cargo build --release --locked --quiet -p isobar
[ "$what" = small-results ] || cargo build --release --locked --quiet -p benches --bins
size=(--series "${SERIES:-100000}" --runs "${RUNS:-2}")
case $what in peers | workloads | sender | rules | scrape | small-results | all) prometheus=${PROM_BIN:-$(scripts/install/prometheus3.sh prometheus)} ;; esac
case $what in peers | workloads | dashboard | sender | scrape | history | small-results | all) victoria=${VM_BIN:-$(scripts/install/peers.sh victoria-metrics victoria-metrics)} ;; esac
if [ "$what" = peers ] || [ "$what" = all ]; then
    "$target/macro" --isobar "$isobar" --prometheus "$prometheus" --victoria "$victoria" \
        "${size[@]}" --steps "${STEPS:-60}" --out "${OUT:-benchmark.json}" --queries "${QUERIES:-}" --turns "${TURNS:-24}"
fi
if [ "$what" = workloads ] || [ "$what" = all ]; then
    "$target/workloads" --isobar "$isobar" --prometheus "$prometheus" --victoria "$victoria" --baseline "${BASELINE_BIN:-}" \
        --vmagent "${VMAGENT_BIN:-$(scripts/install/peers.sh victoria-metrics vmagent)}" --parts "${PARTS:-}" --runs "${RUNS:-3}"
fi
if [ "$what" = dashboard ] || [ "$what" = all ]; then
    "$target/dashboard" --isobar "$isobar" --victoria "$victoria" --parts "${PARTS:-today,month}" \
        --series "${SERIES:-100000}" --runs "${RUNS:-7}"
fi
if [ "$what" = sender ] || [ "$what" = all ]; then
    "$target/cluster" --isobar "$isobar" --only sender --out benchmark-sender.json \
        --prometheus "$prometheus" --victoria "$victoria" --runs "${RUNS:-2}"
fi
if [ "$what" = cluster ] || [ "$what" = all ]; then
    "$target/cluster" --isobar "$isobar" "${size[@]}" --steps "${STEPS:-40}"
fi
if [ "$what" = scale ] || [ "$what" = all ]; then
    "$target/cluster" --isobar "$isobar" --only scale --out benchmark-scale.json \
        --series "${SERIES:-32000}" --steps "${STEPS:-20}" --runs "${RUNS:-2}"
fi
if [ "$what" = split ] || [ "$what" = all ]; then
    "$target/cluster" --isobar "$isobar" --only split --out benchmark-split.json \
        --series "${SERIES:-1000000}" --runs "${RUNS:-2}"
fi
if [ "$what" = rules ] || [ "$what" = all ]; then
    "$target/rules" --isobar "$isobar" --prometheus "$prometheus" "${size[@]}" --rules "${RULES:-10000}"
fi
if [ "$what" = scrape ] || [ "$what" = all ]; then
    "$target/scrape" --isobar "$isobar" --prometheus "$prometheus" --victoria "$victoria" \
        --vmagent "${VMAGENT_BIN:-$(scripts/install/peers.sh victoria-metrics vmagent)}" --runs "${RUNS:-2}" --targets "${TARGETS:-1000}"
fi
if [ "$what" = regions ] || [ "$what" = all ]; then
    "$target/federation" --isobar "$isobar" "${size[@]}" --steps "${STEPS:-20}"
fi
if [ "$what" = stores ] || [ "$what" = all ]; then
    "$target/store-pushdown" --isobar "$isobar" --prometheus "$(scripts/install/prometheus3.sh prometheus)" "${size[@]}" --steps "${STEPS:-20}"
fi
for feature in ha relabel; do
    if [ "$what" = "$feature" ] || [ "$what" = all ]; then
        "$target/ingest-cost" --isobar "$isobar" --feature "$feature" --out "benchmark-$feature.json" "${size[@]}" --steps "${STEPS:-40}"
    fi
done
if [ "$what" = import ] || [ "$what" = all ]; then
    "$target/import-rate" --isobar "$isobar" --prometheus "$(scripts/install/prometheus3.sh prometheus)" \
        --series "${SERIES:-20000}" --steps "${STEPS:-480}" --runs "${RUNS:-2}"
fi
if [ "$what" = history ] || [ "$what" = all ]; then
    "$target/history" --isobar "$isobar" --victoria "$victoria" ${BASELINE_BIN:+--baseline "$BASELINE_BIN"} \
        --parts "${PARTS:-month,year,series}" --steps "${STEPS:-6}"
fi
if [ "$what" = cold ] || [ "$what" = all ]; then
    "$target/cold-cost" --isobar "$isobar" --series "${SERIES:-200}" --days "${DAYS:-400}"
fi
if [ "$what" = cold-scale ] || [ "$what" = all ]; then
    "$target/cold-scale" --isobar "$isobar" --pods "${PODS:-1000}" --days "${DAYS:-365}"
fi
if [ "$what" = cardinality ] || [ "$what" = all ]; then
    "$target/cardinality-cost" --isobar "$isobar" --series "${SERIES:-1000000}" --steps "${STEPS:-720}"
fi
if [ "$what" = changes ] || [ "$what" = all ]; then
    "$target/changes-cost" --isobar "$isobar" "${size[@]}"
fi
if [ "$what" = small-results ] || [ "$what" = all ]; then
    IFS=, read -ra parts <<<"${PARTS:-}"
    benches/small_results.py "$isobar" "$prometheus" "$victoria" "${parts[@]}"
fi
