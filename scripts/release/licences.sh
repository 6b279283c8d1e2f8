#!/usr/bin/env bash
# Prints what is compiled into the binary, and the licences of all of it.
# Usage: scripts/release/licences.sh
set -euo pipefail
exec python3 -B "$(dirname "$0")/../../deploy/package/licences.py"
