# The prebuilt RocksDB and jemalloc, see docs/decisions/0017-one-release-build.md. Part of common.sh.
# shellcheck shell=bash disable=SC2154

# Our C++ is compiled with the headers that librocksdb-sys brings, so this must be the same version. tests/tests/shell.rs
# compares the two.
rocksdb_version=11.8.1
rocksdb_packages=(
    "rocksdb=$rocksdb_version=h5280e37_1_default@00c1c04f682a110b5be390e407f855a08104dc24645c69c52114fdcd6ee58489"
    # It was compiled for a newer C++ library than Debian 12 has.
    libstdcxx-devel_linux-64=16.2.0=h86e191b_107@ebbad84bdebd8a9964020d74dcce0f211f1431878c66326f6115dcb59e4c3469
    zlib=1.3.2=h25fd6f3_3@16080a1c7724f7d25727cdc23c7658e0cec2db52448c1dc0c33467ee2c6e1c62
    zstd-static=1.5.7=hc11d045_6@b9d4c25a176e8abdbe57b8fd139cddeaeaa9bc15b30dbd45c7a5baef2aee7fab
)

# conda-forge has no static jemalloc. This is Debian 12's, for x86-64.
jemalloc_version=5.3.0-1
jemalloc_checksum=1a883483ac9cb9adb62e1359438fa49a84bfe0b526fb62c64285031530672665

# join_rocksdb FROM TO: a FILL for install_conda. Leaves static libraries only, so that the program needs no file of the
# cache, and can be copied to another machine. The linker takes the C++ library from there, too.
join_rocksdb() {
    (
        cd "$1" && c++ -O2 -fPIC -c "$scripts_dir/no-snappy.cc" -o no-snappy.o &&
            printf '%s\n' 'create joined.a' addlib\ lib/lib{rocksdb,z,zstd}.a 'addmod no-snappy.o' save end | ar -M &&
            mv joined.a "$2/librocksdb.a" && cp lib/gcc/*/*/libstdc++.a "$2"
    )
}

# use_prebuilt_rocksdb: lets Cargo link the prebuilt RocksDB, or else says why Cargo will compile it.
use_prebuilt_rocksdb() {
    local dir
    case ${DAYMARK_ROCKSDB:-prebuilt} in
    prebuilt) ;;
    source) unset ROCKSDB_LIB_DIR ROCKSDB_STATIC && return 0 ;;
    *) fail "DAYMARK_ROCKSDB is \"$DAYMARK_ROCKSDB\": it must be \"prebuilt\" or \"source\"" ;;
    esac
    # Whoever has set that has a library already.
    [ -z "${ROCKSDB_LIB_DIR:-}" ] || return 0
    # Cargo links again only if the name of the directory changes.
    dir=$tools_dir/rocksdb-$rocksdb_version-$(cat - "$scripts_dir/no-snappy.cc" <<<"${rocksdb_packages[*]}" | sha256sum | cut -c1-8)
    if (install_conda "$dir" join_rocksdb "${rocksdb_packages[@]}"); then
        export ROCKSDB_LIB_DIR=$dir ROCKSDB_STATIC=1
    else
        say "there is no prebuilt RocksDB, for the reason above: compiling it from source, which takes much longer"
        say "CONDA_CHANNEL_ALIAS names a mirror of conda-forge; with DAYMARK_ROCKSDB=source no download is tried"
        # Scripts that this one starts need not try again.
        export DAYMARK_ROCKSDB=source
    fi
}

# install_jemalloc DIR: unpacks the static library and its licence. This needs no root, and a failure leaves no DIR.
install_jemalloc() (
    [ ! -f "$1/libjemalloc.a" ] || exit 0
    command -v apt-get >/dev/null && staging=$(mktemp -d "$1.XXXXXX") || exit 1
    trap 'rm -rf "$staging"' EXIT
    unpack_debian_package "libjemalloc-dev=$jemalloc_version" "$staging/package" "$jemalloc_checksum" &&
        install -D -m 644 "$staging"/package/usr/lib/*/libjemalloc_pic.a "$staging/files/libjemalloc.a" &&
        cp "$staging/package/usr/share/doc/libjemalloc-dev/copyright" "$staging/files" &&
        # A jemalloc from source does not replace C++'s operators new and delete either.
        ar d "$staging/files/libjemalloc.a" jemalloc_cpp.pic.o || exit 1
    [ -f "$1/libjemalloc.a" ] || { rm -rf "$1" && mv -T "$staging/files" "$1"; }
)

# use_prebuilt_jemalloc: lets Cargo link the prebuilt jemalloc, or else says that Cargo will compile it.
use_prebuilt_jemalloc() {
    local dir=$tools_dir/jemalloc-$jemalloc_version
    # A RocksDB from source needs the headers that only a jemalloc from source provides.
    [ -n "${ROCKSDB_LIB_DIR:-}" ] || { unset JEMALLOC_OVERRIDE && return 0; }
    [ -z "${JEMALLOC_OVERRIDE:-}" ] || return 0
    if grep -qsx 'VERSION_CODENAME=bookworm' /etc/os-release && install_jemalloc "$dir"; then
        export JEMALLOC_OVERRIDE=$dir/libjemalloc.a
    else
        say "no prebuilt jemalloc is available for this system: the first build compiles it, which takes a few minutes"
    fi
}
