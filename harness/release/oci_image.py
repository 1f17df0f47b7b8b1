"""The container images: one layer with the program, its libraries and CA certificates, and no shell.

Two images share the layer. `daymark` has the safer defaults, and `etcd` is configured like etcd's own image.
"""
import datetime
import hashlib
import json
import tempfile
from pathlib import Path
from typing import Any

from harness.release.components import CA_BUNDLE_SOURCES
from harness.release.file_tree import Tree, compress
from harness.release.release_inputs import Inputs, output

# The usual id of "nonroot". The Helm chart names it, too.
USER = 65532
SECOND = 1_000_000_000
MEDIA = "application/vnd.oci.image"
# The functions that a backtrace of a panic has to name: ours, openraft's, and those of std, by which it finds its own
# ends. The program in Daymark's own archive and the packages has all names.
NAMED_CRATES = ["daymark", "openraft", "std"]
NEEDED_SYMBOLS = [
    *(f"_ZN{length}{crate}*" for crate in NAMED_CRATES for length in ("[0-9]", "[0-9][0-9]")),
    *(f"_ZN{length}_$LT${crate}*" for crate in NAMED_CRATES for length in ("??", "???")),
    "_R*", "main",
]
# No flags and no variables of the member: it refuses a flag together with its variable, so either would forbid the other.
# Its default data directory is in the working directory, which is the volume.
DAYMARK_PROCESS: dict[str, Any] = {
    "User": f"{USER}:{USER}", "Entrypoint": ["/usr/bin/daymark"],
    "WorkingDir": "/var/lib/daymark", "Volumes": {"/var/lib/daymark": {}},
    "Healthcheck": {"Test": ["CMD", "/usr/bin/daymark", "health"], "Interval": 10 * SECOND,
                    "Timeout": 10 * SECOND, "StartPeriod": 60 * SECOND, "Retries": 3},
}
# Root owns the keys and the data that installers mount. A relative data directory has to stay where etcd had it.
ETCD_PROCESS: dict[str, Any] = {"User": "0:0", "Cmd": ["/usr/local/bin/etcd"], "WorkingDir": "/var/lib/etcd"}


def smaller_program(inputs: Inputs) -> bytes:
    with tempfile.TemporaryDirectory() as work:
        program = Path(work) / "daymark"
        kept = (f"--keep-symbol={names}" for names in NEEDED_SYMBOLS)
        output(inputs.tool("objcopy"), "--wildcard", "--strip-all", *kept, inputs.program_path, program)
        return program.read_bytes()


def root_files(inputs: Inputs, licences: str) -> Tree:
    tree = Tree()
    tree.add("usr/bin/daymark", smaller_program(inputs), 0o755)
    # The packages have no such link, because a real etcdctl may be installed beside them.
    tree.add_link("usr/bin/etcdctl", "daymark")
    for name in ["etcd", "etcdctl", "etcdutl"]:
        tree.add_hard_link(f"usr/local/bin/{name}", "usr/bin/daymark")
    for library in [inputs.loader, *inputs.libraries]:
        tree.add(str(library.relative_to("/")), library.read_bytes(), 0o755)
    # Not this machine's bundle, to which its owner may have added authorities.
    bundle = b"".join(file.read_bytes().strip() + b"\n" for file in sorted(CA_BUNDLE_SOURCES.glob("*.crt")))
    tree.add("etc/ssl/certs/ca-certificates.crt", bundle)
    tree.add("etc/passwd", f"root:x:0:0::/:/sbin/nologin\ndaymark:x:{USER}:{USER}::/var/lib/daymark:/sbin/nologin\n")
    tree.add("etc/group", f"root:x:0:\ndaymark:x:{USER}:\n")
    tree.add("etc/nsswitch.conf", "hosts: files dns\n")
    tree.add("etc/hosts", "127.0.0.1 localhost\n::1 localhost\n")
    tree.add("usr/share/doc/daymark/licenses.txt", licences)
    tree.add("tmp", None, 0o1777)
    tree.add("var/lib/etcd", None, 0o755)
    for directory in ["var/lib/daymark", "var/backups/daymark"]:
        tree.add(directory, None, 0o700, USER)
    return tree


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def configuration(inputs: Inputs, files: bytes, process: dict[str, Any]) -> dict[str, Any]:
    created = f"{datetime.datetime.fromtimestamp(inputs.time, datetime.UTC):%Y-%m-%dT%H:%M:%SZ}"
    labels = {"title": "Daymark", "version": inputs.version, "licenses": "Apache-2.0"}
    return {
        "created": created, "architecture": inputs.architecture, "os": "linux",
        "config": process | {
            "Env": ["PATH=/usr/local/bin:/usr/bin"], "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
            "Labels": {f"org.opencontainers.image.{name}": value for name, value in labels.items()},
        },
        "rootfs": {"type": "layers", "diff_ids": [digest(files)]},
        "history": [{"created": created, "created_by": "scripts/package"}],
    }


def make(inputs: Inputs, licences: str) -> dict[str, bytes]:
    """Both images, by the names of their files."""
    files = root_files(inputs, licences).tar(inputs.time)
    compressed = compress(files)
    images = [("daymark", inputs.version, DAYMARK_PROCESS), ("etcd", inputs.etcd_tag, ETCD_PROCESS)]
    return dict(archive(inputs, name, version, configuration(inputs, files, process), compressed)
                for name, version, process in images)


def archive(inputs: Inputs, name: str, version: str, settings: dict[str, Any], compressed: bytes) -> tuple[str, bytes]:
    """An OCI layout with Docker's manifest.json beside it, so that tools of both kinds load it."""
    layout = Tree()

    def path(blob: dict[str, Any]) -> str:
        return "blobs/" + blob["digest"].replace(":", "/")

    def add_blob(kind: str, content: bytes) -> dict[str, Any]:
        blob = {"mediaType": f"{MEDIA}.{kind}", "digest": digest(content), "size": len(content)}
        layout.add(path(blob), content)
        return blob

    layer = add_blob("layer.v1.tar+gzip", compressed)
    config = add_blob("config.v1+json", json.dumps(settings).encode())
    manifest = {"schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json", "config": config, "layers": [layer]}
    tag = f"{name}:{version}"
    entry = add_blob("manifest.v1+json", json.dumps(manifest).encode()) | {
        "platform": {"architecture": inputs.architecture, "os": "linux"},
        "annotations": {"org.opencontainers.image.ref.name": version, "io.containerd.image.name": f"docker.io/library/{tag}"},
    }
    layout.add("index.json", json.dumps({"schemaVersion": 2, "mediaType": f"{MEDIA}.index.v1+json", "manifests": [entry]}))
    layout.add("oci-layout", json.dumps({"imageLayoutVersion": "1.0.0"}))
    layout.add("manifest.json", json.dumps([{"Config": path(config), "RepoTags": [tag], "Layers": [path(layer)]}]))
    return f"{name}-{version}-image-{inputs.architecture}.tar", layout.tar(inputs.time)
