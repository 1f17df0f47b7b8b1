#!/usr/bin/env bash
# Stands in for the program in the suites of etcd and Kubernetes, whose clients all connect to `localhost`. Creates a
# tenant of that name before the first client comes, and lets the host name select it. So
# DAYMARK_BIN=tests/tools/in-tenant.sh sends a test into a tenant. DAYMARK_PROGRAM names the real program.
set -euo pipefail
program=${DAYMARK_PROGRAM:-${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}/release/daymark}

data='' client='' cluster='' state=new quota=default previous=
for argument; do
    flag=$argument
    [[ $argument == --* ]] || flag=$previous=$argument
    case $flag in
    --data-dir=*) data=${flag#*=} ;;
    --listen-client-urls=*) client=${flag#*=} ;;
    --initial-cluster=*) cluster=${flag#*=} ;;
    --initial-cluster-state=*) state=${flag#*=} ;;
    --quota-backend-bytes=[1-9]*) quota=${flag#*=} ;;
    esac
    previous=$argument
done
[[ $data && $client ]] || exec "$program" "$@"
set -- "$@" --daymark-tenant-domain=.
[[ $state == new && ! -e $data/member ]] || exec "$program" "$@"

# An address selects no tenant. The client names are those of etcd's certificates for tests.
outside=http://127.0.0.2:${client##*:}
create() {
    local said
    said=$("$program" tenant create localhost --endpoints="$outside" --open --allow-unprotected --quota-bytes="$quota" \
        --client-name=example.com --client-name=example2.com 2>&1) || [[ $said == *exists* ]]
}

# Of two flags with one name, the later one counts. A sole member first runs where no client finds it.
if [[ $cluster != *,* ]]; then
    setpriv --pdeathsig KILL "$program" "$@" --listen-client-urls="$outside" &>/dev/null &
    until create || ! kill -0 $! 2>/dev/null; do sleep 0.02; done
    kill $! 2>/dev/null || true
    wait $! || true
    exec "$program" "$@"
fi

# The first tenant needs all members. etcd's tests wait for a line of the log, which is held back until then.
hold_back() {
    local line
    trap '' HUP
    while IFS= read -r line; do
        if [[ $line == *'ready to serve client requests'* ]]; then
            until create || ! kill -0 $$ 2>/dev/null; do sleep 0.1; done
            printf '%s\n' "$line"
            exec cat
        fi
        printf '%s\n' "$line"
    done
}
exec "$program" "$@" --listen-client-urls="$client,$outside" 2> >(hold_back >&2)
