#!/usr/bin/env bash
# Checks with cargo-semver-checks that the public crates break no program that compiles against the last release.
# Only the generated protobuf types may gain fields and variants.
# Needs a clone with that commit. The first run compiles the tool and documents the release; later runs reuse both.
# With --no-run, it stops after that.
set -euo pipefail
cd "$(dirname "$0")/../.."
# shellcheck source=scripts/common.sh
. scripts/common.sh

release=bef8fa54ddf23d2792e603a2c9196171d745fe53 # 0.7.0
crates=(daymark-api daymark-client daymark-testing)
# It must support the rustdoc JSON format of the toolchain in rust-toolchain.toml.
tool_version=0.52.0
tool_dir=$tools_dir/cargo-semver-checks-$tool_version
cache=$tools_dir/semver

# Unoptimised, because optimising its 340 crates would take longer than many runs.
install_tool() {
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
        cargo install --locked --force --root "$tool_dir" --target-dir "$work/tool" "cargo-semver-checks@$tool_version"
}

# document WORKSPACE DIR: creates DIR with the rustdoc JSON of the public crates.
document() {
    # Both sides share one target directory. It is not the usual one, where RUSTC_BOOTSTRAP would cause a full rebuild.
    rm -rf "$cache/target/doc" "$2"
    RUSTC_BOOTSTRAP=1 \
        RUSTDOCFLAGS='-Z unstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow' \
        cargo doc --locked --no-deps --lib --manifest-path "$1/Cargo.toml" --target-dir "$cache/target" "${crates[@]/#/--package=}"
    mv -T "$cache/target/doc" "$2"
}

document_release() {
    mkdir "$work/release"
    git archive "$release" | tar -x -C "$work/release"
    # With the current profiles, so that the dependencies are compiled once for both sides.
    {
        git show "$release:Cargo.toml" | awk '/^\[/ { is_profile = /^\[profile/ } !is_profile'
        awk '/^\[/ { is_profile = /^\[profile/ } is_profile' Cargo.toml
    } >"$work/release/Cargo.toml"
    document "$work/release" "$baseline"
}

# with_growing_messages FILE: prints the rustdoc JSON with each generated struct and enum marked as non-exhaustive.
with_growing_messages() {
    python3 -c '
import json, sys
crate = json.load(sys.stdin)
for item in crate["index"].values():
    is_generated = item["span"] and "/generated/" in item["span"]["filename"]
    if is_generated and item["inner"].keys() & {"struct", "enum"}:
        item["attrs"].append("non_exhaustive")
json.dump(crate, sys.stdout)' <"$1"
}

[[ $# -eq 0 || $* == --no-run ]] || fail "usage: tests/semver/check.sh [--no-run]"
install_toolchain
baseline=$cache/${release::7}-rust-$(rustc --version | cut -d ' ' -f 2)
has_files "$baseline" || git cat-file -e "$release^{commit}" 2>/dev/null ||
    fail "commit $release is missing: run this in a full clone, or run 'git fetch --unshallow'"

mkdir -p "$cache"
exec 9>"$cache/lock" </dev/null
flock 9
work=$(mktemp -d "$cache/work.XXXXXX")
trap 'rm -rf "$work"' EXIT

[ -x "$tool_dir/bin/cargo-semver-checks" ] || stage "compiling cargo-semver-checks $tool_version" install_tool
has_files "$baseline" || stage "documenting the last release" document_release
[ $# -eq 0 ] || exit 0
stage "documenting this checkout" document . "$work/current"

failed=()
for crate in "${crates[@]}"; do
    say "checking $crate"
    json=${crate//-/_}.json
    with_growing_messages "$baseline/$json" >"$work/released.json"
    with_growing_messages "$work/current/$json" >"$work/current.json"
    # By Cargo's rules, a step from 0.4 to 0.5 is a major release, which may break anything.
    # Unoptimised code needs larger stacks.
    RUST_MIN_STACK=$((64 << 20)) "$tool_dir/bin/cargo-semver-checks" semver-checks --release-type minor \
        --baseline-rustdoc "$work/released.json" --current-rustdoc "$work/current.json" || failed+=("$crate")
done
[ ${#failed[@]} -eq 0 ] || fail "the compatibility check failed for ${failed[*]}"
