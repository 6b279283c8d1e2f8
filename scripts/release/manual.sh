#!/usr/bin/env bash
# Prints the manual page of a built binary, made of what its --help says.
# Usage: scripts/release/manual.sh BINARY | man -l -
set -euo pipefail

program=${1:?usage: scripts/release/manual.sh BINARY}
plain() { sed -E 's/\\/\\e/g; s/^([.'"'"'])/\\\&\1/; s/-/\\-/g'; }
version=$("$program" version | sed -nE '1s/^isobar ([^ ]+).*/\1/p')

cat <<HEAD
.TH ISOBAR 1 "" "isobar $version" ""
.SH NAME
isobar \- metrics cluster compatible with Prometheus
.SH SYNOPSIS
.nf
HEAD
"$program" --help 2>&1 | plain
cat <<OPTIONS
.fi
.SH OPTIONS OF ISOBAR SERVE
OPTIONS
# An option stands at column 7 (3 with a short name), what it means below it.
"$program" serve --help 2>&1 | plain | awk '
    /^Options:/ { options = 1; next }
    !options { next }
    /^ +\\-/ { sub(/^ +/, ""); print ".TP\n.B " $0; next }
    NF { sub(/^ +/, ""); print }'
cat <<FOOT
.SH FILES
.TP
.I /etc/isobar/prometheus.yml
Configuration, in Prometheus\(aqs format.
.TP
.I /etc/default/isobar
Further flags of the service.
.TP
.I /var/lib/isobar/data
Data.
FOOT
