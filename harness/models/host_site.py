"""The two clusters on which host_lives.py runs its lives, and the commands that their host gives."""
import contextlib
import os
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from harness.fixtures.members import Cluster
from harness.fixtures.tls import EC, Certificates, TlsMember
from harness.models.host_clients import GUEST, WAIT_SECONDS_MAX, Door, Gateway

CLUSTERS = ("east", "west")
# The host looks at its tenants through the gateway, as this user. That is much cheaper than a command.
LOOKER: dict[str, object] = {"name": "looker", "password": "secret"}


class Authority(Certificates):
    """Also issues the certificates of root and of the clients."""

    def __init__(self, directory: str) -> None:
        super().__init__(directory, EC)
        self.admit("root")
        self.guest = self.admit(GUEST)

    def admit(self, name: str) -> ssl.SSLContext:
        """Issues a certificate with this common name, and returns the context of its clients."""
        self.issue(name, f"/O={name}" if name == GUEST else f"/CN={name}")
        return self.client_context(name)


class Ended(NamedTuple):
    """The end of a command. The status is None if it was killed."""
    status: int | None
    said: str


class Hung(Exception):
    """A command has not ended in time."""


class Site:
    """Two clusters of one member, with client certificates and authentication as in docs/guides/tenants.md."""

    def __init__(self, program: str, authority: Authority, cleanup: contextlib.ExitStack) -> None:
        self.program, self.authority = program, authority
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="host-lives-"))
        self.as_root = authority.client_flags("root")
        self.members = {name: TlsMember("daymark", program, self.directory, name, authority) for name in CLUSTERS}
        self.gateways = {name: Gateway(name, member, {GUEST: authority.guest}) for name, member in self.members.items()}
        for name, member in self.members.items():
            member.flags += ["--bcrypt-cost=4", "--auth-token-ttl=86400"]
            cluster = Cluster([member], cleanup, self.as_root)
            gateway, door = cleanup.enter_context(contextlib.closing(self.gateways[name])), Door(name)
            for user in ({"name": "root", "options": {"no_password": True}}, LOOKER):
                gateway.call(door, "auth/user/add", user)
                gateway.call(door, "auth/user/grant", {"user": user["name"], "role": "root"})
            cluster.daymark("auth", "enable")
            gateway.token = gateway.call(door, "auth/authenticate", LOOKER)["token"]
        # How long each kind of command has taken last.
        self.seconds: dict[str, float] = {}

    @contextlib.contextmanager
    def started(self, cluster: str, words: Sequence[str]) -> Iterator[tuple[subprocess.Popen[bytes], Callable[[], str]]]:
        """A command of root, and a function that returns what it has said so far. It is killed at the end."""
        command = [self.program, *words, "--endpoints", self.members[cluster].client_url(), *self.as_root]
        with tempfile.TemporaryFile(dir=self.directory) as log, subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, bufsize=0, env={"TMPDIR": self.directory}) as process:
            try:
                yield process, lambda: os.pread(log.fileno(), 1 << 20, 0).decode(errors="replace").strip()
            finally:
                process.kill()

    def command(self, cluster: str, words: Sequence[str], kill_at: float | None = None,
                when_ready: Callable[[], None] | None = None) -> Ended:
        """Runs a command. `kill_at` is the share of its usual time after which it is killed. A move that waits for the
        order to switch gets it after `when_ready`."""
        kind, begun = " ".join(words[:2]) + " back" * ("--take-back" in words), time.monotonic()
        limit = WAIT_SECONDS_MAX if kill_at is None else kill_at * self.seconds.get(kind, 0.03)
        with self.started(cluster, words) as (process, said):
            while process.poll() is None:
                if time.monotonic() - begun > limit:
                    if kill_at is None:
                        raise Hung(f"`{' '.join(words)}` has not ended after {limit} s: {said()}")
                    return Ended(None, said())
                if when_ready and "ready: type switch" in said():
                    when_ready()
                    when_ready = None
                    with contextlib.suppress(BrokenPipeError):
                        assert process.stdin
                        process.stdin.write(b"switch\n")
                time.sleep(0.002)
            if process.returncode == 0:
                self.seconds[kind] = min(time.monotonic() - begun, 0.5)
            return Ended(process.returncode, said())

    def tenants(self, cluster: str) -> list[dict[str, Any]]:
        """The records of all tenants, also of those that are being filled."""
        return [listed["tenant"] for listed in self.gateways[cluster].call(Door(cluster), "tenant/list", {}).get("tenants", [])]

    def record(self, cluster: str, name: str) -> dict[str, Any]:
        """That of the complete tenant with this name; empty if there is none."""
        return next((it for it in self.tenants(cluster) if it["name"] == name and not it.get("filling")), {})

    def clear(self) -> None:
        """Deletes all tenants. The clusters remember only their names."""
        for cluster, gateway in self.gateways.items():
            for tenant in self.tenants(cluster):
                gateway.call(Door(cluster), "tenant/delete", {"name": tenant["name"], "id": tenant["id"]})
