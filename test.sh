#!/usr/bin/env bash
# Installs what the tests need, builds them, runs them, and sums up. See docs/testing.md.
#   ./test.sh                                  every test, the examples in the documentation, and the guard of cost
#   ./test.sh -p CRATE                         the tests of one crate; builds and installs only what they need
#   ./test.sh -p CRATE FILTER [--no-capture]   those with FILTER in their name; arguments go to `cargo nextest run`
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here"
. scripts/common.sh
exec </dev/null

crates=() selection=() arguments=() profile=default
while [ $# -gt 0 ]; do
    case $1 in
    -p | --package)
        [ $# -gt 1 ] || fail "$1 needs the name of a crate, such as daymark-storage"
        crates+=("$2") selection+=(-p "$2")
        shift
        ;;
    --no-capture | --nocapture) profile=long arguments+=("$1") ;;
    *) arguments+=("$1") ;;
    esac
    shift
done
[ ${#crates[@]} -gt 0 ] && selection+=(-p daymark-features) || selection=(--workspace)
selection+=(--release --locked)

# is_tested CRATE
is_tested() { [ ${#crates[@]} -eq 0 ] || [[ " ${crates[*]} " == *" $1 "* ]]; }

install_tools() {
    command -v python3 >/dev/null || install_packages python3
    install_nextest
    if is_tested daymark-tests; then
        scripts/install-test-tools.sh
    elif is_tested daymark-client; then
        scripts/install-test-tools.sh etcd
    fi
}

build() {
    if [ ${#crates[@]} -eq 0 ]; then
        # In one call, so that every crate is compiled with one set of features.
        build_workspace --bins --examples --tests
    elif is_tested daymark-tests || is_tested daymark-client; then
        # Their tests run the program. With the examples, its libraries have the same features as in a run of all tests.
        build_workspace --bins --examples
    fi
}

run_tests() {
    # Else nextest writes its report into the checkout.
    printf '[store]\ndir = "%s"\n' "$reports" >"$work/store.toml"
    local run=("$nextest" nextest run "${selection[@]}" --profile "$profile" --tool-config-file "daymark:$work/store.toml")
    if [ "$profile" = long ]; then
        # Output that is not captured is not in the report.
        "${run[@]}" "${arguments[@]}" 2>&1 | tee "$work/output.log"
    else
        "${run[@]}" "${arguments[@]}"
    fi
}

list_tests() { "$nextest" nextest list "${selection[@]}" --message-format json >"$work/list.json"; }

run_doctests() { cargo test "${selection[@]}" --doc --no-fail-fast 2>&1 | tee "$work/doctests.log"; }

# check NAME COMMAND...: a stage whose failure does not end the run. The summary learns how it ended.
check() {
    local status=0
    stage "$@" || status=$?
    echo "$status $1" >>"$work/stages.txt"
}

# has_library: whether one of the tested crates has a library, without which Cargo refuses to look for doctests.
has_library() { ! [ "${crates[*]}" = daymark-simulation ]; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
reports=$CARGO_TARGET_DIR/nextest
rm -f "$reports/$profile/junit.xml"
# For what several tests need and only the first one has to make.
export DAYMARK_SHARED_DIR=$work

prepare_build
# Before the tools: the released program is among them, and finds RocksDB compiled.
stage build build
stage tools install_tools
stage "list of tests" list_tests
check tests run_tests
if [ ${#arguments[@]} -eq 0 ]; then
    ! has_library || check doctests run_doctests
    [ ${#crates[@]} -gt 0 ] || check memcheck scripts/memcheck.sh
    [ ${#crates[@]} -gt 0 ] || check guard scripts/guard.py
fi
python3 -B scripts/test-summary.py "$reports/$profile/junit.xml" "$work"
