"""Patroni runs a PostgreSQL primary on three members of etcd 3.5. Daymark takes them over, their data migrates into a tenant, and
that tenant moves to a cluster with a lower Raft term, and back. The primary must never be demoted."""
import argparse
import contextlib
import json
import os
import pathlib
import select
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import urllib.request
from collections.abc import Callable, Sequence
from typing import Any

from harness import TOOLS
from harness.fixtures.gateway import call
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, free_port, run
from harness.fixtures.waiting import DEADLINE_SECONDS, polls

POSTGRES = f"{TOOLS}/postgresql-15/usr/lib/postgresql/15/bin"
# Patroni cannot send a header, so the host name selects the tenant.
TENANT = "localhost"
LEADS = "the leader with the lock"


def term(member: Server) -> int:
    return int(call(member, "maintenance/status", {}, timeout=60)["raftTerm"])


class Balancer(socketserver.ThreadingTCPServer):
    """A TCP load balancer. A change of `members` affects only new connections."""
    daemon_threads = True

    def __init__(self, members: Sequence[Server]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.members = members
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, client_address: Any) -> None:
        for member in self.members:
            try:
                upstream = socket.create_connection(("127.0.0.1", member.client))
            except OSError:
                continue
            other = {request: upstream, upstream: request}
            with upstream, contextlib.suppress(OSError):
                while data := (ready := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                    other[ready].sendall(data)
            return


class Patroni:
    """One node. Its timeouts are the defaults, but it renews its lock every second, so that it meets every interruption."""

    def __init__(self, root: pathlib.Path, store: str, cleanup: contextlib.ExitStack) -> None:
        ports = [free_port(), free_port()]
        self.api, self.database = (f"127.0.0.1:{port}" for port, _ in ports)
        self.log = root / "patroni.log"
        self.checks = 0
        (root / "patroni.yml").write_text(json.dumps({
            "scope": "shop", "name": "primary",
            "restapi": {"listen": self.api, "connect_address": self.api},
            "etcd3": {"hosts": [store], "use_proxies": True},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"loop_wait": 1}, "initdb": ["no-sync", "no-locale", {"auth": "scram-sha-256"}]},
            "postgresql": {
                "listen": self.database, "connect_address": self.database, "bin_dir": POSTGRES,
                "data_dir": str(root / "postgres"), "pgpass": str(root / "pgpass"),
                "authentication": {role: {"username": role, "password": root.name} for role in ("superuser", "replication")},
                "parameters": {"unix_socket_directories": str(root), "jit": "off"},
            },
        }))
        self.url = f"postgresql://superuser:{root.name}@{self.database}/postgres"
        for _, keeper in ports:
            keeper.close()
        # PostgreSQL refuses to run as root, and another user could not read root's tools.
        as_user = ["unshare", "--map-user=nobody", "--map-group=nogroup"] if os.geteuid() == 0 else []
        with self.log.open("wb") as log:
            self.process = subprocess.Popen([*as_user, sys.executable, "-m", "patroni", str(root / "patroni.yml")], cwd=root,
                                            env={"PATH": os.environ["PATH"], "PYTHONPATH": f"{TOOLS}/patroni"},
                                            stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        cleanup.callback(self.process.wait, DEADLINE_SECONDS)
        cleanup.callback(self.process.terminate)
        self.wait("it leads", lambda: LEADS in self.log.read_text())
        self.started = self.sql("create table steps (name text); select pg_postmaster_start_time()")

    def sql(self, statements: str) -> str:
        return run([f"{POSTGRES}/psql", "-XAtq", "-c", statements, self.url]).strip()

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        for _ in polls(pause=0.2):
            log = self.log.read_text()
            assert "demot" not in log.lower(), f"the primary was demoted:\n{log[-4000:]}"
            if condition():
                return
            if self.process.poll() is not None:
                break
        raise AssertionError(f"not reached: {what}\n{log[-4000:]}")

    def check(self, step: str) -> None:
        """Patroni has to renew its lock, and to apply a setting that it gets through the store."""
        renewals = self.log.read_text().count(LEADS)
        self.wait(f"it renews its lock after {step}", lambda: self.log.read_text().count(LEADS) >= renewals + 3)
        self.checks += 1
        setting = f"{10 + self.checks}MB"
        patch = json.dumps({"postgresql": {"parameters": {"work_mem": setting}}}).encode()
        urllib.request.urlopen(urllib.request.Request(f"http://{self.api}/config", patch, method="PATCH"), timeout=60).close()
        self.wait(f"it applies a setting after {step}", lambda: self.sql("show work_mem") == setting)
        assert self.sql(f"insert into steps values ('{step}'); select pg_postmaster_start_time()") == self.started
        print(f"the primary takes writes after {step}, and was not demoted", flush=True)


def start_together(members: Sequence[Server]) -> None:
    for member in members:
        member.spawn(members)
    for member in members:
        member.wait()


def check(program: str, root: str, cleanup: contextlib.ExitStack) -> None:
    members = [Server("etcd", f"{TOOLS}/etcd-3.5/etcd", root, name) for name in "abc"]
    old, new = (Server("daymark", program, root, name, flags=["--daymark-tenant-domain=."]) for name in ("old", "new"))
    for member in (*members, old, new):
        cleanup.callback(member.kill)
    start_together(members)
    new.start()
    old.start()
    while term(old) <= term(new):
        old.stop()
        old.start()
    balancer = Balancer(members)
    patroni = Patroni(pathlib.Path(root), f"{TENANT}:{balancer.server_address[1]}", cleanup)
    patroni.check("its start on etcd")

    before = term(members[0])
    for member in members:
        member.stop()
        member.binary = program
        member.flags.append("--daymark-take-over")
        member.spawn(members)
    for member in members:
        member.wait()
        assert term(member) >= before
    patroni.check("the take-over")

    switch = ["--switch", "--allow-unprotected"]
    run([program, "tenant", "move", TENANT, "--from-cluster", "--endpoints", members[0].address(), "--to", old.address(),
         "--open", *switch])
    balancer.members = [old]
    for member in members:
        member.kill()
    patroni.check("the migration into a tenant")

    for source, target in ((old, new), (new, old)):
        run([program, "tenant", "move", TENANT, "--endpoints", source.address(), "--to", target.address(), *switch])
        balancer.members = [target]
        patroni.check(f"a move from term {term(source)} to term {term(target)}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", default=default_daymark())
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="patroni-") as directory, contextlib.ExitStack() as stack:
        check(options.program, directory, stack)
