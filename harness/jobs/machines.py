"""Machines with the addresses and paths of the manual, made of namespaces. It knows none of the jobs.

A site is a process with its own network, mounts and process ids, so everything ends with it. Each machine has its own
network and mounts within the site. A bridge joins them, and nothing leads outside. What a machine writes to /etc,
/usr/bin, /var and /run stays in memory."""
import contextlib
import os
import re
import select
import shlex
import subprocess
import sys
import tempfile
import termios
import threading
import time
from pathlib import Path

from harness import ROOT
from harness.fixtures.waiting import DEADLINE_SECONDS, eventually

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

    def __init__(self, site: Path, name: str, program: Path, address: str = "") -> None:
        self.name, self.address = name, address or f"10.0.0.{ord(name) - ord('a') + 1}"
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
        self.run(f"ip link set lo up; ip address add {self.address}/8 dev eth0; ip link set eth0 up")
        self.install(program)
        self.run(f"""cd {shlex.quote(str(ROOT / "packaging"))}
            cp systemd/daymark.service /run/systemd/system/
            install -m 644 systemd/daymark.env /etc/daymark/
            DAYMARK_START=no sh debian/postinst configure""")

    def install(self, program: Path) -> None:
        """Puts a program in place, as a package does. A running member keeps its old one."""
        self.run(f"mount --bind {shlex.quote(str(program))} /usr/bin/daymark")

    def open_shell(self, commands: str) -> tuple[subprocess.Popen[bytes], int]:
        """Starts a root shell that runs commands up to the first that fails. Returns it and its terminal."""
        home, exported = (shlex.quote(str(self.directory / name)) for name in ["home", "exported"])
        script = f". {exported}; cd {home}\n{commands}\nexport -p >{exported}"
        enter = ["nsenter", "--target", str(self.holder.pid), "--net", "--mount", "setsid", "--ctty"]
        terminal, line = os.openpty()
        shell = subprocess.Popen([*enter, "bash", "-euo", "pipefail", "-c", script], env=self.variables,
                                 stdin=line, stdout=line, stderr=line)
        os.close(line)
        return shell, terminal

    def attempt(self, commands: str) -> tuple[int, str]:
        """Runs commands in a new shell. Returns the exit code and all output. Exported variables stay for the next call."""
        shell, terminal = self.open_shell(commands)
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


class Terminal:
    """A shell that stays open, for commands that keep running, read input, or need the functions of earlier ones."""
    PROMPT = "<prompt>"

    def __init__(self, machine: Machine, commands: str = "") -> None:
        """Starts `commands`. Without any, the shell waits for `run`."""
        self.directory = machine.directory
        self.unread = bytearray()
        self.shell, self.terminal = machine.open_shell(
            commands or f'stty -echo; while echo "{self.PROMPT}"; read -r typed; do . "$typed"; done')
        self.listener = threading.Thread(target=self.listen, daemon=True)
        self.listener.start()
        if not commands:
            self.expect(self.PROMPT)

    def listen(self) -> None:
        # Linux reports the end as an error.
        with contextlib.suppress(OSError):
            while output := os.read(self.terminal, 65536):
                self.unread.extend(output.replace(b"\r", b""))

    def type(self, line: str) -> None:
        os.write(self.terminal, f"{line}\n".encode())

    def expect(self, pattern: str) -> str:
        """Waits for output that matches, and returns what came before it."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not (found := re.search(pattern.encode(), bytes(self.unread))):
            may_come = self.shell.poll() is None and time.monotonic() < deadline
            assert may_come, f"no {pattern!r}, exit code {self.shell.poll()}:\n{self.unread.decode(errors='replace')}"
            time.sleep(0.05)
        del self.unread[:found.end()]
        return found.string[:found.start()].decode(errors="replace")

    def run(self, commands: str) -> str:
        with tempfile.NamedTemporaryFile(dir=self.directory) as file:
            Path(file.name).write_text(commands)
            self.type(file.name)
            return self.expect(self.PROMPT)

    def wait(self) -> None:
        """The commands have to end, with success."""
        self.listener.join(DEADLINE_SECONDS)
        assert not self.listener.is_alive() and self.shell.wait() == 0, self.unread.decode(errors="replace")

    def interrupt_at(self, pattern: str) -> None:
        """Presses Ctrl-C once the output matches."""
        self.expect(pattern)
        assert self.shell.poll() is None, f"the commands have ended:\n{self.unread.decode(errors='replace')}"
        os.write(self.terminal, b"\x03")
        self.shell.wait(DEADLINE_SECONDS)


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
