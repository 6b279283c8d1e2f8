#!/usr/bin/env bash
# Installs packages for Python into a directory of their own, once, and prints the path of the Python that has them.
# With concurrent callers, one installs them and the others wait.
# Usage: scripts/install/python.sh REQUIREMENTS NAME     e.g. scripts/install/python.sh tests/otlp/requirements.txt otel
set -euo pipefail

requirements=${1:?usage: scripts/install/python.sh REQUIREMENTS NAME} name=${2:?usage: scripts/install/python.sh REQUIREMENTS NAME}
cache=${ISOBAR_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/isobar}
command -v python3 >/dev/null || { echo "python3 is not installed" >&2; exit 1; }
# Other versions of the packages or of Python get another directory.
environment=$cache/$name-$({ cat "$requirements"; python3 --version; } | sha256sum | cut -c1-16)
if [ ! -e "$environment/complete" ]; then
    mkdir -p "$cache"
    exec 9>"$cache/.$name.lock"
    flock 9
fi
if [ ! -e "$environment/complete" ]; then
    rm -rf "$environment"
    python3 -m venv "$environment" 2>&1 | tail -n 1 >&2
    "$environment/bin/python" -m pip install --quiet --disable-pip-version-check --requirement "$requirements" >&2 || {
        echo "failed to install the packages of $requirements with pip" >&2
        exit 1
    }
    touch "$environment/complete"
fi
echo "$environment/bin/python"
