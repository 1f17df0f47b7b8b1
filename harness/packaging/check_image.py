"""The image runs as its configuration says, and the archive runs on a system without glibc."""
import json
import shutil
from pathlib import Path

from harness.packaging.sandbox import (
    WORK,
    add_kernel_files,
    attempt,
    bind,
    enter,
    eventually,
    released,
    run,
    start,
    start_container,
    stop,
    succeeds_eventually,
    unpack_image,
)

IMAGE_BYTES_MAX = 60_000_000


def image() -> None:
    root, config = unpack_image("daymark")
    archive = released("daymark-*-image-*.tar")
    as_docker = json.loads(run("skopeo", "--tmpdir", WORK, "inspect", "--config", "--raw", f"docker-archive:{archive}"))
    assert as_docker["config"] == config
    files = (file.stat() for file in root.rglob("*") if file.is_file() and not file.is_symlink())
    unpacked = sum({file.st_ino: file.st_size for file in files}.values())
    print(f"the image has {archive.stat().st_size / 1e6:.1f} MB, unpacked {unpacked / 1e6:.1f} MB")
    assert archive.stat().st_size < IMAGE_BYTES_MAX
    # Only scripts/release optimises at link time, and only its binary names a commit.
    assert unpacked < IMAGE_BYTES_MAX or "Git SHA: Not provided" in run(root / "usr/bin/daymark", "--version")
    assert (root / "etc/ssl/certs/ca-certificates.crt").read_text().count("BEGIN CERTIFICATE") > 100

    bind(root, root)
    add_kernel_files(root)
    for volume in config["Volumes"]:
        bind(root / volume[1:], root / volume[1:])
    run("mount", "-o", "remount,bind,ro", root)
    assert not config["User"].startswith("0:")
    inside = enter(root, config["User"], dict(pair.split("=", 1) for pair in config["Env"]), config["WorkingDir"])
    kind, *health = config["Healthcheck"]["Test"]
    assert kind == "CMD" and attempt(*inside, *health).returncode == 1
    member = start_container("image", [*inside, *config["Entrypoint"]])
    succeeds_eventually(*inside, *health)
    run("etcdctl", "put", "greeting", "hello")
    stop(member)
    member = start_container("image", [*inside, *config["Entrypoint"], "--log-level=warn"])
    succeeds_eventually(*inside, *health)
    assert run("etcdctl", "get", "greeting", "--print-value-only") == "hello\n"
    assert (root / "usr/bin/etcdctl").readlink() == Path("daymark")
    assert run(*inside, "/usr/bin/etcdctl", "member", "list") == run("etcdctl", "member", "list")
    stop(member)


def archive() -> None:
    root = WORK / "busybox"
    (root / "bin").mkdir(parents=True)
    (root / "opt").mkdir()
    shutil.copy("/bin/busybox", root / "bin")
    for tool in ["sh", "dirname", "readlink"]:
        (root / "bin" / tool).symlink_to("busybox")
    add_kernel_files(root)
    run("tar", "-xf", released("daymark-*-linux-*.tar.gz"), "-C", root / "opt", "--strip-components=1")
    assert "Daymark Version" in run(root / "opt/bin/daymark", "--version")
    inside = enter(root, variables={"PATH": "/bin"})
    assert attempt(*inside, "/opt/bin/daymark", "--version").returncode != 0
    (root / "bin/daymark").symlink_to(Path("/opt/bin/daymark-portable"))
    (root / "etc").mkdir()
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    member = start("archive", [*inside, "daymark"])
    succeeds_eventually(*inside, "daymark", "health")
    run("etcdctl", "put", "greeting", "hello")
    stop(member)
    # The members of the demo need the archive's loader, too.
    (root / "tmp").mkdir()
    demo = start("demo", [*inside, "daymark", "demo"])
    eventually("three members", lambda: "3 of 3 members serve" in (WORK / "demo.log").read_text())
    demo.terminate()
    assert demo.wait() == 0


def etcd_layout() -> None:
    root, config = unpack_image("etcd")
    assert "Entrypoint" not in config and config["User"] == "0:0"
    add_kernel_files(root)
    inside = enter(root, config["User"], dict(pair.split("=", 1) for pair in config["Env"]), config["WorkingDir"])
    member = start_container("etcd", [*inside, *config["Cmd"]])
    succeeds_eventually(*inside, "etcdctl", "endpoint", "health")
    run(*inside, "etcdctl", "snapshot", "save", "/tmp/saved.db")
    run(*inside, "etcdutl", "snapshot", "status", "/tmp/saved.db")
    stop(member)
    assert (root / "var/lib/etcd/default.etcd").is_dir()

    version = run(*inside, "etcd", "--version").splitlines()[0].removeprefix("etcd Version: ")
    packed = released(f"daymark-*/etcd-v{version}-linux-*.tar.gz")
    assert packed.read_bytes() == released("etcd-*-linux-*.tar.gz").read_bytes()
    unpacked = WORK / packed.name.removesuffix(".tar.gz")
    for name in ["etcdutl", "etcdctl", "etcd"]:
        run("tar", "-xf", packed, "-C", WORK, f"{unpacked.name}/{name}")
    # Installers copy the programs out one by one.
    for directory in [unpacked, root / "usr/local/bin"]:
        for name, argument in [("etcd", "--version"), ("etcdctl", "version"), ("etcdutl", "version")]:
            assert not (directory / name).is_symlink() and version in run(directory / name, argument)


image()
archive()
etcd_layout()
