#!/usr/bin/env bash
# Builds the tests of one level, runs them, and prints a summary. See docs/development/testing.md.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
. scripts/common.sh
exec </dev/null

usage() {
    cat <<'END'
./test.sh [FILTER]            the quick tests, the same set as `cargo test --workspace`; they need no root
./test.sh -p CRATE [FILTER]   the quick tests of one crate
./test.sh --system [FILTER]   the system tests, which need root and install programs of other projects
./test.sh --long ...          the long suites; see ./test.sh --long --help

  --no-run       only build
  --release      run the quick tests optimised, and at their full sizes
  --no-capture   run one test at a time, and show its output

Other arguments go to `cargo nextest run`.
END
}

if [ "${1:-}" = --long ]; then
    require_python
    exec python3 -B -m harness.long.suites "${@:2}"
fi

crates=() targets=() arguments=() level=quick profile='' filter='' cargo_profile=dev is_captured=yes is_run=yes
while [ $# -gt 0 ]; do
    case $1 in
    -p | --package)
        [ $# -gt 1 ] || fail "$1 needs the name of a crate, such as daymark-storage"
        [ "$2" != daymark-system-tests ] || fail "run the system tests with ./test.sh --system"
        crates+=("$2")
        shift
        ;;
    -p?* | --package=*) crate=${1#--package=} && set -- '' -p "${crate#-p}" "${@:2}" ;;
    --lib | --bins | --tests | --examples | --test=* | --bin=*) targets+=("$1") ;;
    --test | --bin)
        [ $# -gt 1 ] || fail "$1 needs the name of a target"
        targets+=("$1" "$2")
        shift
        ;;
    # These are the defaults.
    --workspace | --locked) ;;
    --system) level=system cargo_profile=release ;;
    --release) cargo_profile=release ;;
    --no-run) is_run='' ;;
    # From harness/long/suites.py: the filter of a suite, instead of that of CI.
    --suite) filter=${2:?--suite needs a filter} profile=${profile:-suite} && shift ;;
    --long) fail "--long has to be the first argument: ./test.sh --long [SUITE...]" ;;
    --lints) fail "run the lints with scripts/lint.sh, or with all other checks with .ci/run" ;;
    -h | --help) usage && exit ;;
    --no-capture | --nocapture) profile=unlimited is_captured='' arguments+=("$1") ;;
    *) arguments+=("$1") ;;
    esac
    shift
done
[ "$level" = quick ] || [ -z "${crates[*]}${targets[*]}" ] || fail "--system takes a filter, but no crates or targets"
profile=${profile:-$level}
program=$CARGO_TARGET_DIR/${cargo_profile/dev/debug}/daymark

require_python
prepare_build
# $selection and $targets say what is tested, and $programs what the tests start.
selection=(--workspace) programs=(--bins)
if [ "$level" = system ]; then
    # These crates ask for the same features as ./run.sh does, so its build is reused. tests/tests/shell.rs checks that.
    selection=(--package=daymark-{server,client,tests,simulation,system-tests})
    targets=(--test system --test simulation) programs=(--bins --examples)
    filter=${filter:-$(python3 -B -m harness.long.suites --ci-filter)}
    export DAYMARK_TIME_LIMITS=1
elif [[ " ${crates[*]} " == *" daymark-tests "* ]]; then
    # Its tests start the program, which is in another crate.
    filter="none()$(printf ' | package(=%s)' "${crates[@]}")"
elif [ ${#crates[@]} -gt 0 ]; then
    selection=("${crates[@]/#/--package=}") programs=()
fi

# nextest_of_level COMMAND ARGUMENT...: uses the binaries that were built, so that editing during a run changes nothing.
nextest_of_level() {
    "$nextest" nextest "$1" --binaries-metadata "$work/binaries.json" --cargo-metadata "$work/metadata.json" \
        --profile "$profile" --tool-config-file "daymark:$work/level.toml" "${@:2}"
}

list_tests() {
    "$nextest" nextest list --locked --cargo-profile "$cargo_profile" "${selection[@]}" "${targets[@]:---tests}" \
        --list-type binaries-only --message-format json >"$work/binaries.json"
    cargo metadata --locked --format-version 1 >"$work/metadata.json"
    # Without a store, nextest writes its report into the checkout.
    printf "[store]\ndir = %s\n[profile.%s]\ndefault-filter = '''%s'''\n" \
        "$(toml_string "$work")" "$profile" "${filter:-all()}" >"$work/level.toml"
    nextest_of_level list --message-format json >"$work/list.json"
}

run_tests() {
    if [ -n "$is_captured" ]; then
        nextest_of_level run "${arguments[@]}"
    else
        # Output that is not captured is not in the report.
        nextest_of_level run "${arguments[@]}" 2>&1 | tee "$work/output.log"
    fi
}

cargo_test() { cargo test --locked --profile "$cargo_profile" "${selection[@]}" --no-fail-fast "$@"; }

run_doctests() { cargo_test --doc 2>&1 | tee "$work/doctests.log"; }

# has_library: whether one of the tested crates has a library, without which Cargo refuses to look for doctests.
has_library() { ! [[ ${crates[*]} =~ ^(daymark-(simulation|server) ?)+$ ]]; }

# program_checksum: checkouts that share a target directory also share the program that the tests start.
program_checksum() { [ ${#programs[@]} -eq 0 ] || cksum <"$program"; }

# check NAME COMMAND...: a stage whose failure does not end the run, but is reported in the summary.
check() {
    local status=0 began=$SECONDS
    stage "$@" || status=$?
    echo "$status $((SECONDS - began)) $1" >>"$work/stages.txt"
}

install_tools() { [ "$level" = quick ] || stage tools tests/tools/install.sh ci </dev/null; }

# Downloads and linking leave cores idle, so these two run side by side. In a pipeline, Ctrl-C stops both.
build --profile "$cargo_profile" "${selection[@]}" "${programs[@]}" "${targets[@]:---tests}" >&2 | install_tools || {
    status=${PIPESTATUS[0]}
    [ "$status" -ne 0 ] || fail "the tools of the system tests could not be installed, for the reason above"
    say "the build failed, for the reason above"
    exit "$status"
}
[ -n "$is_run" ] || exit 0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if ! (install_nextest); then
    [ "$level" = quick ] || exit 1
    say "cargo-nextest is not available, for the reason above: running the same tests with cargo test, which takes longer"
    [[ " ${arguments[*]} " != *' -'* && -z $filter ]] || fail "these arguments need cargo-nextest; call cargo test directly"
    cargo_test "${targets[@]}" -- "${arguments[@]}" | tee "$work/output.log"
    grep -q '^test result: ok. [1-9]' "$work/output.log" || fail "no test ran"
    exit
fi
install_nextest

# The runner retries no test.
unset NEXTEST_RETRIES
# For files that several tests need and only the first one has to make.
export DAYMARK_SHARED_DIR=$work
list_tests
echo "0 $SECONDS build" >>"$work/stages.txt"
checksum=$(program_checksum)
check tests run_tests
[ "$checksum" = "$(program_checksum)" ] ||
    fail "another build has replaced the program during the tests: give each checkout its own CARGO_TARGET_DIR"
if [ -z "${targets[*]}${arguments[*]}$filter" ] && has_library; then check doctests run_doctests; fi
echo "0 $SECONDS all" >>"$work/stages.txt"
# It has the time and the output of each test.
cp "$work/$profile/junit.xml" "$CARGO_TARGET_DIR/junit-$level.xml" 2>/dev/null || true
python3 -B -m harness.summary "$work/$profile/junit.xml" "$work"
