#!/usr/bin/env bash
# Copies the browser builds and licences of the web UI's libraries from the npm packages that vendor/package-lock.json pins.
# The copies are committed, so that a build needs no Node.js.
# Usage: scripts/vendor.sh update | check      check changes nothing, and fails if a copy differs; exit code 3: npm failed
# To change a version, edit crates/web_ui/assets/vendor/package.json and run `update`.
set -euo pipefail

mode=${1:-}
case $mode in update | check) ;; *) sed -n '2,5p' "$0" >&2; exit 2 ;; esac
vendor=$(dirname "$0")/../crates/web_ui/assets/vendor

# Each file goes to vendor/PACKAGE/. A package with only a licence is a part of markdown-it's browser build.
files=(
    dompurify/{dist/purify.es.mjs,LICENSE}
    luxon/{build/es6/luxon.mjs,LICENSE.md}
    markdown-it/{dist/browser/markdown-it.esm.min.mjs,LICENSE}
    entities/LICENSE
    linkify-it/LICENSE
    mdurl/LICENSE
    punycode.js/LICENSE-MIT.txt
    uc.micro/LICENSE.txt
)

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/npm" "$work/vendor"
cp "$vendor"/package*.json "$work/npm"
run_npm() {
    (cd "$work/npm" && npm "$@" --ignore-scripts --no-audit --no-fund --prefer-offline --loglevel=error) >&2 || exit 3
}

if [ "$mode" = update ]; then
    run_npm install --package-lock-only --omit-lockfile-registry-resolved
fi
if grep -n '"resolved":' "$work/npm/package-lock.json"; then
    echo "vendor/package-lock.json must not name a registry" >&2
    exit 1
fi
# Before npm, whose failure would pass for a missing network.
python3 - "$work"/npm/package{,-lock}.json <<'PYTHON'
import json, sys
manifest, lock = (json.load(open(path)) for path in sys.argv[1:])
for name, version in manifest["dependencies"].items():
    if lock["packages"].get(f"node_modules/{name}", {}).get("version") != version:
        sys.exit(f"vendor/package-lock.json does not pin {name} {version}; run scripts/vendor.sh update")
PYTHON
# npm verifies each package against the checksum in the lock file.
run_npm ci

cp "$work"/npm/package{,-lock}.json "$work/vendor"
for file in "${files[@]}"; do
    install -D --mode=644 "$work/npm/node_modules/$file" "$work/vendor/${file%%/*}/${file##*/}"
done

if [ "$mode" = update ]; then
    rm -r "$vendor"
    cp -r "$work/vendor" "$vendor"
elif ! diff --recursive --brief "$work/vendor" "$vendor"; then
    echo "vendor/ differs from the pinned packages; run scripts/vendor.sh update" >&2
    exit 1
fi
