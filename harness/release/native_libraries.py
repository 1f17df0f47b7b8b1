"""Identifies the C and C++ libraries in a binary.

Cargo.lock cannot tell them: a -sys crate compiles its bundled sources, or links a library of scripts/prebuilt.sh, or one
of the user's. Each known build leaves a marker in the binary. A library without a known marker is refused, because its
version, its own dependencies and their licences are unknown."""
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

from harness import ROOT
from harness.release.component_record import COMMON_LICENCES, LICENCES, Component, purl, read
from harness.release.release_inputs import Inputs

# The marker of each conda-forge package that scripts/prebuilt.sh pins. `strings LIBRARY.a` shows those of a new pin.
# The linker may drop an unused version string, but keeps the compiler's signature of each object file.
CONDA_MARKERS = {
    "rocksdb=11.8.1=h5280e37_1_default": b"rocksdb_build_date:2026-08-12 15:33:38",
    "libstdcxx-devel_linux-64=16.2.0=h86e191b_107": b"GCC: (conda-forge gcc 16.2.0-7)",
    "zlib=1.3.2=h25fd6f3_3": b"GCC: (conda-forge gcc 14.3.0-20)",
    "zstd-static=1.5.7=hc11d045_6": b"GCC: (conda-forge gcc 14.3.0-7)",
}
# Debian's jemalloc reports the version and commit of the upstream release.
PREBUILT_JEMALLOC = "5.3.0-0-g54eaed1d8b56b1aa528be3bdd1877e59c56fa90c"
GCC_LICENCE = "GPL-3.0-or-later WITH GCC-exception-3.1"


def refuse(inputs: Inputs, library: str) -> NoReturn:
    sys.exit(f"error: {inputs.program_path} has an unknown build of {library}, so its components cannot be listed. "
             "Build it without libraries of your own (ROCKSDB_LIB_DIR, JEMALLOC_OVERRIDE, AWS_LC_SYS_SYSTEM_DIR).")


def find(pattern: str, file: Path) -> list[str]:
    return re.findall(pattern, read(file)) or sys.exit(f"error: {file} no longer matches {pattern}: update {__file__}")


def upstream(name: str, version: str, licence: str, texts: list[str]) -> Component:
    return Component(name, version, licence, purl("generic", name.lower(), version), texts)


def from_conda(inputs: Inputs, package: str, name: str, licence: str, texts: list[str]) -> Component:
    script = ROOT / "scripts/prebuilt.sh"
    version, build, sha256 = find(rf"\b{package}=(\S+@\w+)", script)[0].replace("@", "=").split("=")
    if version.startswith("$"):
        version = find(rf"\n{version[1:]}=(\S+)", script)[0]
    pin = f"{package}={version}={build}"
    if pin not in CONDA_MARKERS:
        sys.exit(f"error: {script} pins {pin}: check its licence, and add it to CONDA_MARKERS in {__file__}")
    if CONDA_MARKERS[pin] not in inputs.program:
        refuse(inputs, name)
    return Component(name, version, licence, f"{purl('conda', package, version)}?build={build}&channel=conda-forge", texts, sha256)


def rocksdb(inputs: Inputs, crate: Path) -> list[Component]:
    """RocksDB, and the libraries that only it needs."""
    source = crate / "rocksdb"
    licence = "(Apache-2.0 OR GPL-2.0-only) AND BSD-3-Clause AND BSD-2-Clause"
    xxhash = find(r"(?s) \* xxHash - Extremely Fast.*?SUCH DAMAGE\.", source / "util/xxhash.h")[0]
    texts = [read(source / "LICENSE.Apache"), read(source / "LICENSE.leveldb"), re.sub(r"(?m)^ \* ?", "", xxhash)]
    # Only the crate records the commit without a label before it. The compiler may split the string every 16 bytes.
    commit = find(r'rocksdb_build_git_sha += "(\w{16})', crate / "build_version.cc")[0].encode()
    if commit in inputs.program and b"sha:" + commit not in inputs.program:
        version = ".".join(find(r"#define ROCKSDB_(?:MAJOR|MINOR|PATCH) (\d+)", source / "include/rocksdb/version.h"))
        found = [upstream("RocksDB", version, licence, texts)]
    else:
        found = [from_conda(inputs, "rocksdb", "RocksDB", licence, texts),
                 from_conda(inputs, "zlib", "zlib", "Zlib", [read(LICENCES / "zlib.txt")]),
                 from_conda(inputs, "zstd-static", "Zstandard", "BSD-3-Clause", [read(LICENCES / "zstd.txt")])]
    # scripts/no-snappy.cc defines a few of Snappy's names, but none of its internals.
    if b"_ZN6snappy8internal" in inputs.program:
        refuse(inputs, "Snappy")
    if not any(library.name.startswith("libstdc++.") for library in inputs.libraries):
        texts = [read(LICENCES / "libstdc++.txt"), read(COMMON_LICENCES / "GPL-3")]
        found.append(from_conda(inputs, "libstdcxx-devel_linux-64", "libstdc++", GCC_LICENCE, texts))
    return found


def jemalloc(inputs: Inputs, crate: Path) -> list[Component]:
    bundled = find(r'\nversion = "[^"]*\+([^"]+)', crate / "Cargo.toml")[0]
    for version in [bundled, PREBUILT_JEMALLOC]:
        # After a plus sign, the version is only part of the crate's path.
        if inputs.program.count(version.encode()) > inputs.program.count(f"+{version}".encode()):
            return [upstream("jemalloc", version.split("-")[0], "BSD-2-Clause", [read(crate / "jemalloc/COPYING")])]
    refuse(inputs, "jemalloc")


def aws_lc(inputs: Inputs, crate: Path) -> list[Component]:
    # The crate prefixes the symbols of its own build with its version.
    prefix = find(r'\nlinks = "(\w+)"', crate / "Cargo.toml")[0]
    if f"{prefix}_EVP_".encode() not in inputs.program:
        refuse(inputs, "AWS-LC")
    version = find(r'#define AWSLC_VERSION_NUMBER_STRING "(.*)"', crate / "aws-lc/include/openssl/base.h")[0]
    texts = [read(crate / "aws-lc/LICENSE"), read(crate / "aws-lc/third_party/fiat/LICENSE")]
    return [upstream("AWS-LC", version, "Apache-2.0 AND ISC AND MIT AND BSD-3-Clause", texts)]


def lz4(_: Inputs, crate: Path) -> list[Component]:
    """This crate always compiles its bundled sources."""
    version = ".".join(find(r"#define LZ4_VERSION_(?:MAJOR|MINOR|RELEASE) +(\d+)", crate / "liblz4/lib/lz4.h"))
    return [upstream("LZ4", version, "BSD-2-Clause", [read(crate / "liblz4/lib/LICENSE")])]


BY_CRATE: dict[str, Callable[[Inputs, Path], list[Component]]] = {
    "aws-lc-sys": aws_lc, "librocksdb-sys": rocksdb, "lz4-sys": lz4, "tikv-jemalloc-sys": jemalloc,
}
# Crates with such a name that hold only Rust.
WITHOUT_C = {"linux-raw-sys"}


def of_crate(inputs: Inputs, name: str, directory: Path) -> list[Component]:
    """The libraries that a crate has linked into the binary."""
    if name in BY_CRATE:
        return BY_CRATE[name](inputs, directory)
    if name.endswith("-sys") and name not in WITHOUT_C:
        sys.exit(f"error: {name} may hold C or C++: add it to BY_CRATE or WITHOUT_C in {__file__}")
    return []
