# shellcheck shell=bash
# For the demos, which source it: a scratch directory, and the processes of what they start, by name. Both end with the script.
folder=$(mktemp -d)
declare -A pids=()
stop() {
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do wait "$pid" 2>/dev/null || true; done
    rm -rf "$folder"
}
trap stop EXIT
ready() { # ready NAME PORT: waits until it serves
    for _ in $(seq 1 300); do
        curl -fsS "http://127.0.0.1:$2/-/ready" >/dev/null 2>&1 && return 0
        kill -0 "${pids[$1]}" 2>/dev/null || { cat "$folder/$1.log"; exit 1; }
        sleep 0.2
    done
    echo "node $1 is not ready"
    tail "$folder/$1.log"
    exit 1
}
