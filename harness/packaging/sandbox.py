"""What the checks of a release share. tests/system/tests/packaging.rs starts each as `CHECK RELEASE WORK [TOOL]`, as root, in
namespaces of its own: mounts, addresses and processes end with it."""
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from harness.fixtures.waiting import polls

RELEASE, WORK = Path(sys.argv[1]), Path(sys.argv[2])
Command = Sequence[str | Path]


def released(pattern: str) -> Path:
    (file,) = RELEASE.glob(pattern)
    return file


def attempt(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False, timeout=600)


def run(*command: str | Path) -> str:
    done = attempt(*command)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def eventually(what: str, holds: Callable[[], object]) -> None:
    if not any(holds() for _ in polls()):
        for log in sorted(WORK.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
        sys.exit(f"never happened: {what}")


def succeeds_eventually(*command: str | Path) -> None:
    eventually(" ".join(map(str, command)), lambda: attempt(*command).returncode == 0)


def start(name: str, command: Command) -> subprocess.Popen[bytes]:
    with open(WORK / f"{name}.log", "ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def stop(process: subprocess.Popen[bytes], number: int = signal.SIGTERM) -> None:
    """Sends a signal to a program, or to the first process of a container."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    os.kill(int(children[0]) if children else process.pid, number)
    eventually(f"signal {number} ends {process.args!r}", lambda: process.poll() is not None)
    assert number == signal.SIGKILL or process.returncode in (0, -number, 128 + number), process


def start_container(name: str, command: Command) -> subprocess.Popen[bytes]:
    """As process 1, which the kernel spares all signals that it does not handle."""
    return start(name, ["unshare", "--pid", "--fork", "--kill-child", *command])


def enter(root: Path, user: str = "0:0", variables: Mapping[str, str] | None = None, directory: str = "/") -> list[str | Path]:
    """The beginning of a command that runs in `root` as uid:gid, with only these variables."""
    uid, gid = user.split(":")
    return ["env", "-i", *(f"{name}={value}" for name, value in (variables or {}).items()),
            "/usr/bin/unshare", f"--root={root}", f"--wd={directory}", f"--setuid={uid}", f"--setgid={gid}"]


def bind(source: Path, target: Path) -> None:
    if not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        (target.mkdir if source.is_dir() else target.touch)()
    run("mount", "--bind", source, target)


def add_kernel_files(root: Path) -> None:
    for path in ["proc", "dev/null", "dev/urandom"]:
        bind(Path("/", path), root / path)


def unpack_image(name: str) -> tuple[Path, dict[str, Any]]:
    """The files and the configuration of an image, as skopeo and umoci read them."""
    archive = released(f"{name}-*-image-*.tar")
    layout = f"{WORK}/layout:{name}"
    run("skopeo", "--insecure-policy", "--tmpdir", WORK, "copy", f"oci-archive:{archive}", f"oci:{layout}")
    run("umoci", "unpack", "--image", layout, WORK / name)
    return WORK / name / "rootfs", json.loads(run("skopeo", "inspect", "--config", "--raw", f"oci:{layout}"))["config"]


assert os.getpid() == 1, "this check mounts and listens: run it in namespaces of its own"
run("ip", "link", "set", "lo", "up")
