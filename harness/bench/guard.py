"""Counts what a request costs: instructions, system calls, wake-ups of threads, and messages between members. Fails if
a count is more than 5 % above the one in harness/bench/guard.json. Needs valgrind, and root for real-time scheduling.

    python3 -m harness.bench.guard [--daymark FILE] [--record] [LOAD ...]

docs/development/measuring.md explains the counts, and counting.py why they repeat.
"""
import argparse
import functools
import itertools
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from typing import NamedTuple

from harness import ROOT, TOOLS
from harness.bench.counting import (
    Cluster,
    Counts,
    Member,
    Priority,
    SimulatedMember,
    TracedMember,
    cluster,
    in_order,
    run_bounded,
    run_on_cores,
)
from harness.fixtures.gateway import call, encoded
from harness.fixtures.members import clean_up_at_sigterm, default_daymark

RECORD = pathlib.Path(__file__).with_name("guard.json")
INSTALL = ROOT / "tests/tools/install.sh"
TOLERANCE = 0.05
# Counts that are shown but fail nothing. A page takes so long under valgrind that timers move its few calls by 4 %.
NOT_GUARDED = {("page", "system_calls")}
# A load runs this many times, after a first run that fills the caches. The median counts, so that it does not matter
# into which window a rare piece of work falls, such as the growth of a table.
WINDOWS = 3
# The work that goes by the clock is counted during so many pauses of this length.
PAUSES = 3
PAUSE_SECONDS = 0.6
# The share of that work that goes on under load. A busy thread serves its timers without a wake-up or a call of their
# own. Measured by comparing runs on a whole core and on half of one.
TIMER_SHARES = {"instructions": 1, "copying": 1, "system_calls": 0.5, "wake_ups": 0.5, "messages": 0.5}
# Which kind of member gives which counts. Each kind runs a load on a cluster of its own.
COUNTERS: dict[type[Member], list[str]] = {
    SimulatedMember: ["instructions", "copying"],
    TracedMember: ["system_calls"],
    Member: ["wake_ups", "messages"],
}
# The faster a kind of member is, the more requests it gets in a window.
SCALES: dict[type[Member], int] = {SimulatedMember: 1, TracedMember: 2, Member: 4}

# For each load, its counts for one request.
Costs = dict[str, dict[str, float]]


class Load(NamedTuple):
    about: str
    # Requests in one window, before `SCALES`.
    requests: int
    # Arguments of `daymark bench`, or of etcd's `benchmark` if `is_full`.
    arguments: list[str]
    counts: tuple[str, ...] = ("instructions", "system_calls", "wake_ups")
    # Arguments of a `daymark bench` that writes the keys first.
    before: str = ""
    members: int = 1
    is_full: bool = False


# Large enough that a copy of it shows, and small enough for one frame of HTTP/2.
LARGE = "--val-size 15000"
KEYS = "put --total 500 --clients 50"
UPDATES = ["updates", "--objects=10", "--watchers=1"]
LOADS = {
    "put": Load("a put of 256 bytes at full load, by etcd's Go client", 2000,
                ["put", "--conns=10", "--clients=50", "--val-size=256", "--key-space-size=2000", "--sequential-keys"],
                is_full=True),
    "read": Load("a linearizable read of one key", 750, ["range", "--key-space-size=500", "--must-exist"],
                 before=KEYS),
    "page": Load("a page of 500 keys of a list", 30, ["range", "", "--prefix", "--limit=500", "--must-exist"],
                 before=KEYS),
    "update": Load("a lone guarded update with one watcher", 150, UPDATES),
    "update-of-three": Load("the same on the leader of three members, counted on all three", 100, UPDATES,
                            ("instructions", "system_calls", "wake_ups", "messages"), members=3),
    "kubernetes": Load("a lone write of `bench kubernetes`, with the watchers of three API servers", 422,
                       ["kubernetes", "--nodes=10", "--clients=1", "--conns=1", "--full-speed", "--compact-every=0", "--restart-every=0"],
                       ("instructions",)),
    "large-put": Load("a lone put of 15 kB", 50, ["put", *LARGE.split()], ("instructions", "copying")),
    "large-read": Load("a read of 15 kB", 300, ["range", "--key-space-size=20", "--must-exist"],
                       ("instructions", "copying"), before=f"put --total 20 {LARGE}"),
}


class Reading(NamedTuple):
    """The counters of a cluster at one moment, or their growth between two."""
    seconds: float
    counts: Counts

    @staticmethod
    def of(running: Cluster) -> Reading:
        return Reading(time.monotonic(), running.counts())

    def since(self, before: Reading) -> Reading:
        return Reading(self.seconds - before.seconds, self.counts - before.counts)


def window(options: argparse.Namespace, load: Load, running: Cluster) -> None:
    """Sends the requests of one window."""
    arguments = [*load.arguments, "--total", str(load.requests), "--endpoints", running.leader.address()]
    if load.is_full:
        report = run_bounded(in_order(Priority.BUSY_CLIENT, [options.benchmark, *arguments]))
        if "Error distribution" in report:
            sys.exit(f"etcd's benchmark failed:\n{report}")
    else:
        # Otherwise the survey of the store would be counted, too.
        run_bounded(in_order(Priority.LONE_CLIENT, [options.daymark, "bench", *arguments, "--disposable"]))


def timer_rates(load: Load, running: Cluster) -> dict[str, float]:
    """What the clock adds to the counts in one second of a load: timers, and the time that a leader puts into the log
    in each second with a write. It is the difference between the same few puts with and without pauses."""
    def spell(pause: float) -> Reading:
        before = Reading.of(running)
        for _ in range(PAUSES):
            time.sleep(pause)
            if load.arguments[0] != "range":
                call(running.leader, "kv/put", {"key": encoded("guard")})
        return Reading.of(running).since(before)

    # The first one fills the caches.
    _, quick, slow = spell(0), spell(0), spell(PAUSE_SECONDS)
    added = slow.since(quick)
    seconds = max(added.seconds, PAUSES * PAUSE_SECONDS)
    return {name: TIMER_SHARES[name] * count / seconds for name, count in added.counts.items()}


def measure(options: argparse.Namespace, load: Load, kind: type[Member]) -> dict[str, float]:
    """Those counts for one request that this kind of member gives."""
    names = [name for name in COUNTERS[kind] if name in load.counts]
    if not names:
        return {}
    load = load._replace(requests=load.requests * SCALES[kind])
    with cluster(kind, load.members, options.daymark) as running:
        if load.before:
            writer = [options.daymark, "bench", *load.before.split(), "--disposable", "--endpoints", running.leader.address()]
            run_bounded(in_order(Priority.BUSY_CLIENT, writer))
        window(options, load, running)
        readings = [Reading.of(running)]
        for _ in range(WINDOWS):
            window(options, load, running)
            readings.append(Reading.of(running))
        # Timers work by the second, not by the request, so their share is taken out. It grows as the machine gets slower.
        rates = timer_rates(load, running)
    windows = [after.since(before) for before, after in itertools.pairwise(readings)]
    costs = {}
    for name in names:
        total = statistics.median(each.counts[name] - rates.get(name, 0) * each.seconds for each in windows)
        if total <= 0:
            sys.exit(f"no {name} were counted for {load.about}")
        costs[name] = float(f"{total / load.requests:.4g}")
    return costs


def compare(recorded: Mapping[str, Mapping[str, float]], load: str, costs: Mapping[str, float]) -> list[str]:
    """Prints the counts of a load beside the recorded ones. Returns those that are too high or not recorded."""
    failed = []
    for name, now in costs.items():
        before = recorded.get(load, {}).get(name)
        is_guarded = (load, name) not in NOT_GUARDED
        if before is None:
            print(f"{load:16} {name:13} {'not recorded':>12} -> {now:10.10g}", flush=True)
        else:
            note = "" if is_guarded else "  not guarded"
            print(f"{load:16} {name:13} {before:12.10g} -> {now:10.10g} {now / before - 1:+8.1%}{note}", flush=True)
        if is_guarded and (before is None or now > before * (1 + TOLERANCE)):
            failed.append(f"{name} of {load}")
    return failed


def parse_arguments() -> argparse.Namespace:
    loads = "".join(f"\n  {name:16} {load.about}" for name, load in LOADS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"Without LOAD, all of these run:{loads}",
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the server and load generator")
    parser.add_argument("--benchmark", metavar="FILE", default=f"{TOOLS}/benchmark/benchmark",
                        help="etcd's load generator")
    parser.add_argument("--record", action="store_true", help="write the new counts into harness/bench/guard.json")
    parser.add_argument("loads", nargs="*", metavar="LOAD")
    options = parser.parse_args()
    options.loads = options.loads or list(LOADS)
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"unknown loads: {', '.join(sorted(unknown))}")
    if not shutil.which("valgrind"):
        parser.error("needs valgrind: apt-get install valgrind")
    if subprocess.run(in_order(max(Priority), ["true"]), check=False).returncode != 0:
        parser.error(f"needs real-time scheduling: run it as root, or with a `ulimit -r` of {max(Priority).value}")
    return options


def main() -> None:
    options = parse_arguments()
    clean_up_at_sigterm()
    if any(LOADS[name].is_full for name in options.loads) and not os.path.exists(options.benchmark):
        subprocess.run([INSTALL, "measuring"], check=True)
    recorded: Costs = json.loads(RECORD.read_text())
    counted: Costs = {}
    failed = []
    parts = iter(run_on_cores([functools.partial(measure, options, LOADS[name], kind) for name in options.loads for kind in COUNTERS]))
    for name in options.loads:
        counted[name] = {count: cost for _ in COUNTERS for count, cost in next(parts).items()}
        failed += compare(recorded, name, counted[name])
    if options.record:
        known = recorded | counted
        RECORD.write_text(json.dumps({name: known[name] for name in LOADS if name in known}, indent=1) + "\n")
    elif failed:
        sys.exit(f"More than recorded: {', '.join(failed)}. If that is intended, record the counts with --record.")


if __name__ == "__main__":
    main()
