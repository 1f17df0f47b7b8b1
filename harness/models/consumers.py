"""Generated runs of bookmark consumers against a model of their events. Needs `tests/tools/install.sh consumers`.

Each run has three members, a Rust store with a checkpoint, and three exactly-once consumers: one in Go, one in Rust, and one
that changes its language at each start. It kills consumers and the leader, compacts, writes a revision above 4 MiB, and has
one of DISASTERS. The cache must equal the model, and each consumer must count each event once. A loss must be reported
if there was one, and never otherwise."""
import argparse
import collections
import concurrent.futures
import contextlib
import hashlib
import json
import os
import random
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from harness import TOOLS
from harness.fixtures.gateway import Failed, call, decoded, encoded, prefix
from harness.fixtures.members import PORTS, Cluster, Server, clean_up_at_sigterm, default_daymark, run
from harness.fixtures.waiting import polls

FEEDS = ("go", "rust", "both")
CONSUMERS = (*FEEDS, "store")
DISASTERS = ("restore", "roll_back", "restore", "lose_bookmarks", "restore", "damage_checkpoint", "restore", "freeze")
EXIT_LOST = 3
STUCK_SECONDS = 180


def event_hash(key: str, revision: int, value: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{key} {revision} {value}".encode()).digest()[:4])


def tally(hashes: Iterable[int]) -> list[int]:
    counted = list(hashes)
    return [len(counted), sum(counted) % 2**32]


def attempts(what: Callable[[], str]) -> Iterator[None]:
    yield from polls(STUCK_SECONDS, pause=0.2)
    raise AssertionError(f"stuck: {what()}")


class Stage:
    """A cluster whose members may all be stopped, and replaced by a copy or a snapshot."""

    def __init__(self, options: argparse.Namespace, seed: int, root: Path, cleanup: contextlib.ExitStack, names: str) -> None:
        self.options = options
        self.root = root
        self.random = random.Random(seed)
        self.members = [Server("daymark", options.daymark, str(root), name) for name in names]
        # Another run must not take the ports of a member that is down.
        for port in (port for member in self.members for port in (member.client, member.peer)):
            PORTS.remove(port)
            cleanup.callback(PORTS.append, port)
        self.cluster = Cluster(self.members, cleanup)
        self.awake = self.members
        self.counts = collections.Counter[str]()

    def call(self, path: str, request: Mapping[str, object]) -> dict[str, Any]:
        """Repeats a request until a member serves it."""
        failures: list[Failed] = []
        for _ in attempts(lambda: f"{path}: {failures[-1]}"):
            try:
                return call(random.choice(self.awake), path, request)
            except Failed as error:
                failures.append(error)
        raise AssertionError("unreachable")

    def transact(self, operations: list[dict[str, object]]) -> int:
        """Executes the operations exactly once, and returns their revision."""
        self.counts["transactions"] += 1
        marker = {"key": encoded(f"written/{self.counts['transactions']}")}
        read = {"request_range": marker}
        response = self.call("kv/txn", {"compare": [{**marker, "target": "VERSION", "version": 0}],
                                        "success": [*operations, {"request_put": marker}, read], "failure": [read]})
        return int(response["responses"][-1]["response_range"]["kvs"][0]["mod_revision"])

    def compact(self) -> None:
        for _ in attempts(lambda: "compaction"):
            with contextlib.suppress(Failed):
                call(self.members[0], "kv/compaction", {"revision": self.transact([])})
                return

    @contextlib.contextmanager
    def cluster_down(self) -> Iterator[None]:
        for member in self.members:
            member.kill()
        yield
        for member in self.members:
            member.spawn(self.members)
        for member in self.members:
            member.wait()

    def save_snapshot(self) -> None:
        # A snapshot is not linearizable, so the member has to catch up first.
        self.members[0].wait()
        self.cluster.daymark("snapshot", "save", str(self.root / "snapshot.db"), "--command-timeout=2m", "--dial-timeout=1m",
                             at=self.members[0])

    def restore_snapshot(self) -> None:
        with self.cluster_down():
            for member in self.members:
                member.remove()
                run([member.binary, "snapshot", "restore", str(self.root / "snapshot.db"), "--data-dir", member.dir, "--name", member.name,
                     "--initial-cluster", member.cluster, "--initial-advertise-peer-urls", member.peer_url()])

    def copy_directories(self) -> None:
        with self.cluster_down():
            for member in self.members:
                shutil.copytree(member.dir, member.dir + ".copy")

    def return_to_copies(self) -> None:
        with self.cluster_down():
            for member in self.members:
                member.remove()
                os.rename(member.dir + ".copy", member.dir)


class Run(Stage):
    def __init__(self, options: argparse.Namespace, seed: int, root: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(options, seed, root, cleanup, "abc")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The model: the hash of each key's last put, and the hashes that each feed has to count.
        self.keys: dict[str, int] = {}
        self.events: list[int] = []
        cleanup.callback(self.kill, CONSUMERS)

    def read(self, key: str) -> Any:
        pairs = self.call("kv/range", {"key": encoded(key)}).get("kvs")
        return pairs and json.loads(decoded(pairs[0]["value"]))

    def put(self, keys: list[str]) -> None:
        value = str(self.random.random())
        revision = self.transact([{"request_put": {"key": encoded(key), "value": encoded(value)}} for key in keys])
        for key in keys:
            self.keys[key] = event_hash(key, revision, value)
            self.events.append(self.keys[key])

    def delete(self, start: str) -> None:
        revision = self.transact([{"request_delete_range": prefix(start)}])
        for key in [key for key in self.keys if key.startswith(start)]:
            del self.keys[key]
            self.events.append(event_hash(key, revision, ""))

    def write(self) -> None:
        if self.random.random() < 0.3:
            self.delete(f"jobs/{self.random.randrange(10)}")
        self.put([f"jobs/{number}" for number in self.random.sample(range(60), self.random.choice([1, 2, 3, 40]))])

    def start_consumers(self) -> None:
        endpoints = ",".join(member.address() for member in self.members)
        for name in (name for name in CONSUMERS if name not in self.processes):
            self.counts[f"starts of {name}"] += 1
            if name == "store":
                command = [self.options.consumer, "store", endpoints, str(self.root / "cache")]
            elif name == "go" or (name == "both" and self.counts["starts of both"] % 2):
                command = [f"{TOOLS}/consumer-go/tally", endpoints, name]
            else:
                command = [self.options.consumer, "feed", endpoints, name]
            with open(self.root / f"{name}.log", "ab") as log:
                self.processes[name] = subprocess.Popen(command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)

    def kill(self, names: Iterable[str]) -> None:
        for name in names:
            if process := self.processes.pop(name, None):
                process.kill()
                process.communicate()

    def check_alive(self) -> None:
        for name, process in self.processes.items():
            assert process.poll() is None, f"{name} has exited with {process.returncode}"

    def check_store(self) -> str | None:
        """Returns why the store has listed."""
        store = self.processes["store"]
        assert store.stdin and store.stdout
        store.stdin.write(b"\n")
        assert select.select([store.stdout], [], [], STUCK_SECONDS)[0], "the store is stuck"
        report = json.loads(store.stdout.readline())
        assert report["tally"] == tally(self.keys.values()), f"the cache has {report}, not {tally(self.keys.values())}"
        self.counts[f"caches ({report['listed'] or 'resumed'})"] += 1
        return report["listed"]

    def settle(self) -> str | None:
        """Waits until everything is counted and acknowledged. Returns why the store has listed."""
        self.start_consumers()
        found: list[Any] = []
        for _ in attempts(lambda: f"expected {tally(self.events)} and no lag, found {found}"):
            self.check_alive()
            lags = [bookmark.get("lag") for bookmark in self.call("bookmark/list", {}).get("bookmarks", [])]
            found[:] = lags
            if len(lags) == len(CONSUMERS) and not any(lags):
                found[:] = [self.read(f"tally/{name}") for name in FEEDS]
                if found == [tally(self.events)] * len(FEEDS):
                    break
        return self.check_store()

    def kill_consumers(self) -> None:
        time.sleep(self.random.choice([0, 0.01, 0.05, 0.3, 1]) * self.random.random())
        self.check_alive()
        self.kill(self.random.sample(CONSUMERS, self.random.randint(1, len(CONSUMERS))))

    def kill_leader(self) -> None:
        leader = next(member for _ in attempts(lambda: "no leader") for member in self.members if member.leads())
        leader.kill()
        self.write()
        leader.spawn(self.members)
        leader.wait()

    def large_revision(self) -> None:
        """A request cannot be that large, but the events of a delete can."""
        for part in range(4):
            self.put([f"jobs/large/{part}/{number}/".ljust(60_000, "k") for number in range(18)])
        self.start_consumers()
        self.delete("jobs/large/")
        self.kill_consumers()

    def restore(self) -> None:
        self.settle()
        self.save_snapshot()
        keys = dict(self.keys)
        self.write()
        self.kill_consumers()
        self.restore_snapshot()
        self.keys = keys
        self.expect_loss()

    def roll_back(self) -> None:
        """Goes back to copies of the data directories, which have the same bookmarks."""
        self.copy_directories()
        model = dict(self.keys), list(self.events)
        self.write()
        self.settle()
        self.kill_consumers()
        self.return_to_copies()
        self.keys, self.events = model
        for _ in range(8):
            self.write()

    def lose_bookmarks(self) -> None:
        self.settle()
        self.kill_consumers()
        for name in (*FEEDS, ".store/cache"):
            self.call("bookmark/create", {"name": name, **prefix("jobs/"), "max_lag": {"bytes": 1}})
        self.expect_loss()

    def expect_loss(self) -> None:
        self.write()
        self.start_consumers()
        for name in FEEDS:
            assert self.processes[name].wait(STUCK_SECONDS) == EXIT_LOST, f"{name} does not report the loss"
            self.counts["reported losses"] += 1
        self.kill(FEEDS)
        for _ in attempts(lambda: "deleting the bookmarks"):
            if not (left := {it["name"] for it in self.call("bookmark/list", {}).get("bookmarks", [])} & {*FEEDS}):
                break
            with contextlib.suppress(Failed):
                call(self.members[0], "bookmark/delete", {"name": left.pop()})
        self.transact([{"request_delete_range": prefix(start)} for start in (".feed/", "tally/")])
        self.events = list(self.keys.values())
        self.settle()

    def damage_checkpoint(self) -> None:
        self.kill(["store"])
        file = self.root / "cache/store.checkpoint"
        content = bytearray(file.read_bytes())
        content[int(self.random.random() * len(content))] ^= 1
        file.write_bytes(content)

    def freeze(self) -> None:
        self.settle()
        frozen = self.random.choice(self.members)
        self.awake = [member for member in self.members if member is not frozen]
        frozen.running().send_signal(signal.SIGSTOP)
        self.put(["jobs/frozen"])
        self.settle()
        frozen.running().send_signal(signal.SIGCONT)
        self.awake = self.members

    def play(self, disaster: str, done: list[str]) -> None:
        self.write()
        self.settle()
        steps = ["kill_consumers", "kill_leader", "compact", "start_consumers", "large_revision", disaster]
        steps += self.random.choices(steps[:4], k=2)
        self.random.shuffle(steps)
        for step in steps:
            done.append(step)
            self.counts[step] += 1
            self.write()
            getattr(self, step)()
        self.write()
        self.settle()
        self.kill(CONSUMERS)
        self.write()
        self.compact()
        reason = self.settle()
        assert reason is None, f"the store has listed needlessly: {reason}"


def play(options: argparse.Namespace, seed: int) -> collections.Counter[str]:
    done: list[str] = []
    with tempfile.TemporaryDirectory(prefix="daymark-consumers-") as root, contextlib.ExitStack() as cleanup:
        try:
            played = Run(options, seed, Path(root), cleanup)
            played.play(DISASTERS[seed % len(DISASTERS)], done)
        except (AssertionError, OSError, ValueError, subprocess.TimeoutExpired, SystemExit):
            logs = "".join(f"--- {log.name}\n{log.read_text(errors='replace')[-600:]}" for log in Path(root).glob("*.log"))
            print(f"FAILED --seed {seed} --runs 1, after {done}\n{traceback.format_exc()}{logs}", flush=True)
            return collections.Counter(failed=1)
    print(f"ok {seed}", flush=True)
    return played.counts + collections.Counter(passed=1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", default=default_daymark(), help="the program")
    parser.add_argument("--consumer", default=str(Path(default_daymark()).with_name("examples") / "consumer"),
                        help="tests/examples/consumer.rs, which ./test.sh --system --no-run builds")
    parser.add_argument("--seed", type=int, default=1, help="of the first run")
    parser.add_argument("--runs", type=int, default=200)
    parser.add_argument("--jobs", type=int, default=4, help="runs at a time")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        results = pool.map(lambda seed: play(options, seed), range(options.seed, options.seed + options.runs))
        counts = sum(results, collections.Counter[str]())
    print(", ".join(f"{name}: {count}" for name, count in sorted(counts.items())))
    return int(counts["passed"] < max(1, options.runs))


if __name__ == "__main__":
    sys.exit(main())
