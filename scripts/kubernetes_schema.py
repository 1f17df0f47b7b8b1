#!/usr/bin/env python3
"""Writes server/diagnostics/src/kubernetes/schema.txt, the names and types of the fields of Kubernetes' built-in kinds.
It reads Kubernetes' Go modules, and compiles nothing. For a new release of Kubernetes, change VERSION and SUMS.

The .proto files give the number and type of each field. The tags of the Go types give its name in JSON, and say whether
JSON leaves out its zero value. schema.rs describes the format."""
import argparse
import functools
import json
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

VERSION = "v0.38.0"
SUMS = {
    "k8s.io/api": "h1:fExTVbaCwiszifvdBkSVSkuiri3Hz8bxy4oQMmJ1hRo=",
    "k8s.io/apimachinery": "h1:X3Uwhd8mbdR71km4PoGATRMs++/DvLC/xtwaQnyiByM=",
}
TARGET = Path(__file__).resolve().parent.parent / "server/diagnostics/src/kubernetes/schema.txt"
HEADER = f"""# Written by scripts/kubernetes_schema.py from k8s.io/api and k8s.io/apimachinery {VERSION}.
# Copyright The Kubernetes Authors. Licensed under the Apache License, Version 2.0.
"""

# The API server answers requests of these groups, and stores none of their objects.
UNSTORED_GROUPS = {"admission", "apidiscovery", "authentication", "authorization", "imagepolicy"}
SCALARS = {"string": "string", "bytes": "bytes", "bool": "bool", "int32": "int", "int64": "int"}
# Messages that have their own form in JSON.
SPECIAL = {
    "k8s.io.apimachinery.pkg.apis.meta.v1.Time": "time",
    "k8s.io.apimachinery.pkg.apis.meta.v1.MicroTime": "microtime",
    "k8s.io.apimachinery.pkg.apis.meta.v1.FieldsV1": "json",
    "k8s.io.apimachinery.pkg.runtime.RawExtension": "json",
    "k8s.io.apimachinery.pkg.api.resource.Quantity": "quantity",
    "k8s.io.apimachinery.pkg.util.intstr.IntOrString": "intorstring",
}
# Stands for the name of a message in its own fields, until that name is chosen.
SELF = "@"
PROTO_FIELD = re.compile(r"^ +(?:(optional|repeated) (\S+)|map<string, (\S+)>) \w+ = (\d+);", re.MULTILINE)
GO_FIELD = re.compile(r'^\t(?:\w+ +)?(\S+) +`(?=.*json:"([^"]*)")(?=.*protobuf:"\w+,(\d+))', re.MULTILINE)


@functools.cache
def module_directory(module: str) -> Path:
    answer = json.loads(subprocess.check_output(["go", "mod", "download", "-json", f"{module}@{VERSION}"],
                                                cwd=tempfile.gettempdir()))
    if answer["Sum"] != SUMS[module]:
        sys.exit(f"error: {module}@{VERSION} has the checksum {answer['Sum']}, and SUMS has another")
    return Path(answer["Dir"])


@functools.cache
def sources(package: str) -> tuple[str, str]:
    """The .proto file and the handwritten Go code of a package such as k8s.io.api.core.v1."""
    module, *folders = package.removeprefix("k8s.io.").split(".")
    directory = module_directory(f"k8s.io/{module}").joinpath(*folders)
    files = [file for file in sorted(directory.glob("*.go")) if "generated" not in file.name]
    return (directory / "generated.proto").read_text(), "\n".join(file.read_text() for file in files)


def block(text: str, opening: str) -> str | None:
    """What stands between the braces of a declaration."""
    found = re.search(rf"^{opening} ?\{{(\}}|.*?^\}})", text, re.MULTILINE | re.DOTALL)
    return found[1] if found else None


class Schema:
    """Messages by their name. The versions of a group share a message where its fields are the same."""

    def __init__(self) -> None:
        self.messages: dict[str, str] = {}
        self.types: dict[str, str] = dict(SPECIAL)

    def type_of(self, package: str, name: str) -> str:
        if name in SCALARS:
            return SCALARS[name]
        full_name = name[1:] if name.startswith(".") else f"{package}.{name}"
        if full_name not in self.types:
            self.types[full_name] = self.add(*full_name.rsplit(".", 1))
        return self.types[full_name]

    def add(self, package: str, name: str) -> str:
        proto, go = sources(package)
        if re.search(rf"^type {name} \[\]string$", go, re.MULTILINE):
            return "strings"
        if other := re.search(rf"^type {name} (v1\.)?([A-Z]\w+)$", go, re.MULTILINE):
            return self.type_of(f"{package.rpartition('.')[0]}.v1" if other[1] else package, other[2])
        message, struct = block(proto, f"message {name}"), block(go, f"type {name} struct")
        if message is None or struct is None or re.search(rf"\b{name}\) MarshalJSON\(", go):
            sys.exit(f"error: {package}.{name} is no plain struct: add it to SPECIAL, and to protobuf.rs")
        fields = " ".join(self.fields(package, name, message, struct))
        unique, number = name, 1
        while self.messages.setdefault(unique, fields) != fields:
            number += 1
            unique = f"{name}{number}"
        return unique

    def fields(self, package: str, owner: str, message: str, struct: str) -> Iterator[str]:
        tags = {number: (go_type, tag.split(",")) for go_type, tag, number in GO_FIELD.findall(struct)}
        for label, single, mapped, number in sorted(PROTO_FIELD.findall(message), key=lambda field: int(field[3])):
            go_type, (name, *options) = tags[number]
            shape = "%" if mapped else "*" if label == "repeated" else ""
            # Protobuf has every field that is no pointer, also if it is zero.
            if not shape and not go_type.startswith("*") and single in SCALARS and "omitempty" in options:
                shape = "?"
            type_name = SELF if single == owner else self.type_of(package, single or mapped)
            yield f"{number}:{name}:{shape}{type_name}"


def copy_samples(target: Path) -> None:
    """Copies Kubernetes' sample of each stored kind, in which every field is set, in protobuf and in JSON."""
    target.mkdir(parents=True)
    for file in module_directory("k8s.io/api").glob("testdata/HEAD/*.json"):
        sample = json.loads(file.read_text())
        if "name" in sample.get("metadata", {}) and sample["apiVersion"].split(".")[0] not in UNSTORED_GROUPS:
            for source in (file, file.with_suffix(".pb")):
                (target / source.name).write_bytes(source.read_bytes())


def write_schema() -> None:
    schema, kinds = Schema(), []
    # Stable versions come first, so that their messages get the plain names.
    files = sorted(module_directory("k8s.io/api").glob("*/*/generated.proto"), key=lambda it: (it.parent.name, it))
    for folder, version in (file.parts[-3:-1] for file in files if file.parts[-3] not in UNSTORED_GROUPS):
        package = f"k8s.io.api.{folder}.{version}"
        _, go = sources(package)
        [group] = re.findall(r'^const GroupName = "(.*)"', go, re.MULTILINE)
        for kind in re.findall(r"^type (\w+) struct \{", go, re.MULTILINE):
            struct = block(go, f"type {kind} struct") or ""
            if "metav1.TypeMeta" in struct and "metav1.ObjectMeta" in struct:
                kinds.append(f"{group}/{version}/{kind} {schema.type_of(package, kind)}".lstrip("/"))
    messages = [f"{name} {fields.replace(SELF, name)}".rstrip() for name, fields in schema.messages.items()]
    TARGET.write_text(HEADER + "".join(f"{line}\n" for line in sorted(kinds) + sorted(messages)))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--samples", type=Path, metavar="DIRECTORY", help="only copy the samples that tests decode")
    if samples := parser.parse_args().samples:
        copy_samples(samples)
    else:
        write_schema()
