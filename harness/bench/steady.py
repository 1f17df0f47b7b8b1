"""Compares the CPU time of etcd and Daymark on a store that has been in use, including the background work that each
operation causes. Prints the medians in microseconds per object.

  idle      the memory of an empty member
  pods      batched updates with compactions and scrapes; then a sort, a filter, a snapshot, a start after kill -9, a restore,
            and a new member
  past      a snapshot with history

reads.py measures lists and watches.
"""
import argparse
import contextlib
import os
import random
import resource
import tempfile
import time
from collections.abc import Callable, Sequence

from harness.fixtures.gateway import call, encoded
from harness.fixtures.grpc_client import Connection, field
from harness.fixtures.members import Results, Server, clean_up_at_sigterm, comparison_parser, run
from harness.fixtures.waiting import polls

POD_BYTES = 5120
LEASE_BYTES = 512
BATCH = 100
# etcd trims its Raft log and WAL by the number of entries. Kubernetes writes one object per entry, so the defaults are divided by
# the batch size. Otherwise etcd would keep all our writes in memory and on disk, and replay them at each start.
ETCD_FLAGS = ("--log-level=error", f"--snapshot-count={10_000 // BATCH}", f"--snapshot-catchup-entries={5000 // BATCH}")
PAGE = 10_000
# Each compaction follows updates of 8 % of the Pods.
COMPACTIONS_PER_TURNOVER = 12
IDLE_SECONDS = 15
# Fields of RangeRequest.
LIMIT, REVISION, SORT_ORDER, SORT_TARGET, KEYS_ONLY, COUNT_ONLY, MIN_MOD_REVISION = 3, 4, 5, 6, 8, 9, 10
NEWEST_FIRST = field(SORT_ORDER, 2) + field(SORT_TARGET, 3)

Figures = dict[str, float]


def pod_text(choose: random.Random) -> bytes:
    """Values are cut from this text. LZ4 roughly halves them, as it does Pods."""
    words = [choose.randbytes(5).hex() for _ in range(140)]
    return " ".join(choose.choices(words, k=400_000)).encode()


def wait_for_rest(server: Server) -> None:
    """Waits until the background work has ended. Daymark pauses between two RocksDB compactions, so one quiet second is too few."""
    used = []
    for _ in polls(600, pause=1):
        used.append(server.cpu_seconds())
        if len(used) >= 5 and used[-1] - used[-5] <= 0.15:
            return
    server.give_up("does not come to rest")


class Store:
    """One member with objects of one kind."""

    def __init__(self, options: argparse.Namespace, kind: str, cleanup: contextlib.ExitStack, *flags: str) -> None:
        self.options, self.kind, self.cleanup = options, kind, cleanup
        self.root = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="daymark-steady-", dir=options.dir))
        self.server = self.member("m", *flags)
        self.server.start()
        self.tenant = "blue" if options.tenant and kind != "etcd" else ""
        if self.tenant:
            run([options.daymark, "tenant", "create", self.tenant, "--allow-unprotected", "--endpoints", self.server.address()])
        self.connection = self.connect()
        self.random = random.Random(1)
        self.text = pod_text(self.random)
        self.keys: list[bytes] = []
        self.value_bytes = 0

    def connect(self) -> Connection:
        metadata = {"daymark-tenant": self.tenant} if self.tenant else {}
        return self.cleanup.enter_context(contextlib.closing(Connection(self.server.client, metadata)))

    def member(self, name: str, *flags: str) -> Server:
        tuning = ETCD_FLAGS if self.kind == "etcd" else ()
        server = Server(self.kind, getattr(self.options, self.kind), self.root, name, 64 << 30, (*tuning, *flags))
        self.cleanup.callback(server.kill)
        return server

    def fill(self, count: int, value_bytes: int) -> None:
        self.keys = [b"/registry/objects/namespace-%05d/object-%08d" % (number // 100, number) for number in range(count)]
        self.value_bytes = value_bytes
        self.update(count)

    def update(self, count: int) -> None:
        """Writes so many different objects, in random order."""
        keys = self.random.sample(self.keys, count)
        # All keys and all values have one length, so the puts differ in nothing else.
        head, middle = field(2, field(2, field(1, keys[0]) + field(2, bytes(self.value_bytes))))[:-self.value_bytes].split(keys[0])
        for first in range(0, count, BATCH):
            puts = zip(keys[first:first + BATCH], self.random.choices(range(len(self.text) - self.value_bytes), k=BATCH), strict=False)
            self.connection.call("KV/Txn", b"".join(head + key + middle + self.text[at:at + self.value_bytes] for key, at in puts))

    def revision(self) -> int:
        return int(call(self.server, "kv/range", {"key": encoded("none")}, self.tenant)["header"]["revision"])

    def turn_over(self) -> None:
        """Makes as many updates as there are objects. As in Kubernetes, a compaction keeps the history since the last one."""
        for _ in range(COMPACTIONS_PER_TURNOVER):
            before = self.revision()
            self.update(len(self.keys) // COMPACTIONS_PER_TURNOVER)
            self.connection.call("KV/Compact", field(1, before) + field(2, 1))
            self.server.metrics()
            # In production, garbage collection has minutes to keep up. Deferred, it would be cheaper than it really is.
            wait_for_rest(self.server)

    def read(self, options: bytes, at_least: int = 1, method: str = "KV/Range", first: int = 0) -> None:
        self.connection.call(method, field(1, self.keys[first]) + field(2, b"/registry/objects0") + options, at_least)

    def pages(self, options: bytes = b"") -> None:
        for first in range(0, len(self.keys), PAGE):
            self.read(field(LIMIT, PAGE) + options, min(PAGE, len(self.keys) - first) * self.value_bytes, first=first)

    def stream(self) -> None:
        self.read(b"", len(self.keys) * self.value_bytes, "KV/RangeStream")

    def cost(self, work: Callable[[], object], times: int = 1) -> float:
        before = self.server.cpu_seconds()
        for _ in range(times):
            work()
        return (self.server.cpu_seconds() - before) * 1e6 / times / len(self.keys)

    def save(self) -> None:
        tenant = ["--tenant", self.tenant] if self.tenant else []
        run([self.options.daymark, "etcdctl", "--endpoints", self.server.address(), *tenant, "snapshot", "save", f"{self.root}/saved"])
        wait_for_rest(self.server)

    def restart_seconds(self) -> float:
        self.server.kill()
        return self.server.start()

    def restore_cost(self) -> float:
        """Of the command, and of the restored member until it is at rest."""
        member = self.member("restored")
        tool = os.path.join(os.path.dirname(member.binary), "etcdutl") if self.kind == "etcd" else member.binary
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        run([tool, "snapshot", "restore", f"{self.root}/saved", "--data-dir", member.dir, "--name", member.name,
             "--initial-cluster", f"{member.name}={member.peer_url()}", "--initial-advertise-peer-urls", member.peer_url()])
        seconds = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
        member.start()
        wait_for_rest(member)
        # It has no log to send, so a new member gets a snapshot from either store.
        self.server.kill()
        self.server, self.tenant = member, ""
        return (seconds + member.cpu_seconds()) * 1e6 / len(self.keys)

    def join_seconds(self) -> float:
        """For etcd, this includes about 9 s of a timeout and an election, whatever the size of the store."""
        member = self.member("new", "--initial-cluster-state=existing")
        call(self.server, "cluster/member/add", {"peerURLs": [member.peer_url()]})
        begun = time.monotonic()
        member.spawn([self.server, member])
        member.wait()
        return time.monotonic() - begun


def idle(store: Store) -> Figures:
    wait_for_rest(store.server)
    return {"resident_mb": store.server.resident_bytes() / 1e6}


def pods(store: Store) -> Figures:
    count = store.options.pods
    store.fill(count, POD_BYTES)
    # Daymark begins to collect replaced values at the end of this first turnover.
    store.turn_over()
    at_rest = store.cost(lambda: time.sleep(IDLE_SECONDS)) / IDLE_SECONDS
    begun = time.monotonic()
    update = store.cost(store.turn_over) - at_rest * (time.monotonic() - begun)
    recent = field(MIN_MOD_REVISION, store.revision())
    return {"update": update,
            "disk_mb": store.server.disk_bytes() / 1e6,
            "sort_with_limit": store.cost(lambda: store.read(field(LIMIT, 1) + NEWEST_FIRST, POD_BYTES), 3),
            "filter": store.cost(lambda: store.read(recent, POD_BYTES), 3),
            "snapshot": store.cost(store.save),
            "restart_seconds": store.restart_seconds(),
            "restore": store.restore_cost(),
            "join_seconds": store.join_seconds()}


def past(store: Store) -> Figures:
    count = store.options.pods * 5 // 2
    store.fill(count, LEASE_BYTES)
    for _ in range(3):
        store.update(count)
    wait_for_rest(store.server)
    return {"snapshot": store.cost(store.save)}


LOADS = {"idle": idle, "pods": pods, "past": past}
KINDS: Sequence[str] = ("etcd", "daymark")


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--pods", type=int, default=40_000, help="the size of the store; the other loads grow with it")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tenant", action="store_true", help="keep Daymark's objects in a tenant, up to the snapshot")
    parser.add_argument("--only", choices=KINDS, help="measure one store, as for a profile")
    parser.add_argument("--load", action="append", choices=LOADS, help="default: all")
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    for _ in range(options.rounds):
        for load in options.load or LOADS:
            for kind in [options.only] if options.only else KINDS:
                with contextlib.ExitStack() as cleanup:
                    results.add(kind, load, LOADS[load](Store(options, kind, cleanup)))
    if options.json:
        results.write(options.json, {"pods": options.pods, "tenant": options.tenant})
    if not options.only:
        print(results.table(*KINDS))


if __name__ == "__main__":
    main()
