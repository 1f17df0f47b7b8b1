# Pinned packages of conda-forge, through a conda client. Part of common.sh.
# shellcheck shell=bash disable=SC2154

# has_files DIR: programs that clean caches may leave the empty directories.
has_files() { [ -n "$(find -H "$1" -type f -print -quit 2>/dev/null)" ]; }

# install_rattler: the conda client for machines without micromamba, in $rattler_dir.
install_rattler() {
    local version=0.30.2 partial
    rattler_dir=$tools_dir/py-rattler-$version
    has_files "$rattler_dir" && return 0
    say "there is no micromamba: fetching py-rattler $version into $rattler_dir"
    partial=$(mktemp -d "$rattler_dir.XXXXXX")
    run_pip install --only-binary=:all: --target "$partial" "py-rattler==$version" &&
        rm -rf "$rattler_dir" && mv -T "$partial" "$rattler_dir" && return 0
    rm -rf "$partial"
    fail "py-rattler could not be installed"
}

# conda_create PREFIX NAME=VERSION=BUILD...: these packages and no others. The user's settings of a mirror apply.
conda_create() {
    local prefix=$1 cache=$tools_dir/conda rattler_dir said
    shift
    if command -v micromamba >/dev/null; then
        # It reads a .condarc, but has its own name for this variable.
        [ -z "${CONDA_CHANNEL_ALIAS:-}" ] || export MAMBA_CHANNEL_ALIAS=${MAMBA_CHANNEL_ALIAS:-$CONDA_CHANNEL_ALIAS}
        # With --quiet it would not say why it has failed. After Ctrl-C it would finish its download, so it is killed.
        said=$(CONDA_PKGS_DIRS=$cache/pkgs timeout --foreground --kill-after=2 0 \
            micromamba create --yes --root-prefix "$cache" --prefix "$prefix" \
            --override-channels --channel conda-forge --platform linux-64 --no-deps "$@" 2>&1) && return 0
        tail -n 12 <<<"$said"
        return 1
    else
        install_rattler
        PYTHONPATH=$rattler_dir python3 -B "$scripts_dir/conda_install.py" "$prefix" "$cache" "$@"
    fi </dev/null >&2
}

# install_conda DIR FILL NAME=VERSION=BUILD@SHA256...: makes DIR of these packages, unless it is there. FILL is a command
# that gets the directory with the packages' files and the future DIR. A failure leaves no DIR.
install_conda() {
    local dir=$1 fill=$2 pin package staging
    shift 2
    has_files "$dir" && return 0
    [ "$(uname -sm)" = "Linux x86_64" ] || fail "${1%@*} is pinned for Linux on x86-64 only"
    mkdir -p "$tools_dir" "$(dirname "$dir")" || fail "$dir cannot be made"
    (
        # Scripts that run side by side share the client's cache, and may want the same package.
        flock --nonblock 9 || { say "waiting for another script, which fetches into $tools_dir" && flock 9; }
        ! has_files "$dir" || exit 0
        rm -rf "$dir"
        say "fetching ${*%@*} into $dir"
        # Beside its place, so that it is moved there at once.
        staging=$(mktemp -d "$dir.XXXXXX") || fail "$dir cannot be made"
        # micromamba would keep the index of a bad mirror, also when the user names another one.
        trap 'rm -rf "$staging"; [ -d "$dir" ] || rm -rf "$tools_dir/conda"' EXIT
        conda_create "$staging/packages" "${@%@*}" || fail "${*%@*} could not be fetched from conda-forge"
        for pin; do
            # The client has compared the file with the checksum that it records here.
            package=${pin%@*}
            grep -qF "\"${pin#*@}\"" "$staging/packages/conda-meta/${package//=/-}.json" || fail "$package has a wrong checksum"
        done
        mkdir "$staging/files" && $fill "$staging/packages" "$staging/files" && mv -T "$staging/files" "$dir" ||
            fail "${*%@*} could not be unpacked"
    ) 9>"$tools_dir/conda.lock" || exit
}

# take PATH... FROM TO: a FILL for install_conda, which keeps these files or folders.
take() { (cd "${*: -2:1}" && cp -a --parents "${@:1:$#-2}" "${@: -1}"); }
