#!/usr/bin/env bash
# Stands in for the program in tests that start one member: starts a voter, adds a replica to it, and becomes that
# replica, with the flags that it was given. So DAYMARK_BIN=tests/tools/through-replica.sh sends a test through a replica.
# The voter has the same ports on 127.0.0.2, and ends with the replica. DAYMARK_PROGRAM names the real program.
set -euo pipefail
program=${DAYMARK_PROGRAM:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}

name=default previous=
for argument; do
    flag=$argument
    [[ $argument == --* ]] || flag=$previous=$argument
    case $flag in
    --name=*) name=${flag#*=} ;;
    --data-dir=*) data=${flag#*=} ;;
    --advertise-client-urls=*) client=${flag#*=} ;;
    --initial-advertise-peer-urls=*) peer=${flag#*=} ;;
    esac
    previous=$argument
done
voter_client=http://127.0.0.2:${client##*:} voter_peer=http://127.0.0.2:${peer##*:}

# Of two flags with one name, the later one counts.
setpriv --pdeathsig KILL "$program" "$@" --name=voter --data-dir="$data-voter" --initial-cluster="voter=$voter_peer" \
    --listen-client-urls="$voter_client" --advertise-client-urls="$voter_client" \
    --listen-peer-urls="$voter_peer" --initial-advertise-peer-urls="$voter_peer" &
until "$program" member ensure-replica --endpoints="$voter_client" --peer-urls="$peer" --data-dir="$data" >&2; do
    kill -0 $!
    sleep 0.02
done
exec "$program" "$@" --initial-cluster="voter=$voter_peer,$name=$peer" --initial-cluster-state=existing
