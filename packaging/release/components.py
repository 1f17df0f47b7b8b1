"""What the program and the image consist of, as a CycloneDX list and as the licence texts that go with them."""
import collections
import dataclasses
import datetime
import json
import re
import sys
import tomllib
import urllib.parse
from pathlib import Path
from typing import Any

from release_inputs import CHECKOUT, PACKAGING, Inputs, output

CA_BUNDLE_SOURCES = Path("/usr/share/ca-certificates/mozilla")
COMMON_LICENCES = Path("/usr/share/common-licenses")

# C and C++ inside of crates. By crate: name, licence, the licence files, and the file and pattern of the version.
VENDORED = {
    "librocksdb-sys": ("RocksDB", "(Apache-2.0 OR GPL-2.0-only) AND BSD-3-Clause",
                       ["rocksdb/LICENSE.Apache", "rocksdb/LICENSE.leveldb"],
                       "rocksdb/include/rocksdb/version.h", r"#define ROCKSDB_(?:MAJOR|MINOR|PATCH) (\d+)"),
    "lz4-sys": ("LZ4", "BSD-2-Clause", ["liblz4/lib/LICENSE"],
                "liblz4/lib/lz4.h", r"#define LZ4_VERSION_(?:MAJOR|MINOR|RELEASE) +(\d+)"),
    "tikv-jemalloc-sys": ("jemalloc", "BSD-2-Clause", ["jemalloc/COPYING"], "Cargo.toml", r'\nversion = "[^"]*\+([0-9.]+)'),
    "aws-lc-sys": ("AWS-LC", "Apache-2.0 AND ISC AND MIT AND BSD-3-Clause",
                   ["aws-lc/LICENSE", "aws-lc/third_party/fiat/LICENSE"],
                   "aws-lc/include/openssl/base.h", r'AWSLC_VERSION_NUMBER_STRING "(.*)"'),
}
# Crates with such a name that hold only Rust.
WITHOUT_C = {"linux-raw-sys"}
# The licence of what the image takes from each of Debian's source packages.
SYSTEM_LICENCES = {"glibc": "LGPL-2.1-or-later", "gcc": "GPL-3.0-or-later WITH GCC-exception-3.1", "ca-certificates": "MPL-2.0"}
# A component under any other licence stops the release, so that somebody reads it first.
PERMISSIVE = {"0BSD", "Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "BSL-1.0", "ISC", "LLVM-exception", "MIT", "MIT-0",
              "Unicode-3.0", "Unlicense", "Zlib"}
# Choices of which Daymark takes the Apache License, and not the other one.
CHOICES = {"Apache-2.0 OR GPL-2.0-only"}


@dataclasses.dataclass
class Component:
    name: str
    version: str
    licence: str
    purl: str
    texts: list[str]
    sha256: str | None = None
    # For the libraries of image and archive: Debian's source package, with its version.
    debian_source: str | None = None


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8", errors="replace").strip()


def purl(kind: str, name: str, version: str) -> str:
    return f"pkg:{kind}/{name}@{urllib.parse.quote(version)}"


def linked_crates(target: str) -> set[tuple[str, str]]:
    """Names and versions of the crates in the program, with the features that a build of the workspace gives them."""
    tree = output("cargo", "tree", "--locked", "--workspace", "--target", target, "--edges", "normal,no-proc-macro",
                  "--prefix", "depth", "--color", "never")
    uses = collections.defaultdict(set)
    path: list[tuple[str, str]] = []
    for depth, name, version in re.findall(r"^(\d+)(\S+) v(\S+)", tree, re.MULTILINE):
        path[int(depth):] = [(name, version)]
        if len(path) > 1:
            uses[path[-2]].add(path[-1])
    found: set[tuple[str, str]] = set()
    waiting = {crate for crate in uses if crate[0] == "daymark-server"}
    while waiting:
        found |= waiting
        waiting = {used for crate in waiting for used in uses[crate]} - found
    return found


def crate_component(package: dict[str, Any], sha256: str | None) -> Component:
    name, version = package["name"], package["version"]
    licence = re.sub(r" ?/ ?", " OR ", package["license"] or "unknown")
    if licence not in CHOICES and set(re.findall(r"[^ ()]+", licence)) - {"AND", "OR", "WITH"} - PERMISSIVE:
        sys.exit(f"error: {name} has the licence {licence}: if Daymark may ship it, add it to PERMISSIVE in {__file__}")
    files = sorted(Path(package["manifest_path"]).parent.iterdir())
    texts = [read(file) for file in files if file.is_file() and re.match(r"(?i)(un)?licen[cs]e|copy|notice", file.name)]
    if not texts and "Apache-2.0" in licence:
        texts = [read(COMMON_LICENCES / "Apache-2.0")]
    elif not texts and licence == "MIT":
        authors = ", ".join(package["authors"]) or f"the authors of {name}"
        texts = [f"Copyright (c) {authors}\n\n{read(PACKAGING / 'release/MIT.txt')}"]
    elif not texts:
        sys.exit(f"error: {name} comes without the text of its licence, {licence}")
    return Component(name, version, licence, purl("cargo", name, version), texts, sha256)


def vendored_component(crate: str, directory: Path) -> Component:
    if crate not in VENDORED:
        sys.exit(f"error: {crate} may hold C or C++: add it to VENDORED or WITHOUT_C in {__file__}")
    name, licence, files, version_file, pattern = VENDORED[crate]
    version = ".".join(re.findall(pattern, read(directory / version_file)))
    if not version:
        sys.exit(f"error: {directory / version_file} no longer has the version of {name}")
    return Component(name, version, licence, purl("generic", name.lower(), version), [read(directory / file) for file in files])


def of_program() -> list[Component]:
    """Everything of others that is linked into the program."""
    rustc = dict(re.findall(r"^(\w+): (.*)", output("rustc", "-vV"), re.MULTILINE))
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", rustc["host"]))
    locked = tomllib.loads(read(CHECKOUT / "Cargo.lock"))["package"]
    checksums = {(package["name"], package["version"]): package.get("checksum") for package in locked}
    linked = linked_crates(rustc["host"])
    apache = [read(COMMON_LICENCES / "Apache-2.0")]
    found = [Component("Rust standard library", rustc["release"], "MIT OR Apache-2.0",
                       purl("generic", "rust-std", rustc["release"]), apache)]
    for package in metadata["packages"]:
        key = package["name"], package["version"]
        if key in linked and package["source"]:
            found.append(crate_component(package, checksums[key]))
            if key[0].endswith("-sys") and key[0] not in WITHOUT_C:
                found.append(vendored_component(key[0], Path(package["manifest_path"]).parent))
    return sorted(found, key=lambda component: (component.name.lower(), component.version))


def of_system(inputs: Inputs) -> list[Component]:
    """The Debian packages from which image and archive take libraries, and the image its CA certificates."""
    owners = {output("dpkg-query", "--search", f"*/{path.parent.name}/{path.name}").split(":")[0] for path in inputs.libraries}
    found = []
    for name in sorted(owners | {"ca-certificates"}):
        fields = "${Version} ${source:Package} ${source:Version}\n"
        version, source, source_version = output("dpkg-query", "--show", "--showformat", fields, name).split()[:3]
        notice = read(Path("/usr/share/doc", name, "copyright"))
        named = {COMMON_LICENCES / file.rstrip(".") for file in re.findall(r"common-licenses/([\w.-]+)", notice)}
        texts = [notice, *(read(file) for file in sorted(named) if file.exists())]
        found.append(Component(name, version, SYSTEM_LICENCES[re.sub(r"-\d+$", "", source)], purl("deb/debian", name, version),
                               texts, debian_source=f"{source} {source_version}"))
    return found


def licence_texts(components: list[Component]) -> str:
    """A list of the components, and then each text once, with the components that it belongs to."""
    lines = ["Daymark is under the Apache License 2.0. Its API is built from the protocol definitions of etcd and gRPC,",
             "and its table of Kubernetes fields from those of The Kubernetes Authors,",
             "which have the same licence. It includes the following work of others. Where Apache-2.0 is one of several",
             "choices, Daymark uses the work under that licence.", ""]
    owners = collections.defaultdict(list, {read(CHECKOUT / "LICENSE"): ["Daymark"]})
    for component in components:
        lines.append(f"{component.name} {component.version}: {component.licence}")
        if component.debian_source:
            lines.append(f"    Only in image or archive. Source: {component.debian_source} at https://snapshot.debian.org")
        for text in component.texts:
            owners[text].append(f"{component.name} {component.version}")
    for text, names in owners.items():
        lines += ["", "=" * 79, *names, "=" * 79, "", text]
    return "\n".join(lines) + "\n"


def cyclonedx(inputs: Inputs, components: list[Component]) -> str:
    def describe(component: Component) -> dict[str, Any]:
        described: dict[str, Any] = {"type": "library", "bom-ref": component.purl, "name": component.name,
                                     "version": component.version, "purl": component.purl,
                                     "licenses": [{"expression": component.licence}]}
        if component.sha256:
            described["hashes"] = [{"alg": "SHA-256", "content": component.sha256}]
        if component.debian_source:
            described["description"] = f"From Debian's source package {component.debian_source}; not part of the program"
        return described

    daymark = Component("daymark", inputs.version, "Apache-2.0", purl("generic", "daymark", inputs.version), [])
    time = datetime.datetime.fromtimestamp(inputs.time, datetime.UTC)
    return json.dumps({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"timestamp": f"{time:%Y-%m-%dT%H:%M:%SZ}", "component": describe(daymark) | {"type": "application"}},
        "components": [describe(component) for component in components],
    }, indent=2) + "\n"
