"""Machines with the addresses and paths of the manual, made of namespaces. It knows none of the jobs.

A site is a process with its own network, mounts and process ids, so everything ends with it. Each machine has its own
network and mounts within the site. A bridge joins them, and nothing leads outside. What a machine writes to /etc,
/usr/bin, /var and /run stays in memory."""
import os
import re
import select
import shlex
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from pathlib import Path

from page import ROOT

# How long anything may take on a slow, busy machine.
DEADLINE_SECONDS = 120
# What an operator types when a program asks for a password.
PASSWORD = "s3cret"
# The command that makes a site.
SITE = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]

# Runs in the new namespaces of a machine, whose directory is $1, and then keeps them alive.
BOOT = """
for directory in etc usr/bin var; do
    upper="$1/upper/$directory" work="$1/work/$directory"
    mkdir -p "$upper" "$work"
    mount -t overlay overlay -o "lowerdir=/$directory,upperdir=$upper,workdir=$work" "/$directory"
done
mkdir -p /var/lib/daymark /etc/daymark
for directory in /run /etc/daymark; do mount -t tmpfs -o mode=755 tmpfs $directory; done
mount -t tmpfs -o size=4g tmpfs /var/lib/daymark
mkdir -p /run/systemd/system
touch /usr/bin/daymark
echo up
exec sleep infinity
"""


def eventually(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"this did not happen: {what}"
        time.sleep(0.1)


def open_site(directory: Path) -> None:
    """Prepares the site that this process is. Machines keep their files in `directory`."""
    assert os.getpid() == 1, "only a site may change network and mounts"
    network = "ip link add site type bridge && ip link set site up"
    subprocess.run(["sh", "-c", f'mount -t tmpfs tmpfs "$0" && mkdir "$0/bin" && {network}', directory], check=True)
    for name in ["systemctl", "journalctl", "ssh"]:
        command = shlex.join([sys.executable, "-B", str(Path(__file__).with_name("stand_ins.py")), name])
        (directory / "bin" / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        (directory / "bin" / name).chmod(0o755)


class Machine:
    """A machine on which the package is installed with DAYMARK_START=no. a has the address 10.0.0.1, b 10.0.0.2."""

    def __init__(self, site: Path, name: str, program: Path) -> None:
        self.name, self.address = name, f"10.0.0.{ord(name) - ord('a') + 1}"
        self.directory = site / self.address
        (self.directory / "home").mkdir(parents=True)
        (self.directory / "exported").touch()
        self.variables = {"PATH": f"{site}/bin:/usr/sbin:/usr/bin:/sbin:/bin", "SITE": str(site)}
        self.holder = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-ec", BOOT, "boot", self.directory],
                                       stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline() == b"up\n", "the machine has no mounts of its own"
        (self.directory / "pid").write_text(str(self.holder.pid))
        cable = f"ip link add to-{name} master site up type veth peer name eth0 netns {self.holder.pid}"
        subprocess.run(cable.split(), check=True)
        self.run(f"ip link set lo up; ip address add {self.address}/24 dev eth0; ip link set eth0 up")
        self.install(program)
        self.run(f"""cd {shlex.quote(str(ROOT / "packaging"))}
            cp systemd/daymark.service /run/systemd/system/
            install -m 644 systemd/daymark.env /etc/daymark/
            DAYMARK_START=no sh debian/postinst configure""")

    def install(self, program: Path) -> None:
        """Puts a program in place, as a package does. A running member keeps its old one."""
        self.run(f"mount --bind {shlex.quote(str(program))} /usr/bin/daymark")

    def attempt(self, commands: str) -> tuple[int, str]:
        """Types commands into a root shell on a terminal, up to the first that fails. Returns the exit code and all
        output. Exported variables stay for the next call."""
        home, exported = (shlex.quote(str(self.directory / name)) for name in ["home", "exported"])
        script = f". {exported}; cd {home}\n{commands}\nexport -p >{exported}"
        enter = ["nsenter", "--target", str(self.holder.pid), "--net", "--mount", "setsid", "--ctty"]
        terminal, line = os.openpty()
        shell = subprocess.Popen([*enter, "bash", "-euo", "pipefail", "-c", script], env=self.variables,
                                 stdin=line, stdout=line, stderr=line)
        os.close(line)
        try:
            output = converse(terminal)
            return shell.wait(), output
        finally:
            os.close(terminal)

    def run(self, commands: str) -> str:
        code, output = self.attempt(commands)
        assert code == 0, f"exit code {code} on {self.name}:\n{commands}\n--- output ---\n{output}"
        return output

    def succeeds(self, commands: str) -> bool:
        return self.attempt(commands)[0] == 0

    def read(self, path: str) -> str:
        return Path(f"/proc/{self.holder.pid}/root{path}").read_text()

    def log(self) -> str:
        return self.read("/run/daymark.journal")

    def member_pid(self) -> int:
        return int(self.read("/run/daymark.pid"))

    def fail(self) -> None:
        """The machine is lost for good."""
        self.run(f"ip link set eth0 down; kill -KILL {self.member_pid()}")


def converse(terminal: int) -> str:
    """Reads a terminal until its programs have ended, and answers their questions for a password."""
    output, deadline = b"", time.monotonic() + DEADLINE_SECONDS
    while True:
        is_in_time = select.select([terminal], [], [], max(0, deadline - time.monotonic()))[0]
        assert is_in_time, f"the commands do not end:\n{output.decode(errors='replace')}"
        try:
            output += os.read(terminal, 65536)
        except OSError:
            # Linux reports the end as an error.
            return output.decode(errors="replace").replace("\r\n", "\n")
        if re.search(rb"(?i)password[^\n]*: ?\Z", output[-200:]):
            # A program may discard what was typed before it has switched the echo off.
            eventually("the echo is off", lambda: not termios.tcgetattr(terminal)[3] & termios.ECHO)
            os.write(terminal, f"{PASSWORD}\n".encode())
