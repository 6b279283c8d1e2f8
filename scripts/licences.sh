#!/usr/bin/env bash
# Prints what is compiled into the binary, and the licences of all of it.
# Usage: scripts/licences.sh
set -euo pipefail
cd "$(dirname "$0")/.."

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
platform=$(rustc -vV | sed -n 's/^host: //p')
cargo metadata --locked --format-version 1 --filter-platform "$platform" >"$folder/program"
cargo metadata --locked --format-version 1 --filter-platform "$platform" --manifest-path native/source/Cargo.toml >"$folder/native"
python3 deploy/package/licences.py "$folder/program" "$folder/native"
