"""The life of the Debian package on a Debian 12 without a compiler. systemd does not run there: a stand-in notes what the
package asks of it, and this check starts the services as their units say."""
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import harness
from harness.packaging.sandbox import WORK, add_kernel_files, attempt, enter, eventually, released, run, start, stop

ROOT = WORK / "root"
VARIABLES = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND": "noninteractive"}
INSIDE = enter(ROOT, variables=VARIABLES)
INSTALL = ["apt-get", "install", "-y", "/tmp/daymark.deb"]
SYSTEMCTL = """#!/bin/sh
case "$*" in
*is-enabled* | *preset*) exec /bin/systemctl.real --root=/ "$@" ;;
*is-active*) exit 3 ;;
*daemon-reload*) ;;
*) echo "$*" >>/tmp/asked ;;
esac
"""


def prepare_machine() -> None:
    ROOT.mkdir()
    # No devices can be created in the user namespace of with-arm64.sh.
    run("cp", "-a", *(path for path in Path(sys.argv[3]).iterdir() if path.name != "dev"), ROOT)
    add_kernel_files(ROOT)
    (ROOT / "etc/hosts").write_text("127.0.0.1 localhost\n")
    assert attempt(*INSIDE, "sh", "-c", "command -v cc || command -v cargo").returncode != 0
    (ROOT / "run/systemd/system").mkdir(parents=True)
    (ROOT / "usr/bin/systemctl").rename(ROOT / "usr/bin/systemctl.real")
    (ROOT / "usr/bin/systemctl").write_text(SYSTEMCTL)
    (ROOT / "usr/bin/systemctl").chmod(0o755)
    run("cp", released("*.deb"), ROOT / "tmp/daymark.deb")


def asked() -> list[str]:
    """What systemd was asked to do since the last call, without options."""
    file = ROOT / "tmp/asked"
    words = file.read_text().split() if file.exists() else []
    file.unlink(missing_ok=True)
    return [word for word in words if not word.startswith("-")]


def enabled() -> list[str]:
    return [link.name for link in ROOT.glob("etc/systemd/system/*.wants/daymark*")]


def assignments(path: str) -> list[tuple[str, str]]:
    return re.findall(r"^(\w+)=(.*)$", (ROOT / path.lstrip("/")).read_text(), re.MULTILINE)


def start_unit(name: str) -> subprocess.Popen[bytes]:
    """Starts a service with the user, variables and command of its unit, and waits for its word if it gives one."""
    unit = dict(assignments(f"lib/systemd/system/{name}.service"))
    variables = dict(pair.split("=", 1) for pair in unit.get("Environment", "").split()) | dict(assignments(unit["EnvironmentFile"]))
    command = []
    for word in shlex.split(unit["ExecStart"]):
        command += [variables[word[2:-1]]] if word.startswith("${") else variables[word[1:]].split() if word[0] == "$" else [word]
    user = ":".join(run(*INSIDE, "getent", "passwd", unit["User"]).split(":")[2:4])
    assert not user.startswith("0:")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind("\0notify")
        process = start(name, [*enter(ROOT, user, variables | {"NOTIFY_SOCKET": "@notify"}, unit.get("WorkingDirectory", "/")), *command])
        if unit["Type"] == "notify":
            eventually(f"{name} says that it is ready", lambda: select.select([notifications], [], [], 0)[0])
            assert notifications.recv(4096) == b"READY=1"
    return process


def has_the_key() -> bool:
    return run(*INSIDE, "etcdctl", "get", "greeting", "--print-value-only") == "hello\n"


def first_installation() -> subprocess.Popen[bytes]:
    began = time.monotonic()
    run(*INSIDE, *INSTALL)
    assert asked() == ["start", "daymark.service"]
    member = start_unit("daymark")
    run(*INSIDE, "daymark", "put", "greeting", "hello")
    seconds = time.monotonic() - began
    print(f"from the package to the first put: {seconds:.1f} s")
    assert seconds < 60 and has_the_key()
    assert enabled() == ["daymark.service"]
    assert any((ROOT / "var/lib/daymark/data").iterdir())
    assert (ROOT / "etc/daymark/backup.env").stat().st_mode & 0o077 == 0
    assert any((ROOT / "usr/share/daymark/monitoring").iterdir())
    assert run(*INSIDE, "dpkg", "--verify", "daymark") == ""
    verified = attempt(*INSIDE, "systemd-analyze", "verify", "--man=no", "daymark.service", "daymark-backup.service")
    assert (verified.returncode, verified.stderr) == (0, ""), verified.stderr
    assert "daymark" in run(*INSIDE, "bash", "-c", ". /usr/share/bash-completion/completions/daymark; complete -p daymark")
    return member


def first_steps() -> None:
    """Runs the README's commands as a user without rights, beside the member that the package has started."""
    section = (harness.ROOT / "README.md").read_text().split("## Try three members")[1]
    first, second, more = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[:3]
    assert len((first + second).splitlines()) == 3, "three commands lead to the first event"
    shell = [*enter(ROOT, "65534:65534", VARIABLES), "bash", "-ec"]
    export, watch = second.splitlines()
    began = time.monotonic()
    demo = start("demo", [*shell, f"exec {first}"])
    eventually("three members", lambda: "3 of 3 members serve" in (WORK / "demo.log").read_text())
    (console,) = re.findall(r"http://\S+", first)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(console) as page:
        assert b"<title>" in page.read()
    watcher = start("watch", [*shell, f"{export}\nexec {watch}"])
    eventually("an event", lambda: "PUT\ndemo/jobs/" in (WORK / "watch.log").read_text())
    seconds = time.monotonic() - began
    print(f"from the installed package to three members, the console and an event: {seconds:.1f} s")
    assert seconds < 60
    assert run(*shell, f"{export}\n{more}").endswith("  - waiting\n  + running\n")
    assert run(*INSIDE, "etcdctl", "get", "jobs/1") == "", "the package's member is not touched"
    stop(watcher)
    demo.send_signal(signal.SIGINT)
    assert demo.wait() == 0 and not list(ROOT.glob("tmp/daymark-demo-*"))


def examples_are_settings() -> None:
    """The member would warn about a variable that it does not know."""
    flags = run(*INSIDE, "daymark", "--help")
    for variable in re.findall(r"^#ETCD_(\w+)=", (ROOT / "etc/daymark/daymark.env").read_text(), re.MULTILINE):
        assert f"--{variable.lower().replace('_', '-')} " in flags, variable


def the_manual_has_its_pages() -> None:
    """The changelog is there under the name that Debian requires."""
    pages = [page for part in ("guides", "reference") for page in (ROOT / "usr/share/doc/daymark/docs" / part).glob("*.md")]
    links = {page.parent / link for page in pages for link in re.findall(r"]\(([\w./-]+\.md)[#)]", page.read_text())}
    missing = [link for link in links if not link.exists() and link.name != "CHANGELOG.md"]
    assert links and not missing, missing


def backups() -> None:
    backup = start_unit("daymark-backup")
    restore = [*INSIDE, "daymark", "backup", "restore", "--from", "/var/backups/daymark", "--data-dir", "/tmp/restored"]
    eventually("a backup that can be restored", lambda: attempt(*restore).returncode == 0)
    stop(backup)


def upgrade() -> None:
    """To a package that differs in its version."""
    settings = ROOT / "etc/daymark/daymark.env"
    settings.write_text(settings.read_text() + "ETCD_AUTO_COMPACTION_RETENTION=1h\n")
    run("dpkg-deb", "--raw-extract", released("*.deb"), WORK / "next")
    run("sed", "-i", "s/^Version: .*/&+next/", WORK / "next/DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", WORK / "next", ROOT / "tmp/next.deb")
    assert "nothing was started or restarted" in run(*INSIDE, "apt-get", "install", "-y", "/tmp/next.deb")
    assert asked() == [] and has_the_key() and settings.read_text().endswith("=1h\n")


def removal(member: subprocess.Popen[bytes]) -> None:
    run(*INSIDE, "systemctl.real", "--root=/", "enable", "daymark-backup")
    run(*INSIDE, "dpkg", "--remove", "daymark")
    assert asked() == ["stop", "daymark-backup.service", "daymark.service"]
    stop(member)
    assert (ROOT / "etc/daymark/daymark.env").exists() and not (ROOT / "usr/bin/daymark").exists()
    said = run(*INSIDE, "dpkg", "--purge", "daymark")
    assert "/var/lib/daymark was kept" in said and "/var/backups/daymark was kept" in said, said
    assert not (ROOT / "etc/daymark").exists() and enabled() == []


def starts_nothing(reason: str, *variables: str) -> None:
    said = run(*INSIDE, "env", *variables, "dpkg", "--install", "/tmp/daymark.deb")
    assert reason in said and asked() == [] and enabled() == [], said


def installations_that_start_nothing() -> None:
    purge: list[str | Path] = [*INSIDE, "dpkg", "--purge", "daymark"]
    starts_nothing("/var/lib/daymark is not empty")
    member = start_unit("daymark")
    assert has_the_key()
    stop(member)
    run(*purge)
    (ROOT / "var/lib/daymark").rename(ROOT / "tmp/old")
    asked()
    starts_nothing("DAYMARK_START is no", "DAYMARK_START=no")
    run(*purge)
    asked()
    with socket.create_server(("127.0.0.1", 2379)):
        starts_nothing("port 2379 or 2380 is in use")
    run(*purge)
    asked()
    (ROOT / "var/lib/etcd").mkdir()
    starts_nothing("may run etcd")


prepare_machine()
running = first_installation()
first_steps()
examples_are_settings()
the_manual_has_its_pages()
backups()
upgrade()
removal(running)
installations_that_start_nothing()
