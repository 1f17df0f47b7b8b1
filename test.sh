#!/usr/bin/env bash
# Installs what the tests need, builds everything, runs every test. Arguments go to cargo test: ./test.sh -p daymark-storage
# DAYMARK_TEST_MINUTES bounds the run (60). Tests that cannot run here say "skipped" and are not counted as passed.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here"
. scripts/common.sh

install_toolchain
say "building into $CARGO_TARGET_DIR (the first time RocksDB takes about ten minutes)"
# The binary first: the tests with real processes run it. Always the whole workspace and always this profile, so that
# RocksDB is compiled once. With the examples, the libraries have the features of the tests, so the server is compiled once.
cargo build --release --locked --workspace --bins --examples </dev/null

minutes=${DAYMARK_TEST_MINUTES:-60}
# minutes_left: until the gate ends.
minutes_left() { echo $(((DAYMARK_GATE_ENDS - $(date +%s)) / 60)); }
# A slow machine without a cache needs most of the gate's time to compile. Then the suites of other projects give way.
if [ -n "${DAYMARK_GATE_ENDS:-}" ] && [ "$(minutes_left)" -lt 70 ]; then
    say "only $(minutes_left) minutes are left: the suites of etcd and Kubernetes are left out"
    export DAYMARK_SUITES=none
fi
scripts/install-test-tools.sh </dev/null || {
    [ "${CI:-}" = true ] && fail "the test tools could not be installed"
    say "the test tools could not all be installed: the tests that need them will be skipped"
}

log=$(mktemp)
trap 'rm -f "$log"' EXIT
[ $# -gt 0 ] || set -- --workspace
status=0
# The build has its own time; the bound is on the tests.
cargo test --release --locked --no-run "$@" </dev/null
if [ -n "${DAYMARK_GATE_ENDS:-}" ] && [ "$(minutes_left)" -lt "$minutes" ]; then
    minutes=$(minutes_left)
    [ "$minutes" -gt 0 ] || fail "no time is left for the tests"
fi
timeout --kill-after=30 "${minutes}m" \
    cargo test --release --locked --no-fail-fast "$@" </dev/null 2>&1 | tee "$log" || status=$?

scripts/test-summary.sh "$log" || status=$?
[ "$status" -eq 124 ] && say "the tests were broken off after $minutes minutes"
exit "$status"
