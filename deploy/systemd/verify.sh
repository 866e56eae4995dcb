#!/bin/sh
# Lints the units in this folder with systemd-analyze. The path of the program is replaced by a command that exists here.
# Any output of `verify` counts as a failure, because it exits with 0 even for a misspelt key. `security` fails if a
# unit's exposure score is above 2.0.
set -eu
command -v systemd-analyze >/dev/null || { echo "systemd-analyze is not here: the units are not linted"; exit 0; }
cd "$(dirname "$0")"
copies="$(mktemp -d)"
trap 'rm -rf "$copies"' EXIT
for unit in *.service; do
    sed 's#^ExecStart=[^ ]*#ExecStart=/bin/true#' "$unit" >"$copies/$unit"
    found="$(systemd-analyze verify --man=no --recursive-errors=no "$copies/$unit" 2>&1)" || true
    [ -z "$found" ] || { echo "$found"; exit 1; }
    verdict="$(systemd-analyze security --offline=true --no-pager --threshold=20 "$copies/$unit" 2>&1)" \
        || { echo "$verdict" | tail -1; exit 1; }
    echo "$unit: ok,$(echo "$verdict" | tail -1 | cut -d: -f2)"
done
