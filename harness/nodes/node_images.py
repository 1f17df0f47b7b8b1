"""The images and the chart that the nodes get. All are made from local programs, so nothing is pulled."""
import json
import os
import re
import subprocess
from pathlib import Path

from harness import TOOLS
from harness.release import oci_image
from harness.release.file_tree import Tree
from harness.release.make_release import make_chart
from harness.release.release_inputs import Inputs

KUBERNETES_VERSION = "1.34.3"
KUBERNETES = TOOLS / f"kubernetes-{KUBERNETES_VERSION}/bin"
REPOSITORY = "localhost/k8s"
# Where the manual's reader has pushed Daymark's images.
REGISTRY = "registry.example.org"
PAUSE = f"{REPOSITORY}/pause:3.10.1"
STOCK_ETCD_VERSION = "3.6"
STOCK_ETCD = TOOLS / f"etcd-{STOCK_ETCD_VERSION}"
# The tag that this kubeadm installs. The image holds a later patch release.
STOCK_ETCD_TAG = "3.6.5-0"
# Before an upgrade, kubeadm runs `pause -v` as a Job, which has to end.
PAUSE_SOURCE = """
#include <signal.h>
#include <unistd.h>
int main(int count, char **words) { signal(SIGTERM, _exit); signal(SIGCHLD, SIG_IGN); while (count == 1) pause(); }
"""


def write_image(directory: Path, name: str, program: Path) -> None:
    """An image of one program and its libraries."""
    loader = "/lib64/ld-linux-x86-64.so.2"
    loaded = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
    root = Tree()
    root.add("tmp", None, 0o1777)
    root.add(f"usr/local/bin/{program.name}", program.read_bytes(), 0o755)
    for library in [loader, *re.findall(r"=> (/\S+)", loaded)]:
        root.add(library[1:], Path(library).read_bytes(), 0o755)
    layer = root.tar(0)
    image = Tree()
    image.add("layer.tar", layer)
    image.add("config.json", json.dumps({
        "architecture": "amd64", "os": "linux", "config": {"Entrypoint": [program.name], "Env": ["PATH=/usr/local/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [oci_image.digest(layer)]}}))
    image.add("manifest.json", json.dumps([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]))
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{program.name}.tar").write_bytes(image.tar(0))


def write_kubernetes(files: Path) -> None:
    subprocess.run(["cc", "-static", "-x", "c", "-o", files / "pause", "-"], input=PAUSE_SOURCE, text=True, check=True)
    write_image(files / "node", PAUSE, files / "pause")
    write_image(files / "node", f"{REPOSITORY}/coredns:v1.8.4", KUBERNETES / "coredns")
    write_image(files / "control-plane", f"{REPOSITORY}/etcd:{STOCK_ETCD_TAG}", STOCK_ETCD / "etcd")
    for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]:
        write_image(files / "control-plane", f"{REPOSITORY}/{name}:v{KUBERNETES_VERSION}", KUBERNETES / name)


def write_release(files: Path, program: Path) -> None:
    """The images and the chart of scripts/package, without the licence texts, and the program for the nodes' PATH."""
    os.environ["SOURCE_DATE_EPOCH"] = "0"
    inputs = Inputs(program, "amd64")
    release = files / "release"
    release.mkdir(exist_ok=True)
    for name, content in [*oci_image.make(inputs, "").items(), make_chart(inputs), ("daymark", inputs.program)]:
        (release / name).write_bytes(content)
    (release / "daymark").chmod(0o755)
