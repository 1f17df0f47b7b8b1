"""Packages a program that is built already: make_release.py PROGRAM ARCHITECTURE DIRECTORY. Started by scripts/package."""
import hashlib
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import ROOT
from harness.release import components, debian_package, oci_image
from harness.release.file_tree import Tree, compress
from harness.release.release_inputs import PACKAGING, Inputs


def make_archive(inputs: Inputs, licences: str) -> tuple[str, bytes]:
    tree = Tree()
    tree.add("bin/daymark", inputs.program, 0o755)
    tree.add("bin/daymark-portable", (PACKAGING / "archive/daymark-portable").read_bytes(), 0o755)
    tree.add("lib/ld.so", inputs.loader.read_bytes(), 0o755)
    for library in inputs.libraries:
        tree.add(f"lib/{library.name}", library.read_bytes())
    inputs.add_shared_files(tree, "share", "site-functions")
    tree.add_directory("systemd", PACKAGING / "systemd")
    tree.add("LICENSE", (ROOT / "LICENSE").read_bytes())
    tree.add("licenses.txt", licences)
    tree.add("README", (PACKAGING / "archive/README").read_text().format(
        version=inputs.version, requirements=inputs.requirements()))
    name = f"daymark-{inputs.version}-linux-{inputs.architecture}"
    return f"{name}.tar.gz", compress(tree.tar(inputs.time, name))


def make_etcd_archives(inputs: Inputs, licences: str) -> dict[str, bytes]:
    """With the paths of etcd's own archive, which installers derive from etcd's version or from the file's name."""
    tree = Tree()
    program = oci_image.smaller_program(inputs)
    # Not links, which cannot be extracted alone.
    for name in ["etcd", "etcdctl", "etcdutl"]:
        tree.add(name, program, 0o755)
    tree.add("LICENSE", (ROOT / "LICENSE").read_bytes())
    tree.add("licenses.txt", licences)
    platform = f"linux-{inputs.architecture}"
    top = f"etcd-v{inputs.etcd_version}-{platform}"
    content = compress(tree.tar(inputs.time, top))
    return {f"etcd-v{inputs.etcd_tag}-{platform}.tar.gz": content, f"daymark-{inputs.version}/{top}.tar.gz": content}


def make_chart(inputs: Inputs) -> tuple[str, bytes]:
    source = PACKAGING / "helm/daymark"
    if not {f"version: {inputs.version}", f"appVersion: {inputs.version}"} <= set((source / "Chart.yaml").read_text().splitlines()):
        sys.exit(f"error: set version and appVersion in {source}/Chart.yaml to {inputs.version}")
    tree = Tree()
    tree.add_directory("daymark", source)
    return f"daymark-{inputs.version}.tgz", compress(tree.tar(inputs.time))


def main(program: Path, architecture: str, out: Path) -> None:
    inputs = Inputs(program, architecture)
    print(f"==> packaging Daymark {inputs.version} into {out}", file=sys.stderr)
    linked = components.of_program(inputs)
    everything = linked + components.of_system(inputs)
    licences = components.licence_texts(everything)
    with ThreadPoolExecutor() as threads:
        made = [threads.submit(debian_package.make, inputs, components.licence_texts(linked)),
                threads.submit(make_archive, inputs, licences)]
        etcd_archives = threads.submit(make_etcd_archives, inputs, licences)
        files = oci_image.make(inputs, licences) | dict([make_chart(inputs), *(future.result() for future in made)])
        files |= etcd_archives.result()
    files[f"daymark-{inputs.version}.cdx.json"] = components.cyclonedx(inputs, everything).encode()
    files[f"daymark-{inputs.version}-licenses.txt"] = licences.encode()
    files["SHA256SUMS"] = "".join(f"{hashlib.sha256(files[name]).hexdigest()}  {name}\n" for name in sorted(files)).encode()
    for name, content in files.items():
        (out / name).parent.mkdir(exist_ok=True)
        (out / name).write_bytes(content)
        print(f"{len(content) / 1e6:6.1f} MB  {name}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]))
