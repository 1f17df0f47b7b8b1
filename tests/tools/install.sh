#!/usr/bin/env bash
# Installs what the tests compare with and run on. All is pinned, and each tool has a directory in DAYMARK_TOOLS_DIR, where
# what is there already is left alone.
#   tests/tools/install.sh [GROUP...]
#
#   ci             the default: all that ./test.sh --system needs
#   clients        the etcd clients for Python, Node and Rust
#   patroni        Patroni, PostgreSQL and etcd 3.5
#   consumers      the Go consumer of bookmarks, and the packages for the Python one
#   traces         the OTLP receiver of the OpenTelemetry Collector
#   released       the last release of Daymark
#   etcd           etcd, etcdctl and etcdutl 3.7
#   measuring      these and etcd's load generator, for harness/bench/generators.py and the guard
#   etcd-3.6       etcd and etcdutl 3.6, for the generated take-overs
#   mixes          the generator of loads under a memory limit, with etcd and strace
#   api-server     kube-apiserver and kube-controller-manager
#   kubectl        kubectl
#   console        Chromium, Playwright, Prometheus, kube-apiserver and Kubernetes' sample of each kind
#   packaging      Helm, tools for packages and images, and a minimal Debian 12
#   arm64          an emulator, for tests/tools/with-arm64.sh
#   control-plane  Kubernetes' control plane
#   nodes          Kubernetes, containerd, CoreDNS, Helm, MinIO, and etcd 3.6 and 3.7, for harness/nodes
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
. "$here/scripts/common.sh"

# unpack_package PACKAGE DIR PROGRAM...: programs of a Debian package, whose installation would start a service.
unpack_package() {
    local package=$1 dir=$2 work program
    shift 2
    [ -x "$dir/${*: -1}" ] && return 0
    say "fetching $package into $dir"
    work=$(mktemp -d)
    unpack_debian_package "$package" "$work/files" || fail "$package could not be fetched"
    for program; do install -D "$work/files/usr/bin/$program" "$dir/$program"; done
    rm -rf "$work"
}

# build_go DIR PACKAGE FILE [FLAG...]: one program, put in place at once so that a broken build leaves none.
build_go() {
    mkdir -p "$(dirname "$3")"
    (cd "$1" && "$go" build -mod=readonly -trimpath "${@:4}" -o "$3.new" "$2") </dev/null >&2 && mv "$3.new" "$3"
}

# stamp FILE...: what something was built from.
stamp() { cat "$@" | sha256sum | cut -d' ' -f1; }

# is_built DIR FILE...: whether DIR was built from these very files.
is_built() {
    local dir=$1
    shift
    [ "$(cat "$dir/built-from" 2>/dev/null)" = "$(stamp "$@")" ]
}

# install_etcd MINOR_VERSION SOURCE PROGRAM...: the patch release is the one in the go.mod of SOURCE.
install_etcd() {
    local name="etcd $1" dir="$tools_dir/etcd-$1" source="$here/tests/tools/$2" program
    shift 2
    [ -x "$dir/etcd" ] && is_built "$dir" "$source"/go.* && return 0
    say "building $name into $dir"
    for program; do
        build_go "$source" "go.etcd.io/etcd/${program/%etcd/server}/v3" "$dir/$program" ||
            fail "$name could not be built"
    done
    stamp "$source"/go.* >"$dir/built-from"
}

install_etcd_3_5() { install_etcd 3.5 etcd-3.5 etcd etcdctl; }
install_etcd_3_6() { install_etcd 3.6 etcd-3.6 etcd etcdutl; }
install_etcd_3_7() { install_etcd 3.7 etcd etcd etcdctl etcdutl; }

install_mixes() {
    local source="$here/tests/tools/mixes" dir="$tools_dir/mixes"
    is_built "$dir" "$source"/* && return 0
    say "building the generator of mixes"
    build_go "$source" . "$dir/mixes" || fail "the generator of mixes could not be built"
    stamp "$source"/* >"$dir/built-from"
}

# etcd's own load generator.
install_benchmark() {
    local source="$here/tests/tools/benchmark" dir="$tools_dir/benchmark"
    is_built "$dir" "$source"/go.* && return 0
    say "building etcd's benchmark into $dir"
    build_go "$source" go.etcd.io/etcd/v3/tools/benchmark "$dir/benchmark" || fail "etcd's benchmark could not be built"
    stamp "$source"/go.* >"$dir/built-from"
}

install_go_client() {
    local source="$here/tests/clients/go" dir="$tools_dir/client-go"
    is_built "$dir" "$source"/* && return 0
    say "building the checks with etcd's Go client"
    build_go "$source" . "$dir/checks" || fail "the checks with etcd's Go client could not be built"
    stamp "$source"/* >"$dir/built-from"
}

install_go_consumer() {
    local source="$here/consumers/go" dir="$tools_dir/consumer-go"
    local files=("$source"/{go.*,*.go,daymarkpb/*,internal/*/*})
    is_built "$dir" "${files[@]}" && return 0
    say "building the tests of the Go module for bookmarks"
    build_go "$source" ./internal/tally "$dir/tally" && build_go "$source" ./internal/ledger "$dir/ledger" &&
        (cd "$source" && "$go" test -c -vet=off -mod=readonly -trimpath -o "$dir/tests" .) </dev/null >&2 ||
        fail "the tests of the Go module could not be built"
    stamp "${files[@]}" >"$dir/built-from"
}

install_h2spec() {
    local source="$here/tests/tools/h2spec" dir="$tools_dir/h2spec"
    is_built "$dir" "$source"/go.* && return 0
    say "building h2spec"
    build_go "$source" github.com/summerwind/h2spec/cmd/h2spec "$dir/h2spec" || fail "h2spec could not be built"
    stamp "$source"/go.* >"$dir/built-from"
}

# For the tests of backups: an object store, and the program that defines the format of encrypted files.
install_backup_tools() {
    if [ "$(uname -m)" = x86_64 ] || ! command -v minio >/dev/null; then
        install_conda "$tools_dir/minio-2025.01.20" 'take bin/minio' \
            minio-server=2025.01.20.14.49.07=hbcca054_1@64ec235861580506d91aea596e7459afe2587322567246a35b247318606db43b
    fi
    # Debian's has no post-quantum keys.
    if [ "$(uname -m)" = x86_64 ] || ! command -v age >/dev/null; then
        install_conda "$tools_dir/age-1.3.1" 'take bin/age bin/age-keygen' \
            age=1.3.1=hfc2019e_1@08a4c0253f8a5059fb501092eaf370378d881a885134876d7324774fa5cfbbec
    fi
}

# What Go's library says of certificates.
install_judge() {
    local source="$here/tests/tools/certificates" dir="$tools_dir/certificates"
    is_built "$dir" "$source"/* && return 0
    say "building the judge of certificates"
    build_go "$source" . "$dir/judge" || fail "the judge of certificates could not be built"
    stamp "$source"/* >"$dir/built-from"
}

# The OTLP receiver of the OpenTelemetry Collector.
install_collector() {
    local source="$here/tests/tools/collector" dir="$tools_dir/collector"
    is_built "$dir" "$source"/* && return 0
    say "building the receiver of traces"
    build_go "$source" . "$dir/collector" || fail "the receiver of traces could not be built"
    stamp "$source"/* >"$dir/built-from"
}

# etcd's suite takes Go's own test harness, so this is a test that was compiled but not run.
install_robustness() {
    local source="$here/tests/tools/robustness" dir="$tools_dir/robustness"
    is_built "$dir" "$source"/* && return 0
    say "building the clusters that etcd's robustness suite judges"
    mkdir -p "$dir"
    (cd "$source" && "$go" test -c -mod=readonly -trimpath -o "$dir/robustness.new" .) </dev/null >&2 &&
        mv "$dir/robustness.new" "$dir/robustness" || fail "etcd's robustness suite could not be built"
    stamp "$source"/* >"$dir/built-from"
}

# They look for their certificates beside the directory in which they run.
install_etcd_tests() {
    local source="$here/tests/tools/etcd-tests" dir="$tools_dir/etcd-tests" module=go.etcd.io/etcd/tests/v3 package sources
    is_built "$dir" "$source"/go.* && return 0
    say "building etcd's own end-to-end tests"
    mkdir -p "$dir"
    for package in common e2e; do
        (cd "$source" && "$go" test -c -mod=readonly -trimpath -tags e2e -o "$dir/$package.new" "$module/$package") \
            </dev/null >&2 && mv "$dir/$package.new" "$dir/$package" || fail "etcd's own end-to-end tests could not be built"
    done
    sources=$(cd "$source" && "$go" list -mod=readonly -m -f '{{.Dir}}' "$module") || fail "etcd's tests have no sources"
    rm -rf "$dir/fixtures"
    cp -r --no-preserve=mode "$sources/fixtures" "$dir/fixtures"
    stamp "$source"/go.* >"$dir/built-from"
}

# These tests start an etcd within themselves, in one file of their module. That one is replaced, in a copy.
install_kubernetes() {
    local source="$here/tests/tools/kubernetes" dir="$tools_dir/kubernetes" module work
    is_built "$dir" "$source"/* && return 0
    say "building Kubernetes' tests of its storage layer"
    module=$(cd "$source" && "$go" mod download k8s.io/apiserver </dev/null && "$go" list -m -f '{{.Dir}}' k8s.io/apiserver) ||
        fail "the sources of Kubernetes' API server could not be fetched"
    work=$(mktemp -d)
    cp -r --no-preserve=mode "$module" "$work/module"
    cp "$source/server.go" "$work/module/pkg/storage/etcd3/testserver/test_server.go"
    cp "$source/start_test.go" "$work/module/pkg/storage/storagebackend/factory/"
    mkdir -p "$dir"
    # Without vet, which would go through all that they import.
    (cd "$work/module" && "$go" test -c -vet=off -mod=readonly -trimpath -ldflags=-s -o "$dir/" \
        ./pkg/storage/{etcd3,cacher,cacher/delegator,storagebackend/factory} \
        ./pkg/registry/generic/registry ./pkg/reconcilers) </dev/null >&2 ||
        fail "Kubernetes' tests of its storage layer could not be built"
    rm -rf "$work"
    stamp "$source"/* >"$dir/built-from"
}

# Not with trimmed paths: the API server finds its files for tests beside its sources.
install_control_plane() {
    local source="$here/tests/tools/control-plane" dir="$tools_dir/control-plane"
    is_built "$dir" "$source"/* && return 0
    say "building Kubernetes' control plane"
    mkdir -p "$dir"
    (cd "$source" && CGO_ENABLED=0 "$go" test -c -vet=off -mod=readonly -ldflags=-s -o "$dir/control-plane.new" .) </dev/null >&2 &&
        mv "$dir/control-plane.new" "$dir/control-plane" || fail "Kubernetes' control plane could not be built"
    stamp "$source"/* >"$dir/built-from"
}

# etcd-client generates its messages when it is built, which needs protoc and the well-known types.
install_rust_client() {
    local source="$here/tests/clients/rust" dir="$tools_dir/client-rust"
    is_built "$dir" "$source"/Cargo.* "$source"/src/* && return 0
    install_packages protobuf-compiler libprotobuf-dev
    say "building the checks with the Rust client etcd-client"
    (cd "$source" && CARGO_TARGET_DIR="$dir/target" cargo build --release --locked) </dev/null >&2 ||
        fail "the checks with etcd-client could not be built"
    stamp "$source"/Cargo.* "$source"/src/* >"$dir/built-from"
}

# install_requirements FILE DIR
install_requirements() {
    local source=$1 dir=$2
    require_python
    is_built "$dir" "$source" "$here/.python-version" && return 0
    say "fetching Python packages into $dir"
    rm -rf "$dir"
    run_pip install --target "$dir" -r "$source" || fail "the packages of $source could not be installed"
    stamp "$source" "$here/.python-version" >"$dir/built-from"
}

install_python_clients() {
    install_requirements "$here/tests/clients/python/requirements.txt" "$tools_dir/client-python"
}

# PostgreSQL is only unpacked, because installing it would start a service.
install_patroni() {
    local dir="$tools_dir/postgresql-15" package
    install_requirements "$here/tests/clients/patroni/requirements.txt" "$tools_dir/patroni"
    install_packages libicu72 libpq5 libreadline8 libxml2 tzdata util-linux
    has_files "$dir" && return 0
    say "fetching PostgreSQL into $dir"
    rm -rf "$dir" "$dir.new"
    for package in 'postgresql-15=15.*' 'postgresql-client-15=15.*'; do
        unpack_debian_package "$package" "$dir.new" || fail "$package could not be fetched"
    done
    mv "$dir.new" "$dir"
}

install_node_client() {
    local source="$here/tests/clients/node" dir="$tools_dir/client-node"
    is_built "$dir" "$source"/package*.json && return 0
    require_node
    say "fetching the Node client into $dir"
    mkdir -p "$dir"
    cp "$source"/package*.json "$dir/"
    (cd "$dir" && npm ci --no-audit --no-fund --ignore-scripts --loglevel=error) </dev/null >&2 ||
        fail "the Node client could not be installed"
    stamp "$source"/package*.json >"$dir/built-from"
}

install_browser() {
    local source="$here/tests/operator" dir="$tools_dir/browser"
    install_packages chromium fonts-dejavu-core
    require_node
    is_built "$dir" "$source"/package*.json && return 0
    say "fetching Playwright into $dir"
    mkdir -p "$dir"
    cp "$source"/package*.json "$dir/"
    (cd "$dir" && npm ci --no-audit --no-fund --ignore-scripts --loglevel=error) </dev/null >&2 ||
        fail "Playwright could not be installed"
    stamp "$source"/package*.json >"$dir/built-from"
}

# The last release, from the history of this clone. tests/src/released.rs names the same
# commit. It is compiled in the same target directory, where unchanged libraries are ready. Its program has another name, so
# that it does not replace today's. Cargo tells its packages from today's by their version.
install_released() {
    local released=bef8fa54ddf23d2792e603a2c9196171d745fe53 work package unoptimised=()
    local program="daymark-${released::7}"
    local dir="$tools_dir/$program"
    [ -x "$dir/daymark" ] && return 0
    # A shallow clone gets that one commit.
    git -C "$here" cat-file -e "$released^{commit}" 2>/dev/null ||
        GIT_TERMINAL_PROMPT=0 git -C "$here" fetch -q --depth=1 origin "$released" </dev/null ||
        fail "commit $released is not in this clone and could not be fetched"
    say "building the released state into $dir"
    work=$(mktemp -d)
    git -C "$here" archive "$released" | tar -x -C "$work"
    # Only with today's settings are the libraries reused.
    cp "$here/rust-toolchain.toml" "$work/"
    install -D -m 644 "$here/.cargo/config.toml" "$work/.cargo/config.toml"
    sed -i '/^\[profile\./,$d' "$work/Cargo.toml"
    sed -n '/^\[profile\./,$p' "$here/Cargo.toml" | grep -v '^daymark-' >>"$work/Cargo.toml"
    sed -i "s/^name = \"daymark\"$/name = \"$program\"/" "$work/server/Cargo.toml"
    prepare_build
    (
        cd "$work"
        # Nobody measures it.
        for package in $(cargo tree --locked --workspace --depth 0 --prefix none </dev/null | awk '/^daymark/ { print $1 }'); do
            unoptimised+=(--config "profile.release.package.$package.opt-level=0")
        done
        cargo "${unoptimised[@]}" --config profile.release.incremental=false \
            build --release --locked -p daymark-server --bin "$program" </dev/null
    ) >&2 || fail "the released program could not be built"
    mkdir -p "$dir"
    cp "$CARGO_TARGET_DIR/release/$program" "$dir/daymark.new" && mv "$dir/daymark.new" "$dir/daymark"
    rm -rf "$work" "$CARGO_TARGET_DIR/release/$program"*
}

# For harness/packaging: a Debian 12 without a compiler, into copies of which the package is installed, and Helm. It
# also has the libraries that the package for arm64 needs.
install_packaging_tools() {
    local root="$tools_dir/debian-12-multiarch"
    install_packages binutils busybox-static ca-certificates dpkg-dev lintian mmdebstrap skopeo umoci
    if [ ! -d "$root" ] && [ "$(id -u)" -eq 0 ]; then
        say "installing a minimal Debian 12 into $root"
        rm -rf --one-file-system "$root.new"
        unshare --mount mmdebstrap --quiet --variant=minbase --architectures="$(dpkg --print-architecture),arm64" \
            --skip=check/qemu --include=systemd,etcd-client,libstdc++6:arm64 bookworm "$root.new" </dev/null >&2 &&
            mv "$root.new" "$root" || fail "Debian 12 could not be installed into $root"
    fi
    install_helm
}

# Debian has no Helm. The checks read its output with PyYAML.
install_helm() {
    install_requirements "$here/tests/tools/requirements.txt" "$tools_dir/python"
    if [ "$(uname -m)" = x86_64 ] || ! command -v helm >/dev/null; then
        install_conda "$tools_dir/helm-4.2.0" 'take bin/helm' \
            kubernetes-helm=4.2.0=h519d9b9_0@3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b
    fi
}

# The programs of a Kubernetes node. Debian's packages are only unpacked, because installing them would start a service.
install_node_programs() {
    local runtime="$tools_dir/containerd-1.6" package
    install_packages binutils ca-certificates conntrack curl iproute2 iptables libseccomp2 openssl util-linux
    install_conda "$tools_dir/kubernetes-1.34.3" 'take bin' \
        kubernetes-server=1.34.3=h6950dcc_0@631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907 \
        kubernetes-node=1.34.3=h6950dcc_0@d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16 \
        kubernetes-client=1.34.3=h6950dcc_0@1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e \
        coredns=1.8.4=ha8f183a_0@c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e
    has_files "$runtime" && return 0
    say "fetching containerd into $runtime"
    rm -rf "$runtime" "$runtime.new"
    for package in 'containerd=1.6.*' 'runc=1.1.*' 'containernetworking-plugins=1.1.*'; do
        unpack_debian_package "$package" "$runtime.new" || fail "$package could not be fetched"
    done
    mv "$runtime.new" "$runtime"
}

# install_kubernetes_programs NAME PROGRAM...: into the directory NAME, at the version of the control plane's go.mod.
install_kubernetes_programs() {
    local dir="$tools_dir/$1" source="$here/tests/tools/control-plane" version major minor package flags=-s program
    shift
    is_built "$dir" "$source"/go.* && return 0
    version=$(cd "$source" && "$go" list -mod=readonly -m -f '{{.Version}}' k8s.io/kubernetes </dev/null) ||
        fail "the sources of Kubernetes could not be fetched"
    # The programs learn their version from the linker.
    IFS=. read -r major minor _ <<<"${version#v}"
    for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
        flags+=" -X $package.gitVersion=$version -X $package.gitMajor=$major -X $package.gitMinor=$minor"
    done
    for program; do
        say "building $program $version into $dir"
        build_go "$source" "k8s.io/kubernetes/cmd/$program" "$dir/$program" -ldflags "$flags" ||
            fail "$program could not be built"
    done
    stamp "$source"/go.* >"$dir/built-from"
}

install_api_server() { install_kubernetes_programs kube-apiserver kube-apiserver kube-controller-manager; }

# For the console's decoder: an API server, and Kubernetes' own sample of each kind in protobuf and in JSON.
install_kubernetes_objects() {
    local script="$here/scripts/kubernetes_schema.py" dir="$tools_dir/kubernetes-samples"
    install_api_server
    is_built "$dir" "$script" && return 0
    say "fetching Kubernetes' samples into $dir"
    rm -rf "$dir"
    PATH="$("$go" env GOROOT)/bin:$PATH" python3 "$script" --samples "$dir" </dev/null >&2 ||
        fail "Kubernetes' samples could not be fetched"
    stamp "$script" >"$dir/built-from"
}

install_ci() {
    # Not etcd-server, which would start an etcd on the ports that run.sh needs.
    install_packages etcd-client e2fsprogs mount openssl rsync strace util-linux iproute2 curl valgrind
    unpack_package 'etcd-server=3.4.*' "$tools_dir/etcd-3.4" etcd
    install_backup_tools
    install_go
    install_etcd_3_7
    install_etcd_3_5
    install_benchmark
    install_go_client
    install_go_consumer
    install_h2spec
    install_judge
    install_etcd_tests
    install_robustness
    install_kubernetes
    install_released
}

[ $# -gt 0 ] || set -- ci
for group; do
    case $group in
    ci) install_ci ;;
    clients) install_python_clients; install_node_client; install_rust_client ;;
    patroni) install_go; install_etcd_3_5; install_patroni ;;
    consumers)
        install_go
        install_go_consumer
        install_python_clients
        # This also downloads what the guide's `go mod tidy` needs.
        (cd "$here/consumers/go" && "$go" mod tidy -diff) </dev/null >&2 || fail "go mod tidy fails or changes consumers/go"
        ;;
    traces) install_go; install_collector ;;
    released) install_released ;;
    etcd) install_go; install_etcd_3_7 ;;
    etcd-3.6) install_go; install_etcd_3_6 ;;
    measuring) install_go; install_etcd_3_7; install_benchmark ;;
    mixes) install_packages strace; install_go; install_etcd_3_7; install_mixes ;;
    api-server) install_packages openssl; install_go; install_api_server ;;
    kubectl) install_go; install_kubernetes_programs kubectl kubectl ;;
    console)
        install_go
        install_browser
        install_kubernetes_objects
        unpack_package 'prometheus=2.42.*' "$tools_dir/prometheus" prometheus promtool
        ;;
    arm64) install_packages qemu-user-static util-linux ;;
    packaging) install_packaging_tools ;;
    control-plane) install_go; install_control_plane ;;
    nodes) install_node_programs; install_helm; install_backup_tools; install_go; install_etcd_3_6; install_etcd_3_7 ;;
    *) fail "there is no group $group: the head of $0 lists them" ;;
    esac
done
