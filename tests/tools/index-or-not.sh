#!/usr/bin/env bash
# Stands in for the program as DAYMARK_BIN, and starts a random half of the members without the key index.
# DAYMARK_PROGRAM names the real program.
((RANDOM % 2)) || export ETCD_DAYMARK_KEY_INDEX=false
exec "${DAYMARK_PROGRAM:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}" "$@"
