#!/usr/bin/env bash
# Prints the path of a Python that has the OpenTelemetry SDK (tests/otlp/requirements.txt), installed when missing.
# Usage: scripts/install/otel.sh
set -euo pipefail

root=$(cd "$(dirname "$0")/../.." && pwd)
exec "$root/scripts/install/python.sh" "$root/tests/otlp/requirements.txt" otel
