"""Runs the preflight beside healthy clusters of etcd 3.4 to 3.7 that are set up in unusual ways, and exits with 1 if it is wrong.

The preflight has to pass, and to compare each member with the others. The take-over then has to keep the data. Unlike in
preflights.py, no client writes meanwhile, because etcd leaves some things unwritten only while it is idle."""
import contextlib
import functools
import itertools
import json
import os
import random
import socket
import subprocess
import sys
import threading
from collections.abc import Callable

from harness.fixtures.gateway import encoded
from harness.fixtures.grpc_client import Connection, field
from harness.fixtures.members import free_port
from harness.models.preflight_defects import HttpOnly, ProxyServer
from harness.models.take_over_clients import eventually, repeated
from harness.models.take_over_cluster import QUICK_ELECTIONS, VERSIONS, Cluster, Member, new_parser, play_rounds

# A preflight takes a few seconds. One that repeats its copy without end takes many minutes.
PREFLIGHT_SECS = 90
LEASES = 30_000


class Round(Cluster):
    sizes: tuple[int, ...] = (1, 3)
    # What the preflight says about the other members.
    comparison = "equals that of"

    def __init__(self, program: str, root: str, chance: random.Random, version: str) -> None:
        super().__init__(program, root, chance, version, chance.choice(self.sizes), {"snapshots": 0.5}, QUICK_ELECTIONS)
        self.variants.append(type(self).__name__)
        self.call = self.client(self.members[0]).call

    def play(self) -> None:
        eventually(self.writer(self.members[0]))
        self.check()
        for member in self.members:
            member.stop()
        self.start_all(self.daymark)
        assert not any(self.missing_writes(member) for member in self.members), "writes are lost"

    def check(self) -> None:
        for member in self.members:
            self.preflight(f"--from-etcd={member.running().pid}")

    def preflight(self, *arguments: str) -> dict[str, str]:
        """Returns the printed settings."""
        done = subprocess.run([self.program, "check", "-w", "json", *arguments], env=os.environ | {"TMPDIR": self.root},
                              capture_output=True, text=True, check=False, timeout=PREFLIGHT_SECS)
        report = json.loads(done.stdout)
        assert done.returncode == 0 and (len(self.members) == 1 or self.comparison in done.stdout), report["checks"]
        assert "/proc/" not in done.stdout, done.stdout
        return {setting["name"]: setting["value"] for setting in report["settings"]}

    def add_absent_learner(self) -> str:
        """Returns its id."""
        urls = [f"http://{self.members[0].host}:1"]
        return eventually(lambda: self.call("cluster/member/add", peerURLs=urls, isLearner=True))["member"]["ID"]


class MemberChange(Round):
    """The last entry of the log is a membership change."""

    def check(self) -> None:
        learner = self.add_absent_learner()
        if self.random.random() < 0.5:
            self.call("cluster/member/remove", ID=learner)
        self.wait_serving(self.members)
        super().check()


class UpdatedLearner(Round):
    """Most versions then list the learner as a voter, also in their Raft snapshots."""

    def check(self) -> None:
        self.call("cluster/member/update", ID=self.add_absent_learner(), peerURLs=[f"http://{self.members[0].host}:2"])
        for _ in range(50):
            eventually(self.writer(self.members[0]))
        super().check()

    def play(self) -> None:
        super().play()
        assert sum(it.get("isLearner", False) for it in self.call("cluster/member/list")["members"]) == 1


class StoppedAfterCompaction(Round):
    """etcd has stored a hash for its latest revision, which it has computed before the compaction."""
    sizes = (3,)

    def check(self) -> None:
        self.call("kv/compaction", revision=self.call("kv/put", key=encoded("k"))["header"]["revision"], physical=True)
        self.wait_serving(self.members)
        self.members[0].stop()
        self.preflight("--for-restart", "--daymark-take-over", *self.members[0].command()[1:])


class ManyLeases(Round):
    """etcd commits its database after each revocation."""
    sizes = (1,)

    def found(self) -> None:
        # The gRPC client calls only this address.
        self.members[0].host = "127.0.0.1"
        self.members[0].flags.append("--unsafe-no-fsync")
        super().found()

    def check(self) -> None:
        with contextlib.closing(Connection(self.members[0].client, {})) as connection:
            def grant(lease: int) -> None:
                connection.call("Lease/LeaseGrant", field(1, 3600) + field(2, lease))

            def grant_and_revoke() -> None:
                grant(lease := next(ids))
                connection.call("Lease/LeaseRevoke", field(1, lease))

            ids = itertools.count(1)
            for lease in itertools.islice(ids, LEASES):
                grant(lease)
            with repeated(grant_and_revoke, 0):
                super().check()


class WithoutHash(HttpOnly):
    """Passes everything but a request for the hash, which etcd before 3.4.4 does not know."""

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            if self.request.recv(65536, socket.MSG_PEEK).startswith(b"GET /members/hashkv"):
                self.request.recv(65536)
                return self.request.sendall(b"HTTP/1.0 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            self.relay()


class NoPeerHash(Round):
    sizes = (3,)
    comparison = "only the take-over can compare"

    def found(self) -> None:
        for member in self.members:
            port, keeper = free_port()
            self.cleanup.enter_context(keeper)
            proxy = self.cleanup.enter_context(ProxyServer((member.host, port), functools.partial(WithoutHash, member)))
            threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
            self.cleanup.callback(proxy.shutdown)
            member.proxy_url = f"http://{member.host}:{port}"
        super().found()


class Container(Round):
    """Each member sees its own volume at the same path, and has relative paths, absolute links and a socket there. Daymark gets the
    printed paths, and another working directory."""

    def found(self) -> None:
        self.inside = f"{self.root}/inside"
        os.mkdir(self.inside)
        for member in self.members:
            volume = f"{member.dir}-volume"
            for name in ("work", "data", "state", "log", "run"):
                os.makedirs(f"{volume}/{name}", 0o700)
            for link, target in (("work/relative", "data"), ("data/member", "state"), ("work/logs", "log")):
                os.symlink(f"{self.inside}/{target}", f"{volume}/{link}")
            self.enter(member, f"{self.inside}/work")
            member.flags += ["--data-dir=relative", "--log-outputs=logs/etcd.log"]
            # Earlier versions take no absolute path for a socket.
            member.flags += [f"--listen-client-urls={member.client_url()},unix://{self.inside}/run/socket"] * (self.version >= "3.6")
        super().found()

    def enter(self, member: Member, directory: str) -> None:
        script = 'mount --bind "$0" "$1" && cd "$2" && shift 2 && exec "$@"'
        member.launcher = ["unshare", "--mount", "sh", "-c", script, f"{member.dir}-volume", self.inside, directory]

    def check(self) -> None:
        for member in self.members:
            printed = self.preflight(f"--from-etcd={member.running().pid}")
            assert printed["data-dir"] == f"{self.inside}/work/relative", printed
            member.flags_of[self.daymark] = [f"--{name}={printed[name]}" for name in ("data-dir", "wal-dir", "log-outputs")]
            self.enter(member, "/")


SETUPS: tuple[Callable[[str, str, random.Random, str], Round], ...] = (MemberChange, UpdatedLearner, StoppedAfterCompaction, ManyLeases,
                                                                       NoPeerHash, Container)


def new_round(program: str, root: str, seed: int) -> Round:
    return SETUPS[seed % len(SETUPS)](program, root, random.Random(seed), VERSIONS[seed // len(SETUPS) % len(VERSIONS)])


def main() -> None:
    parser = new_parser(__doc__, len(SETUPS) * len(VERSIONS), "this many have each setup with each version")
    options = parser.parse_args()
    if os.geteuid() != 0:
        os.execvp("unshare", ["unshare", "--map-root-user", sys.executable, "-B", "-m", __spec__.name, *sys.argv[1:]])
    play_rounds(new_round, options)


if __name__ == "__main__":
    main()
