#!/usr/bin/env bash
# Checks the code of every language, tests included, and builds the documentation. Fails on any finding. Installs the
# tools, pinned.
#   scripts/lint.sh [CHECK...]    of: shell python javascript go workflows manifests dependencies suites links rust documentation
#   scripts/lint.sh advisories    known vulnerabilities of crates; runs only if named, because it needs github.com
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. scripts/common.sh

lint_dir="$tools_dir/lint"
python_tools=scripts/lint-requirements.txt
javascript_tool=oxlint@1.101.0

# sources PATTERN: the files with such a name, without hidden directories and what was built.
sources() { find . \( -path './.?*' -o -path ./target -o -name node_modules \) -prune -o -type f -name "$1" -print; }

# once DIR WHAT COMMAND...: runs the command that fills DIR, unless it was filled with WHAT before.
once() {
    local dir=$1 what=$2
    shift 2
    [ "$(cat "$dir/installed" 2>/dev/null)" = "$what" ] && return 0
    rm -rf "$dir"
    mkdir -p "$dir"
    "$@" </dev/null >&2
    printf '%s\n' "$what" >"$dir/installed"
}

check_shell() {
    install_packages shellcheck
    # "A && B || fail" is meant as it is written: either may fail.
    sources '*.sh' | xargs shellcheck --external-sources --exclude=SC2015 .ci/run scripts/{package,release,release-assets,rustc-release,setup} \
        tests/fuzz/rustc-fuzz packaging/debian/{postinst,prerm,postrm} packaging/archive/daymark-portable
}

check_python() {
    require_python
    once "$lint_dir/python" "$(python3 --version; cat "$python_tools")" \
        run_pip install --target "$lint_dir/python" -r "$python_tools"
    "$lint_dir/python/bin/ruff" check --no-cache .
    PYTHONPATH="$lint_dir/python" python3 -m mypy --cache-dir "$lint_dir/mypy-cache" .
}

check_javascript() {
    require_node
    once "$lint_dir/javascript" "$javascript_tool" npm install --no-save --no-package-lock --ignore-scripts --no-audit \
        --no-fund --loglevel=error --prefix "$lint_dir/javascript" "$javascript_tool"
    "$lint_dir/javascript/node_modules/.bin/oxlint" --deny-warnings .
}

check_go() {
    local go module unformatted
    install_go
    unformatted=$(sources '*.go' | xargs "$("$go" env GOROOT)/bin/gofmt" -l)
    [ -z "$unformatted" ] || fail "run gofmt -w on ${unformatted//$'\n'/ }"
    # Those for Kubernetes are compiled in a copy of its module, where vet would go through most of Kubernetes.
    for module in consumers/go tests/clients/go tests/tools/mixes tests/tools/robustness; do
        # Compiled as the tests need it, so that it is compiled once.
        (cd "$module" && "$go" vet -mod=readonly -trimpath ./...)
    done
    mkdir -p "$lint_dir/stubs"
    consumers/go/generate.sh "$lint_dir/stubs"
    diff -r {"$lint_dir/stubs",consumers/go}/daymarkpb || fail "the Go stubs are stale: run consumers/go/generate.sh"
}

check_workflows() {
    local dir=$tools_dir/actionlint-1.7.12
    install_packages shellcheck
    install_conda "$dir" 'take bin/actionlint' \
        actionlint=1.7.12=h8bc977c_0@1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209
    "$dir/bin/actionlint" .github/workflows/*.yml
}

cargo_deny() {
    local dir=$tools_dir/cargo-deny-0.19.0
    install_conda "$dir" 'take bin/cargo-deny' \
        cargo-deny=0.19.0=hb17b654_0@2fde7b941f0dbffabd1bbf73bd28bc7f68b122b3aa096fb8da26feca76000ce8
    "$dir/bin/cargo-deny" --locked "$@"
}

check_dependencies() {
    cargo_deny check licenses sources
    cargo_deny --manifest-path tests/loom/Cargo.toml check --config deny.toml --allow license-not-encountered licenses sources
    # Tests may use any crate.
    cargo_deny --exclude-dev check --hide-inclusion-graph bans
}

check_advisories() { cargo_deny check advisories; }

# Each crate that may be published can be packaged, with its metadata, its README and its licence.
check_manifests() {
    local log crate file
    rm -rf "$lint_dir/crates"
    log=$(cargo package --locked --workspace --exclude daymark-tests --exclude daymark-simulation \
        --exclude daymark-system-tests --exclude daymark-test-support --exclude daymark-fuzz \
        --no-verify --allow-dirty --target-dir "$lint_dir/crates" 2>&1) || fail "$log"
    # The project has no address that a manifest could name.
    ! grep 'manifest has no' <<<"$log" | grep -v 'has no documentation, homepage or repository' ||
        fail "a manifest lacks metadata: see the output of cargo package"
    for crate in "$lint_dir"/crates/package/*.crate; do
        for file in README.md LICENSE; do
            tar -tf "$crate" "$(basename "$crate" .crate)/$file" >/dev/null || fail "${crate##*/} has no $file"
        done
    done
}

check_suites() { require_python && python3 -B -m harness.long.suites --check; }

# Links between the documents, and to their headings. Those to other sites are not checked.
check_links() {
    local dir=$tools_dir/lychee-0.23.0
    install_conda "$dir" 'take bin/lychee' \
        lychee=0.23.0=he64ecbb_0@0b1bc4b4a8fde5bf474f5b63c64fe356b3f47034f1d485fedd630b2d17de8fb5
    sources '*.md' | xargs "$dir/bin/lychee" --offline --include-fragments --no-progress
}

check_rust() {
    prepare_build
    # --all-targets would leave out the system tests.
    cargo clippy --locked --workspace --lib --bins --examples --benches --test '*' -- -D warnings
    # The workspace turns all features on. Users of the libraries and the fuzzers have fewer, and no RocksDB.
    cargo clippy --locked -p daymark-testing -- -D warnings
    cargo clippy --locked -p daymark-fuzz -- -D warnings
    cargo clippy --locked -p daymark-client --no-default-features -- -D warnings
    # It is outside the workspace, but includes sources of it.
    cargo fmt --manifest-path tests/loom/Cargo.toml --check
    cargo clippy --locked --manifest-path tests/loom/Cargo.toml --lib --test '*' -- -D warnings
}

check_documentation() {
    prepare_build
    RUSTDOCFLAGS='-D warnings' cargo doc --locked --workspace --no-deps
}

[ $# -gt 0 ] || set -- shell python javascript go workflows manifests dependencies suites links rust documentation
for check; do
    declare -F "check_$check" >/dev/null || fail "there is no check $check: the head of $0 lists them"
    stage "lints: $check" "check_$check"
done
