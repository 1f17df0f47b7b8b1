#!/usr/bin/env bash
# Builds a program that makes one put, with daymark-client and with etcd-client, each from an empty target directory.
# Prints the crates and the CPU time of each build, which has the dev profile and one job. Downloads are not measured.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
. scripts/common.sh

checkout=$PWD
etcd_client=$(sed -n 's/^etcd-client = { version = "\([^"]*\)".*/\1/p' tests/clients/rust/Cargo.toml)
[ -n "$etcd_client" ] || fail "tests/clients/rust/Cargo.toml names no version of etcd-client"
# etcd-client generates its messages when it is built.
install_packages protobuf-compiler libprotobuf-dev
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# measure LABEL LOCK_FILE DEPENDENCY PUT: the lock file gives the versions of the crates that it has.
measure() {
    local label=$1 program=$work/program crates TIMEFORMAT='%U %S'
    rm -rf "$program"
    mkdir -p "$program/src"
    cp "$2" rust-toolchain.toml "$program"
    cat >"$program/Cargo.toml" <<EOF
[package]
name = "put"
edition = "2024"

[dependencies]
$3
tokio = { version = "1", features = ["rt", "macros"] }
EOF
    cat >"$program/src/main.rs" <<EOF
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    $4.await?;
    Ok(())
}
EOF
    say "building with $label"
    (
        cd "$program"
        export CARGO_TARGET_DIR=$program/target CARGO_PROFILE_DEV_DEBUG=0 RUSTC_WRAPPER=
        cargo fetch --quiet
        { time cargo build --frozen --jobs 1 --color never 2>log; } 2>seconds || fail "$(cat log)"
    )
    # Without the program itself.
    crates=$(($(grep -c '^ *Compiling ' "$program/log") - 1))
    printf '%-30s %4d crates %5.0f s\n' "$label" "$crates" "$(awk '{ print $1 + $2 }' "$program/seconds")"
}

export LC_ALL=C
put='daymark_client::Client::new(daymark_client::Config::new(["127.0.0.1:2379"]))?.put("key", "value")'
measure "daymark-client" Cargo.lock "daymark-client = { path = '$checkout/client' }" "$put"
measure "daymark-client without tls" Cargo.lock \
    "daymark-client = { path = '$checkout/client', default-features = false }" "$put"
put='etcd_client::Client::connect(["127.0.0.1:2379"], None).await?.put("key", "value", None)'
for feature in tls-ring tls-aws-lc; do
    measure "etcd-client with $feature" tests/clients/rust/Cargo.lock \
        "etcd-client = { version = '$etcd_client', features = ['$feature'] }" "$put"
done
