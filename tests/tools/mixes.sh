#!/usr/bin/env bash
# Runs tests/tools/mixes, which `tests/tools/install.sh mixes` builds, with the program of ./run.sh or with $DAYMARK_BIN.
set -euo pipefail
tools=${DAYMARK_TOOLS_DIR:-$HOME/.cache/daymark-tools}
daymark=${DAYMARK_BIN:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}
exec "$tools/mixes/mixes" -daymark "$daymark" -etcd "$tools/etcd-3.7/etcd" "$@"
