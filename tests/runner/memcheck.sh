#!/usr/bin/env bash
# Runs the tests of the memtable under valgrind's memcheck. Other unsafe code only calls functions of C libraries.
# Then runs the models of tests/loom, which check the orderings of its atomics.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
. "$here/scripts/common.sh"

cd "$here"
install_packages valgrind
prepare_build
# Optimised, as the code runs in a member.
program=$(cargo test --release --locked -p daymark-storage --lib --no-run 2>&1 </dev/null |
    sed -n 's/.*unittests.*(\(.*daymark_storage-.*\))$/\1/p')
[ -n "$program" ] || fail "the tests of daymark-storage could not be built"
# jemalloc is linked into the program, where valgrind replaces malloc only if it is told to.
report=$(DAYMARK_MEMCHECK=1 valgrind -q --error-exitcode=1 --fair-sched=yes --soname-synonyms=somalloc=NONE \
    "$program" --test-threads=1 backend::memtable::) || fail "a test has failed, or valgrind has found an error: $report"
grep '^test result: ok. [1-9]' <<<"$report" || fail "no test of the memtable has run"

# Cargo knows sources outside a package by their absolute path, which may be that of another checkout.
cargo clean --locked --manifest-path tests/loom/Cargo.toml -p daymark-loom
cargo test --locked --manifest-path tests/loom/Cargo.toml --test tree </dev/null || fail "a model of tests/loom has failed"
