#!/usr/bin/env bash
# Installs the third-party software of the slow tests. A test installs what it lacks too, but that counts against its timeout.
set -uo pipefail
cd "$(dirname "$0")/../.." || exit

status=0
trap 'status=1' ERR
# Each of these prints a path.
exec >/dev/null
# This compiles while the others download. A background command would otherwise ignore Ctrl-C.
env --default-signal=INT,QUIT scripts/install/prometheus3.sh prometheus &
for package in prometheus prometheus-alertmanager victoria-metrics; do
    scripts/install/peers.sh "$package" "$package"
done
scripts/install/tool.sh helm
scripts/install/tool.sh traefik
scripts/install/tool.sh weed
scripts/install/products.sh
scripts/install/azurite.sh
scripts/install/otel.sh
scripts/install/python.sh deploy/helm/check/requirements.txt helm
scripts/install/python.sh tests/python_services/requirements.txt services
wait $!
exit "$status"
