"""What the program and the image consist of, as a CycloneDX list and as the licence texts that go with them."""
import collections
import datetime
import json
import platform
import re
import sys
import tomllib
from pathlib import Path
from typing import Any

from harness import ROOT
from harness.release import native_libraries
from harness.release.component_record import COMMON_LICENCES, LICENCES, Component, purl, read
from harness.release.release_inputs import Inputs, output

CA_BUNDLE_SOURCES = Path("/usr/share/ca-certificates/mozilla")
DISTRIBUTION = platform.freedesktop_os_release()["ID"]

# The licence of what the image takes from each of Debian's source packages.
SYSTEM_LICENCES = {"glibc": "LGPL-2.1-or-later", "gcc": native_libraries.GCC_LICENCE, "ca-certificates": "MPL-2.0"}
# A component under any other licence stops the release, so that somebody reads it first.
PERMISSIVE = {"0BSD", "Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "BSL-1.0", "ISC", "LLVM-exception", "MIT", "MIT-0",
              "Unicode-3.0", "Unlicense", "Zlib"}
# Choices of which Daymark takes the Apache License, and not the other one.
CHOICES = {"Apache-2.0 OR GPL-2.0-only"}


def linked_crates(inputs: Inputs, target: str) -> set[tuple[str, str]]:
    """Names and versions of the crates in the program."""
    tree = output("cargo", "tree", "--locked", "--package", "daymark-server", "--target", target,
                  "--edges", "normal,no-proc-macro", "--prefix", "none", "--color", "never")
    # A build of the whole workspace enables more features, which link more crates. Their panics name their source files.
    named = re.findall(rb"/(?:registry/src/[\w.-]+|crates)/([\w-]+?)-(\d+\.\d+\.\d+[\w.+-]*)/", inputs.program)
    return {*re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE), *((name.decode(), version.decode()) for name, version in named)}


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
        texts = [f"Copyright (c) {authors}\n\n{read(LICENCES / 'MIT.txt')}"]
    elif not texts:
        sys.exit(f"error: {name} comes without the text of its licence, {licence}")
    return Component(name, version, licence, purl("cargo", name, version), texts, sha256)


def of_program(inputs: Inputs) -> list[Component]:
    """Everything of others that is linked into the program."""
    compiler = re.search(r"rustc version (\S+)", output("readelf", "--string-dump=.comment", inputs.program_path))
    if not compiler or ".symtab" not in output("readelf", "--sections", inputs.program_path):
        sys.exit(f"error: {inputs.program_path} is stripped, so its components cannot be listed. Use the unstripped binary.")
    target = f"{inputs.processor}-unknown-linux-gnu"
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform", target))
    locked = tomllib.loads(read(ROOT / "Cargo.lock"))["package"]
    checksums = {(package["name"], package["version"]): package.get("checksum") for package in locked}
    linked = linked_crates(inputs, target)
    if unknown := linked - {(package["name"], package["version"]) for package in metadata["packages"]}:
        sys.exit(f"error: {inputs.program_path} has crates that Cargo.lock does not list: "
                 f"{', '.join(map(' '.join, sorted(unknown)))}. Build it from this checkout, with --locked.")
    apache = [read(COMMON_LICENCES / "Apache-2.0")]
    found = [Component("Rust standard library", compiler[1], "MIT OR Apache-2.0",
                       purl("generic", "rust-std", compiler[1]), apache)]
    for package in metadata["packages"]:
        key = package["name"], package["version"]
        if key in linked and package["source"]:
            found.append(crate_component(package, checksums[key]))
            found += native_libraries.of_crate(inputs, key[0], Path(package["manifest_path"]).parent)
    return sorted(found, key=lambda component: (component.name.lower(), component.version))


def of_system(inputs: Inputs) -> list[Component]:
    """The Debian packages from which image and archive take libraries, and the image its CA certificates."""
    owners = {output("dpkg-query", "--search", f"*/{path.parent.name}/{path.name}").split(":")[0] for path in inputs.libraries}
    found = []
    for name in sorted(owners | {"ca-certificates"}):
        fields = "${Version} ${source:Package} ${source:Version}\n"
        package = f"{name}:{inputs.architecture}" if name in owners else name
        version, source, source_version = output("dpkg-query", "--show", "--showformat", fields, package).split()[:3]
        notice = read(Path("/usr/share/doc", name, "copyright"))
        named = {COMMON_LICENCES / file.rstrip(".") for file in re.findall(r"common-licenses/([\w.-]+)", notice)}
        texts = [notice, *(read(file) for file in sorted(named) if file.exists())]
        licence = SYSTEM_LICENCES.get(re.sub(r"-\d+$", "", source))
        if not licence:
            sys.exit(f"error: {inputs.program_path} needs {name}: if Daymark may ship it, add it to SYSTEM_LICENCES in {__file__}")
        found.append(Component(name, version, licence, purl(f"deb/{DISTRIBUTION}", name, version), texts,
                               debian_source=f"{source} {source_version}"))
    return found


def licence_texts(components: list[Component]) -> str:
    """A list of the components, and then each text once, with the components that it belongs to."""
    lines = ["Daymark is under the Apache License 2.0. Its API is built from the protocol definitions of etcd and gRPC,",
             "and its names of Kubernetes' fields from those of The Kubernetes Authors, which have the same licence.",
             "It includes the following work of others. Where Apache-2.0 is one of several choices, Daymark uses the",
             "work under that licence.", ""]
    owners = collections.defaultdict(list, {read(ROOT / "LICENSE"): ["Daymark"]})
    for component in components:
        lines.append(f"{component.name} {component.version}: {component.licence}")
        if component.debian_source:
            place = "at https://snapshot.debian.org" if DISTRIBUTION == "debian" else f"of {DISTRIBUTION.title()}"
            lines.append(f"    Only in image or archive. Source: {component.debian_source} {place}")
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
            described["description"] = f"From the source package {component.debian_source}; not part of the program"
        return described

    daymark = Component("daymark", inputs.version, "Apache-2.0", purl("generic", "daymark", inputs.version), [])
    time = datetime.datetime.fromtimestamp(inputs.time, datetime.UTC)
    return json.dumps({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": {"timestamp": f"{time:%Y-%m-%dT%H:%M:%SZ}", "component": describe(daymark) | {"type": "application"}},
        "components": [describe(component) for component in components],
    }, indent=2) + "\n"
