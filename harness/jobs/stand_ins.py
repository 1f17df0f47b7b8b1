"""Stand-ins for systemctl, journalctl and ssh on the machines of a test, where neither systemd nor sshd runs.

The first argument names the program. systemctl starts a service as the package's unit says: user, variables, working
directory, umask and command, and it waits for READY=1. It applies none of the unit's sandbox and restarts nothing by
itself. A call that a stand-in does not know fails, so that the manual cannot use it unchecked."""
import ctypes
import os
import pwd
import re
import select
import shlex
import signal
import socket
import subprocess
import sys
from pathlib import Path

UNIT = Path("/run/systemd/system/daymark.service")
PID = Path("/run/daymark.pid")
JOURNAL = Path("/run/daymark.journal")
ENABLED = Path("/run/daymark.enabled")


def assignments(path: Path) -> dict[str, str]:
    """As in systemd, the last one counts, and quotes around a value are dropped."""
    return {name: value for name, _, value in re.findall(r'^(\w+)=("?)(.*)\2$', path.read_text(), re.MULTILINE)}


def descriptor_of(pid: int) -> int:
    """Becomes readable when the process has ended. Negative if there is none. Some builds of Python lack `os.pidfd_open`."""
    return ctypes.CDLL(None).pidfd_open(pid, 0)


def running() -> int | None:
    """A descriptor of the service's process."""
    process = descriptor_of(int(PID.read_text())) if PID.exists() else -1
    return None if process < 0 or select.select([process], [], [], 0)[0] else process


def stop() -> None:
    if (process := running()) is not None:
        os.kill(int(PID.read_text()), signal.SIGTERM)
        select.select([process], [], [])


def start() -> None:
    if running() is not None:
        return
    unit = assignments(UNIT)
    assert unit["Type"] == "notify"
    user = pwd.getpwnam(unit["User"])
    variables = dict(pair.split("=", 1) for pair in unit["Environment"].split())
    variables |= assignments(Path(unit["EnvironmentFile"])) | {"NOTIFY_SOCKET": f"@notify-{os.getpid()}"}
    state = Path("/var/lib", unit["StateDirectory"])
    os.chown(state, user.pw_uid, user.pw_gid)
    state.chmod(int(unit["StateDirectoryMode"], 8))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications, JOURNAL.open("ab") as journal:
        notifications.bind(f"\0notify-{os.getpid()}")
        service = subprocess.Popen(
            shlex.split(unit["ExecStart"]), env=variables, cwd=unit["WorkingDirectory"], umask=int(unit["UMask"], 8),
            user=user.pw_uid, group=user.pw_gid, extra_groups=[], start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=journal, stderr=journal)
        PID.write_text(str(service.pid))
        ended = descriptor_of(service.pid)
        while notifications.fileno() in select.select([notifications.fileno(), ended], [], [])[0]:
            if b"READY=1" in notifications.recv(4096):
                return
    sys.exit(f"daymark.service has ended with {service.wait()} before it was ready")


def main() -> None:
    match sys.argv[1:]:
        case ["systemctl", "daemon-reload"]:
            pass
        case ["systemctl", "enable", "--now", "daymark"]:
            ENABLED.touch()
            start()
        case ["systemctl", "start", "daymark"]:
            start()
        case ["systemctl", "stop", "daymark"]:
            stop()
        case ["systemctl", "restart", "daymark"]:
            stop()
            start()
        case ["journalctl", "-u", "daymark", "-n", lines]:
            print(*JOURNAL.read_text().splitlines()[-int(lines):], sep="\n")
        case ["ssh", host, *command]:
            holder = Path(os.environ["SITE"], host, "pid").read_text()
            os.execvp("nsenter", ["nsenter", "--target", holder, "--net", "--mount", "sh", "-c", " ".join(command)])
        case unknown:
            sys.exit(f"the test has no stand-in for: {shlex.join(unknown)}")


if __name__ == "__main__":
    main()
