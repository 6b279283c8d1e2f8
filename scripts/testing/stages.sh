#!/usr/bin/env bash
# Sourced by .ci/run, test.sh and lint.sh: runs commands as stages, and summarises their results, times and skips.

failed=0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
touch "$work/stages"

stage() { # stage NAME COMMAND...
    local name=$1 started=$SECONDS result=ok
    shift
    echo "== $name"
    skip_reason=""
    "$@" || { result=FAILED failed=1; }
    [ -z "$skip_reason" ] || result=skipped
    printf '%s\t%s\t%s\t%s\n' "$name" "$result" $((SECONDS - started)) "$skip_reason" >>"$work/stages"
    [ "$result" != FAILED ]
}
skip() { # skip TIER REASON: marks the current stage as skipped
    skip_reason="tier $1: $2"
    echo "skipped: $skip_reason"
}
when_idle() { # when_idle COMMAND...: runs it in the CPU time that all other processes leave
    # A background command would otherwise ignore Ctrl-C.
    env --default-signal=INT,QUIT chrt --idle 0 "$@"
}
finish() { # finish [JUNIT_REPORT...]: prints the summary and exits
    python3 scripts/testing/summary.py "$work/stages" "$@" || failed=1
    exit "$failed"
}
