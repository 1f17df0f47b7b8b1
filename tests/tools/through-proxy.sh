#!/usr/bin/env bash
# Stands in for the program in the suites of etcd and Kubernetes, as in-tenant.sh does, and puts a proxy in front of each
# member. The proxy gets the member's port for clients and its certificates. The member listens on the same port of
# 127.0.0.2. So DAYMARK_BIN=tests/tools/through-proxy.sh sends a test through
# proxies into a tenant. DAYMARK_PROGRAM names the real program.
set -euo pipefail
program=${DAYMARK_PROGRAM:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}

data='' client='' quota=default previous='' of_proxy=()
for argument; do
    flag=$argument
    [[ $argument == --* ]] || flag=$previous=$argument
    case $flag in
    --data-dir=*) data=${flag#*=} ;;
    --listen-client-urls=*) client=${flag#*=} ;;
    --quota-backend-bytes=[1-9]*) quota=${flag#*=} ;;
    esac
    case $flag in
    --listen-client-urls=* | --advertise-client-urls=* | --cert-file=* | --key-file=* | --trusted-ca-file=* | \
        --client-cert-auth* | --client-crl-file=* | --cipher-suites=* | --tls-min-version=* | --max-request-bytes=* | --max-txn-ops=*)
        of_proxy+=("$flag")
        ;;
    esac
    previous=$argument
done
[[ $data && $client ]] || exec "$program" "$@"

# A proxy reaches only its own member, so that a test finds the member that it means. So each has a directory of its own,
# which ends with it.
port=${client##*:}
inside=http://127.0.0.2:$port directory=http://127.0.0.3:$port directory_peer=http://127.0.0.4:$port
home=$(mktemp -d "${TMPDIR:-/tmp}/daymark-fleet-XXXXXX")

serve() {
    local said
    trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$home"; exit' TERM
    "$program" --data-dir="$home" --unsafe-no-fsync --listen-client-urls="$directory" --advertise-client-urls="$directory" \
        --listen-peer-urls="$directory_peer" --initial-advertise-peer-urls="$directory_peer" --log-level=error &
    # The client names are those of etcd's certificates for tests.
    until said=$("$program" tenant create localhost --endpoints="$inside" --open --allow-unprotected --quota-bytes="$quota" \
        --client-name=example.com --client-name=example2.com 2>&1) || [[ $said == *exists* ]]; do sleep 0.02; done
    until "$program" fleet add-cell cell --at "$inside" --endpoints="$directory" &>/dev/null; do sleep 0.02; done
    "$program" proxy --endpoints="$directory" --daymark-tenant-domain=. "${of_proxy[@]}" &
    wait
}

# etcd's tests wait for this line, so only the proxy may write it.
hold_back() {
    trap '' HUP
    exec grep --line-buffered -v 'ready to serve client requests'
}
export -f serve
export program home directory directory_peer inside quota
setpriv --pdeathsig TERM bash -c "$(declare -p of_proxy); serve" >&2 &
exec "$program" "$@" --listen-client-urls="$inside" --daymark-proxy-names='*' 2> >(hold_back >&2)
