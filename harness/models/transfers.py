"""Moves the leadership and stops the leader, on slow disks and under writes, in a cluster of Daymark and in one of etcd. Exits
with 1 if more transfers of either kind fail with Daymark.

A stop counts as failed unless the leader logs that its transfer has finished. Needs strace, which delays the syncs."""
import argparse
import concurrent.futures
import contextlib
import dataclasses
import os
import pathlib
import random
import statistics
import sys
import tempfile
import threading
import time

from harness import TOOLS
from harness.fixtures.gateway import Failed, call, encoded
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark
from harness.fixtures.waiting import polls

WRITERS_PER_MEMBER = 4
WAYS = ("MoveLeader", "SIGTERM")


class SlowMember(Server):
    sync_ms = 0

    def command(self) -> list[str]:
        # With -D the member stays the child process, and gets the signals.
        return ["strace", "-D", "-f", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=fdatasync", "-e",
                f"inject=fdatasync:delay_enter={self.sync_ms * 1000}", *super().command()]

    def finished_transfers(self) -> int:
        return pathlib.Path(self.dir + ".log").read_bytes().count(b"leadership transfer finished")


@dataclasses.dataclass
class Result:
    failed: int = 0
    terms: int = 0
    seconds: list[float] = dataclasses.field(default_factory=list)
    # Whether each write has succeeded. Those through a member that was stopped meanwhile are left out.
    writes: list[bool] = dataclasses.field(default_factory=list)


def write(member: Server, seed: float, done: threading.Event) -> list[bool]:
    pauses = random.Random(seed)
    outcomes = []
    while not done.wait(pauses.random() / 5):
        try:
            call(member, "kv/put", {"key": encoded("key"), "value": encoded("value")})
            outcomes.append(True)
        except Failed:
            outcomes.append(False)
    return outcomes


def wait_for_leader(members: list[SlowMember]) -> tuple[SlowMember, int]:
    """The leader that all members know, and its term."""
    for _ in polls():
        states = [call(member, "maintenance/status", {}) for member in members]
        for member, state in zip(members, states, strict=True):
            if all(other.get("leader") == state["header"]["member_id"] for other in states):
                return member, int(state["raftTerm"])
    sys.exit(f"{members[0].kind} elects no leader")


def transfer(way: str, leader: SlowMember, target: SlowMember) -> bool:
    if way == "SIGTERM":
        before = leader.finished_transfers()
        leader.stop()
        return leader.finished_transfers() > before
    target_id = call(target, "maintenance/status", {})["header"]["member_id"]
    try:
        call(leader, "maintenance/transfer-leadership", {"targetID": target_id})
    except Failed:
        return False
    return True


def measure(kind: str, way: str, options: argparse.Namespace, cancelled: threading.Event) -> Result:
    result = Result()
    choices = random.Random(options.seed)
    with tempfile.TemporaryDirectory(prefix="transfers-") as directory, contextlib.ExitStack() as cleanup:
        members = [SlowMember(kind, options.etcd if kind == "etcd" else options.program, directory, name) for name in "abc"]
        Cluster(members, cleanup)
        threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor(len(members) * WRITERS_PER_MEMBER))
        while len(result.seconds) < options.rounds and not cancelled.is_set():
            done = threading.Event()
            cleanup.callback(done.set)
            writers = [(member, threads.submit(write, member, choices.random(), done)) for member in members * WRITERS_PER_MEMBER]
            time.sleep(1.5 + choices.random())
            leader, term = wait_for_leader(members)
            others = [member for member in members if member is not leader]
            begun = time.monotonic()
            result.failed += not transfer(way, leader, choices.choice(others))
            result.seconds.append(time.monotonic() - begun)
            result.terms += wait_for_leader(members if leader.process else others)[1] - term
            done.set()
            result.writes += [outcome for member, writer in writers for outcome in writer.result() if member.process]
            if not leader.process:
                leader.spawn(members)
                leader.wait()
    return result


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--etcd", type=os.path.abspath, default=f"{TOOLS}/etcd-3.7/etcd")
    parser.add_argument("--rounds", type=int, default=20, help="transfers of each kind. Default: %(default)s")
    parser.add_argument("--sync-ms", type=int, default=300, help="the delay of each sync. Default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="decides targets and pauses. Default: %(default)s")
    options = parser.parse_args()
    SlowMember.sync_ms = options.sync_ms
    clean_up_at_sigterm()
    cancelled = threading.Event()
    with concurrent.futures.ThreadPoolExecutor(2 * len(WAYS)) as threads:
        runs = {(way, kind): threads.submit(measure, kind, way, options, cancelled) for way in WAYS for kind in ("daymark", "etcd")}
        try:
            results = {name: run.result() for name, run in runs.items()}
        finally:
            cancelled.set()
    for (way, kind), it in results.items():
        print(f"{way:10} {kind:7}: {it.failed} of {options.rounds} transfers failed, {it.terms} elections, "
              f"median {statistics.median(it.seconds):.1f} s, {it.writes.count(False)} of {len(it.writes)} writes failed")
    return int(any(results[way, "daymark"].failed > results[way, "etcd"].failed for way in WAYS))


if __name__ == "__main__":
    sys.exit(main())
