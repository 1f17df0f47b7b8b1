"""The list of components matches the packaged binary, and a binary with unknown contents is refused.
tests/system/tests/packaging.rs starts this as `CHECK RELEASE`.

The packager goes by Cargo's dependency tree and by markers. This check uses other evidence: the symbol table, and
what the running binary reports."""
import gzip
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from harness import ROOT

RELEASE = Path(sys.argv[1])
# For each library that RocksDB or a crate can link: a symbol that only it defines, and words from its licence.
NATIVE = {
    "RocksDB": (r"rocksdb::DBImpl::.*", "The LevelDB Authors"),
    "LZ4": (r"LZ4_decompress_safe\w*", "LZ4 Library"),
    "jemalloc": (r"mallocx", "Jason Evans"),
    "AWS-LC": (r"\w*EVP_DigestUpdate", "AWS-LC is a fork"),
    "zlib": (r"inflate", "Jean-loup Gailly and Mark Adler"),
    "Zstandard": (r"ZSTD_decompress\w*", "For Zstandard software"),
    "libstdc++": (r"__cxa_throw", "GCC RUNTIME LIBRARY EXCEPTION"),
    "libdivsufsort": (r"divsufsort", "Yuta Mori"),
    "Snappy": (r"snappy::internal::.*", "Snappy"),
    "bzip2": (r"BZ2_\w+", "Julian R Seward"),
    "liburing": (r"io_uring_queue_init\w*", "Jens Axboe"),
    "gflags": (r"\w+::FlagRegisterer::.*", "gflags"),
}


def run(*command: str | Path) -> str:
    return subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=True).stdout


def released(pattern: str) -> Path:
    (file,) = RELEASE.glob(pattern)
    return file


def native_libraries(program: Path, symbols: str, versions: dict[str, str], texts: str) -> None:
    assert {"RocksDB", "LZ4", "jemalloc", "AWS-LC"} <= versions.keys()
    for name, (symbol, words) in NATIVE.items():
        is_linked = bool(re.search(rf"\n{symbol}\n", symbols))
        assert is_linked == (name in versions), f"{name}: linked is {is_linked}, but the list disagrees"
        assert not is_linked or words in texts, f"the licence of {name} is missing"
    assert "Yann Collet" in texts
    statistics = subprocess.run([program, "--version"], env=os.environ | {"MALLOC_CONF": "stats_print:true"},
                                capture_output=True, text=True, check=True).stderr
    assert f'Version: "{versions["jemalloc"]}-' in statistics, statistics[:200]


def crates(program: Path, symbols: str, listed: set[tuple[str, str]]) -> None:
    locked = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
    namespaces = set(re.findall(r"\n<?(\w+)::", symbols))
    linked = {crate["name"] for crate in locked if "source" in crate and crate["name"].replace("-", "_") in namespaces}
    names = {name for name, _ in listed}
    assert "openraft" in linked and linked <= names, linked - names
    assert not names & {"proptest", "bindgen"}, "these only test and build"
    directories = set(run("grep", "-aoP", r"/(registry/src/[^/]+|crates)/\K[\w-]+-\d[\w.+-]+(?=/)", program).split())
    unlisted = directories - {f"{name}-{version}" for name, version in listed}
    assert not unlisted, unlisted


def shared_libraries(program: Path, versions: dict[str, str]) -> None:
    needed = run("readelf", "--dynamic", program)
    for library, package in [("libc.so.6", "libc6"), ("libgcc_s.so.1", "libgcc-s1"), ("libstdc++.so.6", "libstdc++6")]:
        assert (f"[{library}]" in needed) == (package in versions), package
    assert "ca-certificates" in versions


def refusals(program: Path, work: Path) -> None:
    """Each copy of the binary looks as if it had another build of one component."""
    copy = work / "copy"

    def assert_refused(reason: str) -> None:
        copy.chmod(0o755)
        done = subprocess.run([ROOT / "scripts/package", "--program", copy, "--out", work / "refused"],
                              capture_output=True, text=True, check=False)
        assert done.returncode == 1 and reason in done.stderr, f"{reason}: {done.stderr}"
        assert not list(work.glob("refused/*"))

    original = program.read_bytes()
    is_prebuilt = b"conda-forge" in original
    changes = [
        (rb"rocksdb_build_date:2" if is_prebuilt else rb"abeebd9630f11bd0", "unknown build of RocksDB"),
        (rb"-0-g[0-9a-f]{40}(?=\0)", "unknown build of jemalloc"),
        (rb"aws_lc_\d+_\d+_\d", "unknown build of AWS-LC"),
        (rb"/tokio-1", "Cargo.lock does not list: tokio 7."),
    ]
    if is_prebuilt:
        changes.append((rb"conda-forge gcc 16", "unknown build of libstdc++"))
    for pattern, reason in changes:
        changed = re.sub(pattern, lambda match: match[0][:-1] + b"7", original)
        assert changed != original, f"the binary no longer has {pattern!r}"
        copy.write_bytes(changed)
        assert_refused(reason)
    run("strip", "-o", copy, program)
    assert_refused("is stripped")


def main(work: Path) -> None:
    run("dpkg-deb", "--extract", released("*.deb"), work)
    program = work / "usr/bin/daymark"
    packaged_texts = gzip.decompress((work / "usr/share/doc/daymark/licenses.txt.gz").read_bytes()).decode()
    texts = released("*-licenses.txt").read_text()
    listed = {(each["name"], each["version"]) for each in json.loads(released("*.cdx.json").read_text())["components"]}
    for name, version in listed:
        assert f"\n{name} {version}\n" in texts, f"no licence text for {name}"
    symbols = run("nm", "--defined-only", "--demangle", "--no-sort", "--just-symbols", program)
    native_libraries(program, symbols, dict(listed), packaged_texts)
    crates(program, symbols, listed)
    shared_libraries(program, dict(listed))
    refusals(program, work)


with tempfile.TemporaryDirectory() as directory:
    main(Path(directory))
