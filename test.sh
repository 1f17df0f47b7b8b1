#!/usr/bin/env bash
# Installs what the tests need, builds them, runs them, and sums up. See docs/development/testing.md.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here"
. scripts/common.sh
exec </dev/null

usage() {
    cat <<'END'
./test.sh                                  the tests of the gate, the examples in the documentation, and the guard of cost
./test.sh --lints                          the same, with scripts/lint.sh beside the tests
./test.sh -p CRATE                         the tests of one crate; builds and installs only what they need
./test.sh -p CRATE FILTER [--no-capture]   those with FILTER in their name; arguments go to `cargo nextest run`
./test.sh --long [SUITE...]                the long level; see ./test.sh --long --help
END
}

command -v python3 >/dev/null || install_packages python3
[ "${1:-}" != --long ] || exec python3 -B tests/long/long.py "${@:2}"

crates=() selection=() targets=() arguments=() profile=gate lints='' suite='' is_captured=yes
while [ $# -gt 0 ]; do
    case $1 in
    -p | --package)
        [ $# -gt 1 ] || fail "$1 needs the name of a crate, such as daymark-storage"
        crates+=("$2") selection+=(-p "$2")
        shift
        ;;
    -p?* | --package=*) crate=${1#--package=} && set -- '' -p "${crate#-p}" "${@:2}" ;;
    --lib | --bins | --tests | --examples | --test=* | --bin=*) targets+=("$1") ;;
    --test | --bin)
        [ $# -gt 1 ] || fail "$1 needs the name of a target"
        targets+=("$1" "$2")
        shift
        ;;
    # So it is anyway.
    --workspace | --release | --locked) ;;
    # From tests/long/long.py: the filter of a suite, in the place of the gate's.
    --suite) suite=$2 profile=suite && shift ;;
    --lints) lints=yes ;;
    --long) fail "--long has to be the first argument: ./test.sh --long [SUITE...]" ;;
    -h | --help) usage && exit ;;
    --no-capture | --nocapture) profile=long is_captured='' arguments+=("$1") ;;
    *) arguments+=("$1") ;;
    esac
    shift
done
# See tests/features.
if [ ${#crates[@]} -gt 0 ]; then selection+=(-p daymark-features); else selection=(--workspace); fi
selection+=(--release --locked)

# is_tested CRATE
is_tested() { [ ${#crates[@]} -eq 0 ] || [[ " ${crates[*]} " == *" $1 "* ]]; }

runs_the_program() { is_tested daymark-tests || is_tested daymark-client; }

# has_library: whether one of the tested crates has a library, without which Cargo refuses to look for doctests.
has_library() { ! [[ ${crates[*]} =~ ^(daymark-(simulation|server) ?)+$ ]]; }

install_tools() {
    if is_tested daymark-tests; then
        tests/tools/install.sh
    elif is_tested daymark-client; then
        tests/tools/install.sh etcd
    fi
}

# build: also lists the tests. nextest runs them by these lists, so that it never waits for a Cargo that lints.
build() {
    if [ ${#crates[@]} -eq 0 ]; then
        build_workspace --bins --examples --tests
    elif runs_the_program; then
        build_workspace --bins --examples
    fi
    "$nextest" nextest list "${selection[@]}" "${targets[@]}" --list-type binaries-only --message-format json \
        >"$work/programs.json"
    cargo metadata --locked --format-version 1 >"$work/metadata.json"
    nextest_of_level list --message-format json >"$work/list.json"
}

# nextest_of_level COMMAND ARGUMENT...
nextest_of_level() {
    "$nextest" nextest "$1" --binaries-metadata "$work/programs.json" --cargo-metadata "$work/metadata.json" \
        --profile "$profile" --tool-config-file "daymark:$work/level.toml" "${@:2}"
}

run_tests() {
    if [ -n "$is_captured" ]; then
        nextest_of_level run "${arguments[@]}"
    else
        # Output that is not captured is not in the report.
        nextest_of_level run "${arguments[@]}" 2>&1 | tee "$work/output.log"
    fi
}

# program_checksum: of the program that the tests start, if they do. Checkouts that share a target directory share it.
program_checksum() { ! runs_the_program || cksum <"$CARGO_TARGET_DIR/release/daymark"; }

run_doctests() { cargo test "${selection[@]}" --doc --no-fail-fast 2>&1 | tee "$work/doctests.log"; }

run_guard() { benches/scripts/guard.py 2>&1 | tee "$work/guard.log"; }

# check NAME COMMAND...: a stage whose failure does not end the run. The summary learns how it ended.
check() {
    local status=0 began=$SECONDS
    stage "$@" || status=$?
    echo "$status $((SECONDS - began)) $1" >>"$work/stages.txt"
}

# begin NAME COMMAND...: a stage that runs beside the next ones. It has a process group, by which it can be stopped.
begin() {
    say "$1: beside the next stage"
    set -m
    (
        set +m
        # shellcheck disable=SC2034  # The trap uses it.
        beside_began=$SECONDS beside_took=$work/$1.seconds
        trap 'echo "$((SECONDS - beside_began))" >"$beside_took"' EXIT
        stage "$@"
    ) &>"$work/$1.log" &
    beside[$1]=$!
    set +m
}

# finish NAME: shows the output of a stage that has begun, and waits for its end. The summary learns how it ended.
finish() {
    local status=0
    tail --pid "${beside[$1]}" -s 0.1 -n +1 -f "$work/$1.log" >&2
    wait "${beside[$1]}" || status=$?
    unset "beside[$1]"
    echo "$status $(cat "$work/$1.seconds" 2>/dev/null || echo 0) $1" >>"$work/stages.txt"
}

clean_up() {
    local pid
    for pid in "${beside[@]}"; do kill -- "-$pid" 2>/dev/null && wait "$pid" || true; done
    rm -rf "$work"
}

declare -A beside=()
work=$(mktemp -d)
trap clean_up EXIT
# The runner repeats no test.
unset NEXTEST_RETRIES
# For what several tests need and only the first one has to make.
export DAYMARK_SHARED_DIR=$work
level=${suite:-$(python3 -B tests/long/long.py --gate-filter)}
# Without a store, nextest writes its report into the checkout. It ignores a filter that is given here to its default profile.
printf "[store]\ndir = '%s'\n[profile.%s]\ndefault-filter = '''%s'''\n" "$work" "$profile" "$level" >"$work/level.toml"

prepare_build
install_nextest
begin tools install_tools
began=$SECONDS
stage build build
echo "0 $((SECONDS - began)) build" >>"$work/stages.txt"
finish tools
grep -q '^0 .* tools$' "$work/stages.txt" || fail "the tools of the tests could not be installed"
# Most tests wait most of the time. The lints get only the CPU time that the tests leave.
[ -z "$lints" ] || begin lints chrt --idle 0 scripts/lint.sh
program=$(program_checksum)
check tests run_tests
[ "$program" = "$(program_checksum)" ] ||
    fail "another build has replaced the program during the tests: give each checkout its own CARGO_TARGET_DIR"
[ -z "$lints" ] || finish lints
if [ -z "${targets[*]}${arguments[*]}$suite" ]; then
    ! has_library || check doctests run_doctests
    [ ${#crates[@]} -gt 0 ] || check memcheck tests/runner/memcheck.sh
    [ ${#crates[@]} -gt 0 ] || check guard run_guard
fi
echo "0 $SECONDS all" >>"$work/stages.txt"
[ ${#crates[@]} -gt 0 ] || python3 -B tests/long/long.py --refuse-if-due 2>"$work/due.txt" || true
# For whoever wants the time or the output of each test.
cp "$work/$profile/junit.xml" "$CARGO_TARGET_DIR/" 2>/dev/null || true
python3 -B tests/runner/summary.py "$work/$profile/junit.xml" "$work"
