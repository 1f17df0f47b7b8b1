"""The defects that preflights.py gives to a cluster of etcd, each with what the preflight and the take-over have to do about it."""
import contextlib
import functools
import os
import shutil
import socket
import socketserver
import threading
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from harness.fixtures.gateway import Failed, encoded
from harness.fixtures.members import free_port, run
from harness.models.take_over_clients import DEADLINE_SECS, eventually
from harness.models.take_over_cluster import RESTORERS, VERSIONS, Cluster, Member

# The value of a key that no client changes.
PRECIOUS = b"a-value-that-has-to-survive"
PAGE_BYTES = 4096


class Defect:
    """A victim is a member whose preflight has to fail. A take-over has to complete if the victims are a minority of the voters."""
    name = ""
    versions: Sequence[str] = VERSIONS
    sizes: Sequence[int] = (1, 3, 5)
    # These replace the round's chances of its variants.
    chances: ClassVar[dict[str, float]] = {}
    # The preflight of each victim has to fail with one of these, and a victim that exits has to log one.
    words: Sequence[str] = ()
    # Unless a majority takes over, the victims wait, and one of them logs this. If it is empty, they exit.
    waits_with = ""
    # Whether a victim has to serve the data of a majority that has taken over.
    is_repaired = False
    # Whether the preflight finds it while the victim's etcd is stopped.
    shows_when_stopped = True

    def __init__(self, cluster: Cluster) -> None:
        self.it = cluster
        self.victims = self.choose_victims()
        # The flags that the victims' Daymark gets by mistake.
        self.mistakes: dict[Member, list[str]] = {}

    def choose_victims(self) -> list[Member]:
        return self.some_voters(len(self.it.voters))

    def some_voters(self, at_most: int) -> list[Member]:
        return self.it.random.sample(self.it.voters, self.it.random.randint(1, max(1, at_most)))

    def intact(self) -> list[Member]:
        return [member for member in self.it.voters if member not in self.victims]

    def prepare(self) -> None:
        """Runs before etcd's first start."""

    def inflict(self) -> None:
        """Runs while etcd serves its final keys. Afterwards only unique keys are written."""

    def before_take_over(self) -> None:
        """Runs after the preflights."""

    def after_completion(self) -> None:
        """Runs once Daymark serves."""

    def after_refusal(self) -> None:
        """Runs before etcd is started again."""

    def check_etcd(self) -> None:
        """Runs once etcd serves again."""

    def put(self, member: Member, key: str) -> None:
        eventually(lambda: self.it.client(member, timeout=5).call("kv/put", key=encoded(key)))

    def restart(self, member: Member) -> None:
        self.it.start(member, self.it.etcd)
        self.it.wait_serving([member])

    def mount(self, *arguments: str) -> None:
        run(["mount", *arguments])
        self.it.cleanup.callback(run, ["umount", "--lazy", arguments[-1]])


class Healthy(Defect):
    name = "healthy"

    def choose_victims(self) -> list[Member]:
        return []


def database(member: Member) -> Path:
    return Path(member.dir, "member/snap/db")


class OtherValue(Defect):
    """A minority has the same revision as the others, but another value."""
    name = "diverged, other value"
    sizes: Sequence[int] = (3, 5)
    words = ("data differs",)
    waits_with = "data differs"
    is_repaired = True

    def choose_victims(self) -> list[Member]:
        return self.some_voters(len(self.it.voters) - self.it.majority)

    def inflict(self) -> None:
        for member in self.victims:
            self.change_value(member, b"!")

    def change_value(self, member: Member, last_byte: bytes) -> None:
        # At SIGTERM etcd writes all that it has applied into its database.
        member.stop()
        content = database(member).read_bytes()
        assert PRECIOUS in content
        database(member).write_bytes(content.replace(PRECIOUS, PRECIOUS[:-1] + last_byte))
        self.restart(member)


class NoMajority(OtherValue):
    """No two members have the same value."""
    name = "diverged, no majority"
    sizes = (3,)
    chances: ClassVar[dict[str, float]] = {"lasting learner": 0}

    def choose_victims(self) -> list[Member]:
        return self.it.voters

    def inflict(self) -> None:
        for member in self.victims[1:]:
            self.change_value(member, member.name.upper().encode())


class MissingKeys(OtherValue):
    """A minority was restored from an older snapshot."""
    name = "diverged, missing keys"
    chances: ClassVar[dict[str, float]] = {"learner": 0, "lasting learner": 0}

    def inflict(self) -> None:
        it = self.it
        early = it.save_snapshot("early")
        for _ in range(it.random.randint(1, 5)):
            eventually(it.writer(it.voters[0]))
        late = it.save_snapshot("late")
        it.kill_all()
        for member in it.members:
            it.restore_member(member, RESTORERS[it.version], early if member in self.victims else late)
        it.start_all(it.etcd)
        # Without it, a stopped victim could not be told from a member that is behind.
        self.put(self.victims[0], "unique/after-the-restore")


class BestLog(MissingKeys):
    """The diverged member is the last leader, and has an entry that the others lack."""
    name = "diverged, best log"
    # The others are stopped, too, so there is nothing to compare.
    shows_when_stopped = False

    def choose_victims(self) -> list[Member]:
        return self.some_voters(1)

    def inflict(self) -> None:
        self.it.random.choice([MissingKeys.inflict, OtherValue.inflict])(self)

    def before_take_over(self) -> None:
        it, [victim] = self.it, self.victims
        client = it.client(victim, timeout=5)
        call = client.call

        def lead() -> None:
            own_id = call("maintenance/status")["header"]["member_id"]
            for leader in filter(Member.leads, self.intact()):
                it.client(leader, timeout=5).call("maintenance/transfer-leadership", targetID=own_id)
            call("kv/put", key=encoded("unique/led"))
            if not victim.leads():
                raise Failed("another member leads")

        eventually(lead)
        client.timeout = 0.2
        for member in self.intact():
            member.kill()
        with contextlib.suppress(Failed):
            call("kv/put", key=encoded("unique/uncommitted"))
        victim.kill()

    def after_completion(self) -> None:
        ends = {member: [*map(int, member.last_logged("last-entry").split("-"))] for member in self.it.voters}
        # On a busy machine, the victim may have lost its office or have been killed too early.
        if all(ends[self.victims[0]] > ends[member] for member in self.intact()):
            self.it.variants.append("the longest log was a diverged one")


class V2Keys(Defect):
    name = "v2 keys"
    versions = VERSIONS[:2]
    words = ("keys of the v2 API",)

    def choose_victims(self) -> list[Member]:
        return self.it.members

    def prepare(self) -> None:
        for member in self.it.members:
            member.flags.append("--enable-v2=true")

    def ask(self, member: Member, body: bytes | None = None) -> None:
        request = urllib.request.Request(f"{member.client_url()}/v2/keys/service/config", body, method="PUT" if body else "GET")
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_SECS) as response:
                assert PRECIOUS in response.read()
        except OSError as error:
            raise Failed(repr(error)) from error

    def inflict(self) -> None:
        eventually(lambda: self.ask(self.it.voters[0], b"value=" + PRECIOUS))
        # With the variant "snapshots", these entries move the key from the log into a Raft snapshot.
        for _ in range(self.it.random.choice([1, 50])):
            self.put(self.it.voters[0], "unique/later")
        self.check_etcd()

    def check_etcd(self) -> None:
        for member in self.it.voters:
            eventually(functools.partial(self.ask, member))


class MountPoint(Defect):
    name = "mount point"
    words = ("is a mount point",)

    def inflict(self) -> None:
        for member in self.victims:
            self.mount("--bind", f"{member.dir}/member/snap", f"{member.dir}/member/snap")


class LittleSpace(Defect):
    name = "too little space"
    words = ("too little space",)

    def prepare(self) -> None:
        for member in self.victims:
            os.mkdir(member.dir)
            self.mount("-t", "tmpfs", "-o", "size=256m,mode=700", "tmpfs", member.dir)

    def inflict(self) -> None:
        for member in self.victims:
            # At SIGTERM etcd frees the 61 MiB that it has allocated for the next file of its log. That is still too little.
            size = shutil.disk_usage(member.dir).used + (4 << 20)
            run(["mount", "-o", f"remount,size={size}", member.dir])

    def after_refusal(self) -> None:
        for member in self.victims:
            assert os.listdir(member.dir) == ["member"] and set(os.listdir(f"{member.dir}/member")) <= {"snap", "wal"}, "files are left"
            # On so full a volume, etcd 3.6 does not restart even if Daymark has never run.
            run(["mount", "-o", "remount,size=256m", member.dir])


class HttpOnly(socketserver.BaseRequestHandler):
    """Passes a connection to the peer port of `member` if it begins as an HTTP request."""

    def __init__(self, member: Member, client: socket.socket, address: object, server: socketserver.BaseServer) -> None:
        self.target = (member.host, member.peer)
        super().__init__(client, address, server)

    def handle(self) -> None:
        with contextlib.suppress(OSError):
            if self.request.recv(4, socket.MSG_PEEK | socket.MSG_WAITALL) not in (b"GET ", b"POST"):
                return self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
            self.relay()

    def relay(self) -> None:
        def pump(source: socket.socket, target: socket.socket) -> None:
            with contextlib.suppress(OSError):
                while data := source.recv(65536):
                    target.sendall(data)
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_WR)

        with socket.create_connection(self.target) as member:
            for end in (member, self.request):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=pump, args=(self.request, member), daemon=True).start()
            pump(member, self.request)


class ProxyServer(socketserver.ThreadingTCPServer):
    daemon_threads = allow_reuse_address = True
    request_queue_size = 128


class HttpProxy(Defect):
    name = "HTTP proxy"
    sizes = (3, 5)
    chances: ClassVar[dict[str, float]] = {"TLS": 0, "lasting learner": 0}
    words = ("HTTP proxy",)
    waits_with = "waiting for a majority"
    shows_when_stopped = False

    def choose_victims(self) -> list[Member]:
        self.proxied = self.it.random.choice([self.it.voters, self.some_voters(len(self.it.voters))])
        # The others cannot reach a majority either.
        return self.it.voters if len(self.proxied) >= self.it.majority else self.proxied

    def prepare(self) -> None:
        for member in self.proxied:
            port, keeper = free_port()
            self.it.cleanup.enter_context(keeper)
            proxy = self.it.cleanup.enter_context(ProxyServer((member.host, port), functools.partial(HttpOnly, member)))
            threading.Thread(target=proxy.serve_forever, args=(0.05,)).start()
            self.it.cleanup.callback(proxy.shutdown)
            member.proxy_url = f"http://{member.host}:{port}"


class FormerMembers(Healthy):
    """etcd's database lists as many members again as its Raft has. A restore under 3.4 and two upgrades leave such a list. Here the
    database of one restore is put beside the log of another."""
    name = "former members"
    versions = ("3.6",)
    chances: ClassVar[dict[str, float]] = {"learner": 0, "lasting learner": 0}

    def inflict(self) -> None:
        it = self.it
        file, first = it.save_snapshot(), it.members[0]
        former = [f"former-{number}=http://{first.host}:{number}" for number in range(1, len(it.members) + 1)]
        it.kill_all()
        it.restore_member(first, RESTORERS[it.version], file, "--initial-cluster", ",".join([first.cluster, *former]))
        content = database(first).read_bytes()
        for member in it.members:
            it.restore_member(member, RESTORERS[it.version], file)
            database(member).write_bytes(content)
        it.start_all(it.etcd)
        assert len(eventually(lambda: it.client(first).call("cluster/member/list"))["members"]) == 2 * len(it.members)


class WrongDirectory(Defect):
    name = "wrong --data-dir"
    chances: ClassVar[dict[str, float]] = {"--wal-dir": 0, "lasting learner": 0}
    words = ("already been bootstrapped", "has no data of etcd")

    def choose_victims(self) -> list[Member]:
        return self.some_voters(len(self.it.voters) - 1)

    def inflict(self) -> None:
        self.mistakes = {member: [f"--data-dir={member.dir}-mistyped"] for member in self.victims}


class RefusedFlag(Defect):
    name = "refused flag"
    chances: ClassVar[dict[str, float]] = {"TLS": 1}
    words = ("--cipher-suites: none of these is served", "--proxy is not served")

    def inflict(self) -> None:
        flags = ["--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA"]
        # etcd ignores this flag in the directory of a member.
        flags += ["--proxy=on"] * (self.it.version < "3.6")
        flag = self.it.random.choice(flags)
        for member in self.victims:
            member.stop()
            member.flags.append(flag)
            self.restart(member)


class DamagedDatabase(Defect):
    """The database of a minority, or of a single member, is damaged while its etcd is stopped. etcd could not read it either, so
    after a refusal the file only has to be unchanged."""
    name = "damaged database"
    chances: ClassVar[dict[str, float]] = {"lasting learner": 0}
    words = ("cannot be taken over",)

    def choose_victims(self) -> list[Member]:
        return self.some_voters(len(self.it.voters) - self.it.majority)

    def inflict(self) -> None:
        self.contents: dict[Member, tuple[bytes, bytes]] = {}
        for member in self.victims:
            member.stop()
            intact = database(member).read_bytes()
            how = self.it.random.choice(["zeroed page", "garbled record", "truncated file", "zeroed headers"])
            self.it.variants.append(how)
            self.contents[member] = (intact, self.damaged(intact, how))
            database(member).write_bytes(self.contents[member][1])
        self.it.wait_serving(self.intact())

    @staticmethod
    def damaged(intact: bytes, how: str) -> bytes:
        # Free pages have old copies of the record.
        offsets = [at for at in range(len(intact)) if intact.startswith(PRECIOUS, at)]
        content = bytearray(intact)
        for at in offsets:
            if how == "zeroed page":
                content[at - at % PAGE_BYTES:at - at % PAGE_BYTES + PAGE_BYTES] = bytes(PAGE_BYTES)
            elif how == "garbled record":
                # The tag and the length of the value.
                content[at - 2:at] = b"\xff\xff"
        if how == "zeroed headers":
            content[:2 * PAGE_BYTES] = bytes(2 * PAGE_BYTES)
        return bytes(content[:offsets[0]] if how == "truncated file" else content)

    def after_refusal(self) -> None:
        for member, (intact, damaged) in self.contents.items():
            assert database(member).read_bytes() == damaged, f"the database of {member.name} has changed"
            database(member).write_bytes(intact)


DEFECTS = (OtherValue, V2Keys, MountPoint, MissingKeys, HttpProxy, FormerMembers, BestLog, LittleSpace, WrongDirectory, NoMajority,
           RefusedFlag, DamagedDatabase)
