#!/usr/bin/env bash
# Fuzzes Daymark's parsers, one on each core, and prints a line for each. See docs/development/fuzzing.md.
#   tests/fuzz/fuzz.sh                      every target for 600 s of CPU
#   tests/fuzz/fuzz.sh SECONDS [TARGET...]  these targets, or all; 0 only builds them and runs their corpus
#   tests/fuzz/fuzz.sh --no-run             only build
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cd "$here"
. scripts/common.sh
exec </dev/null

version=0.13.2
package=$here/tests/fuzz/libfuzzer
work=${DAYMARK_FUZZ_DIR:-$HOME/.cache/daymark-fuzz}
built=$CARGO_TARGET_DIR/fuzz
seed=${DAYMARK_SEED:-$((RANDOM + 1))}
seconds=${1:-600}
[[ $seconds =~ ^(--no-run|0|[1-9][0-9]*)$ ]] || fail "usage: tests/fuzz/fuzz.sh [--no-run | SECONDS] [TARGET...]"
mapfile -t known < <(basename -s .rs "$package"/fuzz_targets/*.rs)
targets=("${@:2}")
[ ${#targets[@]} -gt 0 ] || targets=("${known[@]}")
for target in "${targets[@]}"; do
    [ -e "$package/fuzz_targets/$target.rs" ] || fail "no target is named $target: choose from ${known[*]}"
done

install_cargo_fuzz() {
    [ -x "$tools_dir/cargo-fuzz-$version/bin/cargo-fuzz" ] && return 0
    cargo install --locked --debug --version "$version" --root "$tools_dir/cargo-fuzz-$version" \
        --target-dir "$work/install" cargo-fuzz
    rm -rf "$work/install"
}

build() {
    # The workspace's versions of all libraries. Cargo adds libFuzzer, and removes what is not needed.
    cp Cargo.lock "$package/Cargo.lock"
    # Sanitizers need a nightly compiler. Assertions and checks of overflow are on.
    RUSTC_WRAPPER=$here/tests/fuzz/rustc-fuzz RUSTFLAGS=-Cdebuginfo=0 "$tools_dir/cargo-fuzz-$version/bin/cargo-fuzz" \
        build --fuzz-dir "$package" --target-dir "$built" --target "$triple" --sanitizer none --no-cfg-fuzzing \
        --codegen-units 4
}

# sum_up TARGET: the seconds of CPU, the runs and the edges in its log.
sum_up() {
    awk '$3 == "cov:" { edges = $4 }
        $1 == "stat::number_of_executed_units:" { runs += $2 }
        $1 == "cpu" { cpu += $2 + $3 }
        END { printf "%d %d %d\n", cpu, runs, edges }' "$work/$1.log"
}

# fuzz TARGET: not through `cargo fuzz run`, which creates folders in the checkout. libFuzzer goes by the clock, so on a
# busy machine it is started again until it has had its CPU time.
fuzz() {
    local corpus=$work/corpus/$1 faults=$work/faults/$1 log=$work/$1.log result=ok cpu=0 runs edges limit
    local TIMEFORMAT='cpu %3U %3S'
    mkdir -p "$corpus" "$faults"
    : >"$log"
    while true; do
        limit=-max_total_time=$((seconds - cpu))
        [ "$seconds" -gt 0 ] || limit=-runs=0
        # The program writes its seeds into the corpus. The longest input is INPUT_BYTES_MAX of tests/fuzz/src/lib.rs.
        { time DAYMARK_FUZZ_SEEDS=$corpus TMPDIR=$scratch "$built/$triple/release/$1" "$corpus" "$limit" \
            -seed="$((seed + cpu))" \
            -max_len=16384 -timeout=10 -rss_limit_mb=1024 -print_final_stats=1 -artifact_prefix="$faults/"; } &>>"$log" ||
            result="FAULT, see $log"
        read -r cpu runs edges < <(sum_up "$1")
        if [ "$result" != ok ] || [ "$cpu" -ge "$seconds" ]; then break; fi
    done
    printf '%-10s %5d s of CPU %11d runs %6d edges  %s\n' "$1" "$cpu" "$runs" "$edges" "$result"
    [ "$result" = ok ]
}

install_toolchain
triple=$(rustc --print host-tuple)
install_cargo_fuzz
stage build build
[ "$seconds" != --no-run ] || exit 0
# Some harnesses write a file for each input.
scratch=$(mktemp -d -p /dev/shm 2>/dev/null || mktemp -d)
trap 'rm -rf "$scratch"' EXIT
export work built seed seconds triple scratch
export -f fuzz sum_up
# Not as jobs of this shell, which would outlive Ctrl-C. Each target once, because it has one log.
# shellcheck disable=SC2016  # The inner shell expands it.
printf '%s\n' "${targets[@]}" | sort -u | xargs --max-procs="$(nproc)" --max-args=1 bash -euc 'fuzz "$1"' fuzz || exit 1
