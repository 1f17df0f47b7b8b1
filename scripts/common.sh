# What run.sh and test.sh share: installing what is missing, and where the build goes. Sourced, not run.
# shellcheck shell=bash

# Before anything else, because the lines below need GNU's tools and a recent bash.
if [ "$(uname -s)" != Linux ]; then
    echo "error: Daymark builds and runs on Linux only, and this is $(uname -s). Use a Linux container or virtual machine." >&2
    exit 1
fi

CARGO_TARGET_DIR=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/daymark-target}")
export CARGO_TARGET_DIR
export PATH="$HOME/.cargo/bin:$PATH"
tools_dir=$(realpath -m "${DAYMARK_TOOLS_DIR:-$HOME/.cache/daymark-tools}")
# Tests run in the directories of their crates, where a relative path would name another place.
export DAYMARK_TOOLS_DIR=$tools_dir
for path_variable in DAYMARK_FUZZ_DIR DAYMARK_PICTURES; do
    [ -z "${!path_variable:-}" ] || export "$path_variable=$(realpath -m "${!path_variable}")"
done
# Bash goes on after Ctrl-C if the running program turns it into an ordinary failure, as pip does.
[[ $- == *i* ]] || trap 'exit 130' INT
scripts_dir=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
# shellcheck source=scripts/conda.sh
. "$scripts_dir/conda.sh"
# shellcheck source=scripts/prebuilt.sh
. "$scripts_dir/prebuilt.sh"
# shellcheck source=scripts/architecture.sh
. "$scripts_dir/architecture.sh"

say() { printf '==> %s\n' "$*" >&2; }

fail() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}

# duration SECONDS
duration() { echo "$(($1 / 60)) min $(($1 % 60)) s"; }

# stage NAME COMMAND...: runs the command, and says how long it took.
stage() {
    local stage_name=$1 stage_began=$SECONDS
    shift
    say "$stage_name"
    # Not before "||", where a function would go on after a command of it has failed.
    "$@"
    local status=$?
    say "$stage_name took $(duration $((SECONDS - stage_began)))"
    return "$status"
}

# has_package PACKAGE: whether the machine has what we use of that Debian package, however it was installed.
has_package() {
    local programs program
    [[ $(dpkg-query -W -f '${Status}' "$1" 2>/dev/null) != *'ok installed' ]] || return 0
    case $1 in
    ca-certificates) [ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] || [ -s /etc/ssl/ca-bundle.pem ]; return ;;
    libclang-dev) has_libclang ''; return ;;
    libprotobuf-dev) [ -f /usr/include/google/protobuf/descriptor.proto ]; return ;;
    python3-pip) python3 -c 'import pip' 2>/dev/null; return ;;
    binutils) programs='ar readelf strip' ;;
    dpkg-dev) programs=dpkg-shlibdeps ;;
    e2fsprogs) programs=mkfs.ext4 ;;
    etcd-client) programs=/usr/bin/etcdctl ;;
    g++) programs=c++ ;;
    iproute2) programs=ip ;;
    nodejs) programs=node ;;
    protobuf-compiler) programs=protoc ;;
    util-linux) programs='flock unshare' ;;
    xz-utils) programs=xz ;;
    *) programs=$1 ;;
    esac
    for program in $programs; do command -v "$program" >/dev/null || return 1; done
}

# install_packages PACKAGE...: installs the missing ones with apt. On a system without apt, names them instead.
install_packages() {
    local missing=() package
    for package in "$@"; do
        has_package "$package" || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return 0
    command -v apt-get >/dev/null ||
        fail "missing: ${missing[*]}. These are Debian's package names: install your system's equivalents, and start again."
    local sudo=()
    if [ "$(id -u)" -ne 0 ]; then
        command -v sudo >/dev/null && sudo -n true 2>/dev/null && sudo=(sudo -n) ||
            fail "missing packages, and neither root nor sudo without a password. Run: apt-get install ${missing[*]}"
    fi
    say "installing ${missing[*]}"
    # A failed update is no reason to stop when the package lists are already there.
    "${sudo[@]}" apt-get update -q </dev/null >&2 || say "apt-get update failed; going on with the lists that are there"
    # Another script may be installing, too.
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -o DPkg::Lock::Timeout=1200 \
        install -q -y --no-install-recommends "${missing[@]}" </dev/null >&2 ||
        fail "apt-get install ${missing[*]} failed"
}

# unpack_debian_package NAME=VERSION DIR [SHA256]: puts the files of a package into DIR without installing it. Needs no root.
unpack_debian_package() (
    download=$(mktemp -d) && cd "$download" && mkdir -p lists/partial cache || exit 1
    trap 'rm -rf "$download"' EXIT
    exec </dev/null >&2
    # Container images come without package lists, and only root may update those of the system.
    own=(-qq -o "Dir::State::Lists=$download/lists" -o "Dir::Cache=$download/cache" -o APT::Sandbox::User=root)
    apt-get -qq download "$1" 2>/dev/null || { apt-get "${own[@]}" update; apt-get "${own[@]}" download "$1"; } || exit 1
    [ -z "${3:-}" ] || [[ $(sha256sum ./*.deb) == "$3 "* ]] || fail "$1 has a wrong checksum"
    dpkg-deb -x ./*.deb "$2"
)

# run_pip COMMAND ARGUMENT...: only the named packages. They go into directories of our own, so settings that protect the
# system's Python do not apply.
run_pip() {
    python3 -m pip --version >/dev/null 2>&1 || install_packages ca-certificates python3-pip
    PIP_REQUIRE_VIRTUALENV=false PIP_USER=false PIP_ROOT_USER_ACTION=ignore \
        python3 -m pip "$1" -q --no-deps --disable-pip-version-check "${@:2}" </dev/null >&2
}

# libclang in any version serves RocksDB's bindings. libclang-cpp, which other packages bring, is another library.
# Looked for where the build of the bindings looks, below ROOT, which is empty but in tests.
has_libclang() {
    local root=${1:-} named directory found
    # Whoever has set that knows better where it is.
    [ -z "${LIBCLANG_PATH:-}" ] || return 0
    named=$("${LLVM_CONFIG_PATH:-llvm-config}" --libdir 2>/dev/null) || named=/usr/lib
    found=$(for directory in "$named" '/usr/lib*' '/usr/lib*/*' '/usr/lib*/*/*' \
        '/usr/local/lib*' '/usr/local/lib*/*' '/usr/local/lib*/*/*' '/usr/local/llvm*/lib*'; do
        compgen -G "$root$directory/libclang[.-]*so*"
    done) || true
    grep -qv '/libclang-cpp' <<<"${found:-/libclang-cpp}"
}

# install_toolchain: Rust as pinned in rust-toolchain.toml, a C++ compiler, libclang, and Python for the scripts.
install_toolchain() {
    local packages=(g++ make libclang-dev python3)
    command -v rustup >/dev/null || command -v cargo >/dev/null || packages+=(curl ca-certificates)
    install_packages "${packages[@]}"
    if ! command -v rustup >/dev/null && ! command -v cargo >/dev/null; then
        # Debian 12's own Rust is too old, and it has no rustup package.
        say "installing rustup into ~/.cargo"
        curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs |
            sh -s -- -y --no-modify-path --profile minimal --default-toolchain none >&2 ||
            fail "rustup could not be installed. Install Rust from https://rustup.rs and start again."
    fi
    # rustup reads rust-toolchain.toml here and fetches that toolchain if it is missing.
    cargo --version >&2 </dev/null || fail "the toolchain of rust-toolchain.toml is not there: run 'rustup toolchain install'"
}

# prepare_build: the toolchain, and the prebuilt libraries if there are any for this machine.
prepare_build() {
    (cd "$scripts_dir" && install_toolchain)
    use_prebuilt_rocksdb
    use_prebuilt_jemalloc
    configure_cargo
    claim_target_dir
}

# target_owner: the checkout that last built into the target directory, if there was one.
target_owner() { cat "$CARGO_TARGET_DIR/built-from" 2>/dev/null || true; }

# claim_target_dir [--target TARGET]: Cargo compares only the times of files, so it would take another checkout's more recent build of
# our crates for this one's. Those are compiled again; the libraries are kept.
claim_target_dir() {
    local checkout owner profile
    checkout=$(realpath "$scripts_dir/..") owner=$(target_owner)
    [ "$owner" != "$checkout" ] || return 0
    # Cargo cleans no directory without this tag, and writes it only into one that it has created itself.
    mkdir -p "$CARGO_TARGET_DIR" && echo 'Signature: 8a477f597d28d172789f06886806bc55' >"$CARGO_TARGET_DIR/CACHEDIR.TAG"
    if [ -n "$owner" ]; then
        for profile in dev release; do
            (cd "$checkout" && cargo clean --quiet --workspace --profile "$profile" --target-dir "$CARGO_TARGET_DIR" "$@" </dev/null) ||
                fail "the build of $owner could not be removed from $CARGO_TARGET_DIR"
        done
        # Plain Cargo does not ask who owns the directory, so in that checkout it goes back to ./target.
        [ ! -w "$owner/.cargo/local.toml" ] || sed -i '/^build\.target-dir = /d' "$owner/.cargo/local.toml"
    fi
    echo "$checkout" >"$CARGO_TARGET_DIR/built-from"
}

# toml_string TEXT
toml_string() {
    local text=${1//\\/\\\\}
    printf '"%s"' "${text//\"/\\\"}"
}

# configure_cargo: gives plain Cargo in this checkout the same target directory and libraries as the scripts have.
configure_cargo() {
    local file=$scripts_dir/../.cargo/local.toml settings name
    settings=$(
        echo "# Written by scripts/setup, ./run.sh and ./test.sh. Without this file, Cargo compiles RocksDB into ./target."
        echo "build.target-dir = $(toml_string "$CARGO_TARGET_DIR")"
        for name in ROCKSDB_LIB_DIR ROCKSDB_STATIC JEMALLOC_OVERRIDE; do
            [ -z "${!name:-}" ] || echo "env.$name = $(toml_string "${!name}")"
        done
    )
    # The scripts also work in a read-only checkout, because they export the same settings.
    if [ "$settings" != "$(cat "$file" 2>/dev/null)" ] && [ -w "${file%/*}" ]; then
        echo "$settings" >"$file.$$" && mv -f "$file.$$" "$file"
    fi
}

# require_python: the tests need the Python of .python-version. Building and packaging also work with Debian 12's own.
require_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || fail "put Python 3.15 or later on PATH as python3"
}

# require_node
require_node() {
    [[ $(node --version 2>/dev/null) =~ ^v([0-9]+) && ${BASH_REMATCH[1]} -ge 26 ]] || fail "put Node.js 26 or later on PATH"
}

# is_recent_go GO: whether that is Go 1.27 or later.
is_recent_go() {
    [[ $(GOTOOLCHAIN=local "$1" env GOVERSION 2>/dev/null) =~ go1\.([0-9]+) ]] && [ "${BASH_REMATCH[1]}" -ge 27 ]
}

# install_go: sets $go to the go command. That is the one on PATH if it is recent enough, else one of our own.
install_go() {
    go=$(command -v go) && is_recent_go "$go" && return 0
    (install_conda "$tools_dir/go-1.26.3" 'take go' \
        go=1.26.3=h1a1113d_0@79ca91d63d14f0eb151a6e3e199b880e277e8485083f7001321b6c3178f877da) ||
        fail "put Go 1.27 or later on PATH"
    # It would name the library of another Go.
    unset GOROOT
    # conda-forge's Go only fetches the one that we use, as a module.
    go=$(cd / && GOTOOLCHAIN=go1.27.5 "$tools_dir/go-1.26.3/go/bin/go" env GOROOT </dev/null)/bin/go ||
        fail "put Go 1.27 or later on PATH"
}

# install_nextest: sets $nextest to the runner of the tests. That is the one on PATH if it has the pinned version.
install_nextest() {
    local version=0.9.132
    nextest=$(command -v cargo-nextest) && [[ $("$nextest" --version) == "cargo-nextest $version"* ]] && return 0
    (install_conda "$tools_dir/nextest-$version" 'take bin/cargo-nextest' \
        "cargo-nextest=$version=hb17b654_0@a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1") ||
        fail "put cargo-nextest $version on PATH: cargo install --locked cargo-nextest@$version"
    nextest=$tools_dir/nextest-$version/bin/cargo-nextest
}

# compiling: the libraries whose C or C++ is being compiled into the target directory now. Cargo is silent about them.
compiling() {
    local scripts entry names=()
    scripts=$(cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' '\n' | grep -aF "$CARGO_TARGET_DIR/") || true
    for entry in librocksdb-sys=RocksDB aws-lc-sys=AWS-LC tikv-jemalloc-sys=jemalloc; do
        grep -q "/${entry%=*}/[0-9a-f]*/out/build_script_" <<<"$scripts" && names+=("${entry#*=}")
    done
    entry=${names[*]:-}
    echo "${entry// /, }"
}

# report_build: says every half minute what the build does, until its input ends.
report_build() {
    local began=$SECONDS what spent
    until read -r -t "${DAYMARK_REPORT_SECONDS:-30}" || [ $? -le 128 ]; do
        what=$(compiling) spent=$((SECONDS - began))
        [[ $what != RocksDB* ]] || what+=" (RocksDB needs up to an hour of one core, the first time only)"
        say "$((spent / 60)) min $((spent % 60)) s so far: compiling ${what:-Rust}"
    done
}

# build ARGUMENT...: `cargo build`, with a progress line every half minute.
build() {
    local began=$SECONDS reports status=0
    say "building into $CARGO_TARGET_DIR on $(nproc) cores"
    exec {reports}> >(report_build)
    # Without its bar, which our lines would break.
    CARGO_TERM_PROGRESS_WHEN=never cargo build --locked "$@" </dev/null {reports}>&- || status=$?
    exec {reports}>&-
    [ "$status" -eq 0 ] || return "$status"
    say "built in $(((SECONDS - began) / 60)) min $(((SECONDS - began) % 60)) s"
}

# build_program [ARGUMENT...]: the optimised program, as $CARGO_TARGET_DIR/release/daymark.
build_program() { build --release -p daymark-server --bin daymark "$@"; }
