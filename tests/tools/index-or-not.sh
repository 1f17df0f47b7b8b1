#!/usr/bin/env bash
# Stands in for the program as DAYMARK_BIN, and starts a random half of the members without the key index.
# DAYMARK_PROGRAM names the real program.
# etcd's robustness suite clears the environment of its members. It has a PID namespace, so $PPID does not match /proc.
read -r _ _ _ parent _ </proc/self/stat
while IFS= read -r -d '' variable; do
    declare "$variable"
done < <(grep -zE '^(DAYMARK_PROGRAM|CARGO_TARGET_DIR|HOME)=' "/proc/$parent/environ")
((RANDOM % 2)) || export ETCD_DAYMARK_KEY_INDEX=false
exec "${DAYMARK_PROGRAM:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}" "$@"
