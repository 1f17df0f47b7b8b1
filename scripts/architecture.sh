# Builds for arm64 on an amd64 machine. Part of common.sh.
# shellcheck shell=bash disable=SC2154

# architecture_of PROGRAM: Debian's name for it, or nothing if Daymark is not packaged for it.
architecture_of() {
    case $(LC_ALL=C readelf --file-header "$1" 2>/dev/null) in
    *X86-64*) echo amd64 ;;
    *AArch64*) echo arm64 ;;
    esac
}

# use_architecture NAME: sets $architecture to NAME or, if that is empty, to this machine's, and $target to Rust's name
# for it. For another architecture than this machine's, sets $is_cross, and installs its compilers, its libraries and an
# emulator, in which packaging asks the program for its manual page.
# shellcheck disable=SC2034
use_architecture() {
    local native
    native=$(dpkg --print-architecture) || fail "packaging needs Debian: use a Debian 12 container"
    architecture=${1:-$native} is_cross=''
    case $architecture in
    amd64) target=x86_64-unknown-linux-gnu ;;
    arm64) target=aarch64-unknown-linux-gnu ;;
    *) fail "the architecture is \"$architecture\": it must be \"amd64\" or \"arm64\"" ;;
    esac
    [ "$architecture" != "$native" ] || return 0
    [ "$native" = amd64 ] || fail "a build for $architecture needs a machine with that architecture"
    is_cross=yes
    (cd "$scripts_dir" && install_toolchain)
    if ! dpkg --print-foreign-architectures | grep -qx arm64; then
        dpkg --add-architecture arm64 2>/dev/null || sudo -n dpkg --add-architecture arm64 2>/dev/null ||
            fail "neither root nor sudo without a password. Run: dpkg --add-architecture arm64"
    fi
    # The compiler has its own copies of these libraries, but they get no security updates, so they are not shipped.
    install_packages g++-aarch64-linux-gnu qemu-user libc6:arm64 libstdc++6:arm64
    (cd "$scripts_dir" && { [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" </dev/null; }) ||
        fail "Rust's library for $target is needed: run 'rustup target add $target'"
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
}

# cross_build_program: builds for the $target of another architecture, and sets $program. RocksDB and jemalloc are
# compiled, because the prebuilt ones are this machine's.
# shellcheck disable=SC2034
cross_build_program() {
    local dir=${CARGO_TARGET_DIR%/}-${target%%-*}
    CARGO_TARGET_DIR=$dir build_without_prebuilt "$(realpath "$scripts_dir/..")"
    program=$dir/$target/release/daymark
}

# build_without_prebuilt CHECKOUT: Cargo reads the configuration of its working directory. So it runs beside a copy that
# has no local.toml, which names the prebuilt libraries.
build_without_prebuilt() (
    install -D -m 644 -t "$CARGO_TARGET_DIR/.cargo" "$1/.cargo/config.toml"
    install -m 644 -t "$CARGO_TARGET_DIR" "$1/rust-toolchain.toml"
    cd "$CARGO_TARGET_DIR" || exit
    unset CC CXX "${!ROCKSDB_@}" JEMALLOC_OVERRIDE
    claim_target_dir --target "$target"
    build_program --manifest-path "$1/Cargo.toml" --target "$target"
)
