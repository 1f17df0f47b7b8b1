"""Compares Daymark with etcd 3.7.1 on this machine and prints a table.

    python3 -m harness.bench.compare [--size quick] [--rounds N] [--json FILE] [LOAD ...]

The two servers take turns under each load, on fresh data directories. The table shows medians, the ratio of Daymark to etcd, and
the ratio that Daymark must not exceed; a ratio that does is bold. Needs Daymark's release build with its examples. Installs etcd
and etcd's own load generator, `benchmark`, if they are missing, and kube-apiserver if its load runs. Without LOAD, all of these run,
but size tiny leaves out the last eight:

  pods                   updates of 5 KB at full load; then their keys, a count, lists, and a delete of half of them
  past                   lists of keys of 0.5 KB that have changed three times since, and a snapshot of them
  updates                1,000 and 5,000 guarded updates a second, as Kubernetes makes them, on one member; and their floor
  three-members-updates  1,000 and 3,000 of them a second on three members; and their floor
  idle                   CPU and memory of a member without clients
  one-client             puts of one client on one connection, to one member and to the leader of three
  puts                   random puts of 1,000 clients, memory and disk afterwards, then reads and restarts with these keys
  official-puts          the same puts by etcd's `benchmark`
  three-members          random puts to three members
  lists                  a list of all keys in pages of 500, and their count
  leases                 the memory that idle leases take
  keepalives             renewals of 10,000 leases
  events                 puts to 10,000 watchers, their latency with 1,000, and one change that 100,000 see
  idle-watchers          the memory of 100,000 watchers of different prefixes
  resume                 1,000 watchers of different prefixes catch up with 100 events each, among many other changes
  progress               progress requests beside puts at full load
  slow-readers           puts and a watcher, without and with 100 watchers that never read
  client-crate           random puts and reads by the Rust crate etcd-client
  switches               context switches and system calls of 1,000 updates a second on three members; needs perf
  capacity               the highest rate of updates on three members with a p99 below 50 ms
  overwrites             puts of new keys at full load, then of the same keys again
  soak                   20 times the quota passes through three members: rewrites, queues, leases, locks, lists, watchers
  api-server             a kube-apiserver on three members with TLS creates, then updates 150 objects a second
  kubernetes             `daymark bench kubernetes` with 5,000 nodes, on three members with TLS
"""
import argparse
import concurrent.futures
import contextlib
import json
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from harness import ROOT, TOOLS
from harness.bench import apiserver_load, objects
from harness.bench.table import table
from harness.fixtures import apiserver
from harness.fixtures.members import (
    Report,
    Results,
    Server,
    bench,
    clean_up_at_sigterm,
    default_daymark,
    figures,
    machine,
    most,
    run,
    version_of,
)

INSTALL = ROOT / "tests/tools/install.sh"
BENCHMARK = f"{TOOLS}/benchmark-3.7.1/benchmark"

MANY_CLIENTS = ("--conns", 100, "--clients", 1000)
READERS = ("--conns", 10, "--clients", 100)
# Those of the API servers and controllers of a Kubernetes cluster.
CONTROL_PLANE_CONNS = 20
CONTROL_PLANE = ("--conns", CONTROL_PLANE_CONNS, "--clients", 200)
CAPACITY_P99_US_MAX = 50_000


class Size(NamedTuple):
    """How much each load does, and for how long rounds are added."""
    puts: int = 1_000_000
    reads: int = 200_000
    one_client_puts: int = 20_000
    three_members_puts: int = 300_000
    update_seconds: int = 30
    listed_keys: int = 1_000_000
    leases: int = 1_000_000
    keepalives: int = 100_000
    idle_seconds: int = 20
    watchers: int = 100_000
    missed_puts: int = 1_000_000
    watch_seconds: int = 60
    overwritten_keys: int = 300_000
    soak_mib: int = 1024
    # The nodes whose Nodes and Pods are stored.
    stored_nodes: int = 1000
    past_keys: int = 100_000
    rounds: int = 3
    # Every load runs once. It runs again only if that is expected to end within this time.
    minutes: float = 60
    # The loads that run only if they are named.
    left_out: tuple[str, ...] = ()
    has_floors: bool = True


SIZES = {
    "full": Size(),
    "quick": Size(puts=300_000, missed_puts=300_000, reads=100_000, one_client_puts=10_000, update_seconds=10, listed_keys=200_000, leases=200_000,
                  idle_seconds=10, watch_seconds=20, soak_mib=128, minutes=11),
    # The rows of docs/benchmarks.md. Many short rounds suit a machine whose speed varies from minute to minute.
    "short": Size(puts=200_000, missed_puts=200_000, reads=50_000, one_client_puts=4000, update_seconds=4, listed_keys=200_000,
                  idle_seconds=4, rounds=5, minutes=math.inf, has_floors=False,
                  left_out=("three-members", "leases", "keepalives", "idle-watchers", "progress", "slow-readers", "overwrites", "soak")),
    # Shows that the script works, and nothing about speed. The tests run it, and must not need kube-apiserver.
    "tiny": Size(3000, 1000, 100, 1000, 1, 3000, 3000, 1000, 1, 1000, 3000, 1, 3000, soak_mib=32, stored_nodes=10, past_keys=1000, rounds=1,
                 left_out=("client-crate", "switches", "capacity", "overwrites", "soak", "api-server", "kubernetes")),
}


class Side:
    """One of the two servers that are compared, with what its loads need."""

    def __init__(self, name: str, binary: str, options: argparse.Namespace, size: Size, results: Results, root: str) -> None:
        self.name, self.binary, self.options, self.results, self.root = name, binary, options, results, root
        self.size = size
        self.flags: Sequence[str] = ()
        # Ends the members after a load. The last members of a cluster would try for seconds to hand leadership over.
        self.ending = signal.SIGKILL

    @contextlib.contextmanager
    def cluster(self, members: int = 1, quota_bytes: int = 8 << 30, flags: Sequence[str] = ()) -> Iterator[list[Server]]:
        """A new cluster, removed at the end."""
        flags = [*self.flags, *flags]
        cluster = [Server(self.name, self.binary, self.root, f"m{number}", quota_bytes, flags) for number in range(members)]
        try:
            for member in cluster:
                member.spawn(cluster)
            for member in cluster:
                member.wait()
            yield cluster
        finally:
            for member in cluster:
                member.stop(self.ending)
                member.remove()

    def control_plane(self) -> contextlib.AbstractContextManager[Callable[..., Report]]:
        return objects.control_plane(self.options, self.name, self.binary, self.root, lambda member: member.stop(self.ending))

    def bench(self, cluster: Sequence[Server], *load: object) -> dict[str, float]:
        return figures(bench(self.options, cluster, *load))

    def add(self, load: str, values: dict[str, float]) -> None:
        self.results.add(self.name, load, values)

    def example(self, name: str) -> str:
        """The example program that the build has put beside Daymark."""
        program = os.path.join(os.path.dirname(self.options.daymark), "examples", name)
        if not os.path.exists(program):
            sys.exit(f"{program} is missing: build it with cargo build --release --workspace --bins --examples")
        return program

    def floor(self, *flags: object) -> Report:
        """What updates cost without a server."""
        with tempfile.NamedTemporaryFile(suffix=".json") as out:
            run([self.example("floor"), *map(str, flags), "--dir", self.root, "--json", out.name])
            report: Report = json.load(out)
            return report


def updates(side: Side, prefix: str = "updates", members: int = 1, rates: Sequence[int] = (1000, 5000)) -> None:
    with side.cluster(members) as cluster:
        for rate in rates:
            pace = ("--rate", rate, "--total", rate * side.size.update_seconds)
            side.add(f"{prefix}-{rate}", side.bench(cluster, "updates", *CONTROL_PLANE, *pace))
            if side.name == "daymark" and side.size.has_floors:
                floor = side.floor("--conns", CONTROL_PLANE_CONNS, *pace, "--members", members)
                side.results.add("floor", f"{prefix}-{rate}", {"cpu_us": floor["cpu_micros_per_op"]})


def three_members_updates(side: Side) -> None:
    updates(side, "three-members-updates", 3, (1000, 3000))


def idle(side: Side) -> None:
    with side.cluster() as [server]:
        # Both servers have finished the work of their start by then.
        time.sleep(3)
        before = server.cpu_seconds()
        time.sleep(side.size.idle_seconds)
        cpu_ms = (server.cpu_seconds() - before) * 1e3 / side.size.idle_seconds
        side.add("idle", {"cpu_ms": cpu_ms, "resident_mb": server.resident_bytes() / 1e6})


def one_client(side: Side) -> None:
    for load, members, share in (("one-client", 1, 1), ("three-members-one-client", 3, 4)):
        with side.cluster(members) as cluster:
            leader = [member for member in cluster if member.leads()]
            side.add(load, side.bench(leader, "put", "--total", side.size.one_client_puts // share))


def puts(side: Side) -> None:
    size = side.size
    with side.cluster() as cluster:
        [server] = cluster
        values = side.bench(cluster, "put", *MANY_CLIENTS, "--total", size.puts)
        time.sleep(1)
        side.add("puts", {**values, "disk_mb": server.disk_bytes() / 1e6})
        for load, consistency in (("gets", "l"), ("serializable-gets", "s")):
            side.add(load, side.bench(cluster, "range", *READERS, "--total", size.reads, "--key-space-size", size.puts,
                                      "--consistency", consistency))
        server.stop()
        after_stop = server.start()
        server.stop(signal.SIGKILL)
        side.add("restart", {"after_stop_seconds": after_stop, "after_kill_seconds": server.start()})


def official_puts(side: Side) -> None:
    total = side.size.puts
    with side.cluster() as [server]:
        before = server.cpu_seconds()
        report = run([side.options.benchmark, "put", "--endpoints", server.address(), *map(str, MANY_CLIENTS), "--precise",
                      "--key-size", "8", "--val-size", "256", "--total", str(total), "--key-space-size", str(total)])
        seconds = re.search(r"Total:\s*(\S+) secs", report)
        if not seconds or "Error distribution" in report:
            sys.exit(f"etcd's benchmark failed with {side.name}:\n{report}")
        cpu_us = (server.cpu_seconds() - before) * 1e6 / total
        side.add("official-puts", {"seconds": float(seconds[1]), "cpu_us": cpu_us})


def three_members(side: Side) -> None:
    with side.cluster(3) as cluster:
        side.add("three-members", side.bench(cluster, "put", *MANY_CLIENTS, "--total", side.size.three_members_puts))


def lists(side: Side) -> None:
    everything = ("range", "", "--prefix", "--must-exist")
    with side.cluster() as cluster:
        side.bench(cluster, "put", *MANY_CLIENTS, "--total", side.size.listed_keys)
        # Both servers finish the background work of the puts in this time.
        time.sleep(2)
        side.add("counts", side.bench(cluster, *everything, "--count-only", "--total", 20))
        # One operation is a whole list, for which etcd needs minutes.
        side.add("lists", side.bench(cluster, *everything, "--page-size", 500, "--total", 1, "--stall-timeout", 3600))


def leases(side: Side) -> None:
    with side.cluster() as cluster:
        [server] = cluster
        time.sleep(2)
        before = server.resident_bytes()
        values = side.bench(cluster, "lease-grant", "--conns", 100, "--clients", 5000, "--total", side.size.leases,
                            "--ttl", 86_400, "--stall-timeout", 120)
        # Both servers return freed memory to the system within this time.
        time.sleep(5)
        side.add("leases", {**values, "growth_mb": (server.resident_bytes() - before) / 1e6})


def keepalives(side: Side) -> None:
    with side.cluster() as cluster:
        side.bench(cluster, "lease-grant", *MANY_CLIENTS, "--total", 10_000)
        side.add("keepalives", side.bench(cluster, "lease-keepalive", *MANY_CLIENTS, "--leases", 10_000,
                                          "--total", side.size.keepalives))


def events(side: Side) -> None:
    size = side.size
    with side.cluster() as cluster:
        def watch(watchers: int, streams: int, *flags: object) -> Report:
            seen: Report = bench(side.options, cluster, "watch", "--watchers", watchers, "--streams", streams,
                                 "--watch-conns", 10, "--settle-timeout", 60, *flags)["watch"]
            return seen

        seen = watch(size.watchers // 10, size.watchers // 1000, "--prefixes", 1, "--total", size.watchers // 500, "--clients", 10)
        side.add("events", {"cpu_us": seen["server_cpu_micros_per_event"]})
        seen = watch(1000, 100, "--prefixes", 100, "--rate", 1000, "--clients", 100, "--total", 1000 * size.update_seconds)
        side.add("event-latency", {"p50_us": seen["latency_micros"]["p50"], "p99_us": seen["latency_micros"]["p99"]})
        if side.name == "daymark" and side.size.has_floors:
            floor = side.floor("--rate", 1000, "--total", 1000 * size.update_seconds)
            side.results.add("floor", "event-latency", {"p50_us": floor["event_p50_micros"]})
        seen = watch(size.watchers, size.watchers // 100, "--prefixes", 1, "--total", 1)
        side.add("fan-out", {"seconds": seen["latency_micros"]["max"] / 1e6})


def idle_watchers(side: Side) -> None:
    watchers = side.size.watchers
    with side.cluster() as cluster:
        [server] = cluster
        side.bench(cluster, "watch", "--total", 10)
        time.sleep(2)
        before = server.resident_bytes()
        # A few slow puts keep the watchers open until freed memory has been returned.
        values = side.bench(cluster, "watch", "--watchers", watchers, "--streams", watchers // 100, "--watch-conns", 10,
                            "--prefixes", watchers, "--rate", 1, "--total", min(5, side.size.idle_seconds))
        side.add("idle-watchers", {"bytes": (values["resident_mb"] * 1e6 - before) / watchers})


def resume(side: Side) -> None:
    size = side.size
    with side.cluster() as cluster:
        report = bench(side.options, cluster, "watch-resume", *MANY_CLIENTS, "--total", size.missed_puts,
                       "--events", size.watchers // 1000, "--stall-timeout", 600)
        side.add("resume", {"seconds": report["watch"]["caught_up_in_seconds"]})
        # etcd has no such metric.
        for records in re.findall(r"^daymark_watch_records_read_total (\S+)$", cluster[0].metrics(), re.MULTILINE):
            side.add("resume", {"records": float(records)})


def progress(side: Side) -> None:
    seconds = side.size.update_seconds
    with side.cluster() as cluster, concurrent.futures.ThreadPoolExecutor() as beside:
        writes = beside.submit(side.bench, cluster, "put", *MANY_CLIENTS, "--total", 0, "--duration", seconds)
        side.add("progress", side.bench(cluster, "watch-progress", "--rate", 100, "--clients", 10, "--total", 100 * seconds))
        writes.result()


def slow_readers(side: Side) -> None:
    def run_with(never_reading: int) -> dict[str, float]:
        with side.cluster() as cluster:
            return side.bench(cluster, "watch", *CONTROL_PLANE, "--rate", 5000, "--total", 0, "--duration", side.size.watch_seconds,
                              "--val-size", 1024, "--watchers", 1, "--streams", 1, "--prefixes", 1,
                              "--never-reading", never_reading, "--settle-timeout", 120)

    without, beside = run_with(0), run_with(100)
    side.add("slow-readers", {"p99_times": beside["p99_us"] / without["p99_us"],
                              "growth_mb": beside["resident_mb"] - without["resident_mb"]})


def client_crate(side: Side) -> None:
    size = side.size
    with side.cluster() as [server]:
        for kind, shape, total in (("put", (100, 1000), size.puts), ("get", (10, 100), size.reads)):
            before = server.cpu_seconds()
            run([f"{TOOLS}/client-rust-load/target/release/examples/load", kind, server.address(), *map(str, (*shape, total, size.puts))])
            side.add(f"client-crate-{kind}s", {"cpu_us": (server.cpu_seconds() - before) * 1e6 / total})
            # The background work of the puts ends.
            time.sleep(2)


def switches(side: Side) -> None:
    """A load of its own, because counting system calls makes them slower."""
    total = 1000 * side.size.update_seconds
    with side.cluster(3) as cluster, tempfile.NamedTemporaryFile("r") as counted:
        before = sum(member.context_switches() for member in cluster)
        run(["perf", "stat", "-e", "raw_syscalls:sys_enter", "-x,", "-o", counted.name,
             "-p", ",".join(str(member.running().pid) for member in cluster), "--",
             side.options.daymark, "bench", "updates", "--disposable", *map(str, CONTROL_PLANE), "--rate", "1000", "--total", str(total),
             "--endpoints", ",".join(member.address() for member in cluster)])
        switched = sum(member.context_switches() for member in cluster) - before
        calls = re.search(r"^(\d+),", counted.read(), re.MULTILINE)
        if not calls:
            sys.exit("perf has not counted the system calls: run this as root")
        side.add("switches", {"switches": switched / total, "system_calls": int(calls[1]) / total})


def capacity(side: Side) -> None:
    with side.cluster(3) as cluster:
        def is_carried(rate: int) -> bool:
            # Latency counts from the time at which an update was due, so a backlog shows.
            values = side.bench(cluster, "updates", *CONTROL_PLANE, "--rate", rate, "--total", rate * side.size.update_seconds // 3)
            return values["p99_us"] < CAPACITY_P99_US_MAX and values["per_second"] > 0.95 * rate

        side.add("capacity", {"per_second": most(is_carried, 1000)})


def overwrites(side: Side) -> None:
    total = side.size.overwritten_keys
    with side.cluster() as [server]:
        def put_all() -> float:
            before = server.cpu_seconds()
            # A key depends only on the seed and the operation's number, so both runs put the same keys once each.
            side.bench([server], "put", *MANY_CLIENTS, "--total", total, "--seed", 1)
            # Background work counts for the run that has caused it.
            time.sleep(2)
            return (server.cpu_seconds() - before) * 1e6 / total

        insert_us, update_us = put_all(), put_all()
        side.add("overwrites", {"insert_cpu_us": insert_us, "update_cpu_us": update_us,
                                "cpu_times": update_us / insert_us})


def soak(side: Side) -> None:
    """etcd runs first, with an ample quota. Daymark then gets the quota of which etcd has needed 80 %.

    etcd gets only three passes, because twenty take it more than an hour. That can only make Daymark's quota smaller.
    """
    load_bytes, is_etcd = side.size.soak_mib << 20, side.name == "etcd"
    quota_bytes = 4 * load_bytes if is_etcd else int(side.results.median("soak", "size_mb", "etcd") * 1e6 / 0.8)
    passes = 3 if is_etcd else math.ceil(20 * quota_bytes / load_bytes)
    load = side.example("soak")
    # etcd reads its file by page faults. Where the kernel takes idle pages away, its calls time out. Only root may lock so much.
    with side.cluster(3, quota_bytes, ["--memory-mlock"] if is_etcd and os.geteuid() == 0 else []) as cluster:
        # An alarm would fail a call, and that ends the load.
        report = json.loads(run([load, ",".join(member.address() for member in cluster), str(load_bytes), str(passes)]))
        time.sleep(60)
        p99_us = report["p99_us"]
        side.add("soak", {"size_mb": report["size_bytes_max"] / 1e6, "live_mb": report["live_bytes"] / 1e6,
                          "disk_mb": max(member.disk_bytes() for member in cluster) / 1e6,
                          "p99_us": max(end for _, end in p99_us.values()),
                          "p99_times": max(end / start for start, end in p99_us.values()),
                          **{f"{kind}_p99_times": end / start for kind, (start, end) in p99_us.items()}})


def api_server(side: Side) -> None:
    side.add("api-server", apiserver_load.measure(side.name, side.binary, side.options.kube_apiserver, side.root,
                                                  side.size.update_seconds, side.ending))


def pods(side: Side) -> None:
    with side.cluster() as [server]:
        side.add("pods", objects.pods(side.options, server, side.size.stored_nodes))


def past(side: Side) -> None:
    with side.cluster() as [server]:
        side.add("past", objects.past(side.options, server, side.size.past_keys))


def kubernetes(side: Side) -> None:
    with side.control_plane() as play:
        # On two cores, etcd sometimes lets writes time out while a cache fills.
        report = play("--nodes", 5000, "--stored-nodes", side.size.stored_nodes, "--duration", 2 * side.size.update_seconds, "--allow-errors")
        if report["failed"] and side.name == "daymark":
            sys.exit(f"{report['failed']} calls of the load kubernetes have failed with Daymark")
        side.add("kubernetes", {**figures(report), "failed": report["failed"],
                                "fill_seconds": report["kinds"]["cache fill"]["latency_micros"]["max"] / 1e6})


LOADS: dict[str, Callable[[Side], None]] = {
    "pods": pods,
    "past": past,
    "updates": updates,
    "three-members-updates": three_members_updates,
    "idle": idle,
    "one-client": one_client,
    "puts": puts,
    "official-puts": official_puts,
    "three-members": three_members,
    "lists": lists,
    "leases": leases,
    "keepalives": keepalives,
    "events": events,
    "idle-watchers": idle_watchers,
    "resume": resume,
    "progress": progress,
    "slow-readers": slow_readers,
    "client-crate": client_crate,
    "switches": switches,
    "capacity": capacity,
    "overwrites": overwrites,
    "soak": soak,
    "api-server": api_server,
    "kubernetes": kubernetes,
}


def take_turns(loads: Sequence[str], sides: Sequence[Side], size: Size) -> None:
    """Runs each load on both sides in turn, then all loads again as long as time is left."""
    ends, took = time.monotonic() + size.minutes * 60, dict.fromkeys(loads, 0.0)
    for _ in range(size.rounds):
        for load in loads:
            began = time.monotonic()
            if took[load] and began + took[load] > ends:
                continue
            for side in sides:
                LOADS[load](side)
            took[load] = time.monotonic() - began


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", choices=SIZES, default="full", help="full: over an hour; short: 30 minutes; quick: 15 minutes (full)")
    parser.add_argument("--rounds", metavar="N", type=int, help="run exactly N rounds, however long they take")
    parser.add_argument("--json", metavar="FILE", help="write the figures of all rounds into this file")
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the server and load generator")
    parser.add_argument("--etcd", metavar="FILE", default=f"{TOOLS}/etcd-3.7.1/etcd")
    parser.add_argument("--benchmark", metavar="FILE", default=BENCHMARK, help="etcd's load generator")
    parser.add_argument("--kube-apiserver", metavar="FILE", default=apiserver.KUBE_APISERVER)
    parser.add_argument("--dir", help="where data directories are made (a temporary one)")
    parser.add_argument("loads", nargs="*", metavar="LOAD")
    options = parser.parse_args()
    options.loads = options.loads or [load for load in LOADS if load not in SIZES[options.size].left_out]
    if options.rounds is not None and options.rounds < 1:
        parser.error("--rounds must be at least 1")
    if unknown := set(options.loads) - set(LOADS):
        parser.error(f"unknown load {', '.join(sorted(unknown))}; choose from {', '.join(LOADS)}")
    if not os.path.exists(options.daymark):
        parser.error(f"{options.daymark} is missing: build it with ./run.sh --version, or name another with --daymark")
    return options


def main() -> None:
    options = parse_arguments()
    clean_up_at_sigterm()
    needed = [options.etcd, options.benchmark] if "official-puts" in options.loads else [options.etcd]
    if not all(map(os.path.exists, needed)):
        subprocess.run([INSTALL, "measuring"], check=True)
    needs_certificates = {"api-server", "kubernetes"} & set(options.loads)
    if ("api-server" in options.loads and not os.path.exists(options.kube_apiserver)) or (needs_certificates and not shutil.which("openssl")):
        subprocess.run([INSTALL, "api-server"], check=True)
    if "client-crate" in options.loads:
        subprocess.run([INSTALL, "client-crate"], check=True)
    if "switches" in options.loads and not shutil.which("perf"):
        sys.exit("the load switches needs perf: apt-get install linux-perf")
    results, size = Results(), SIZES[options.size]
    if options.rounds:
        size = size._replace(rounds=options.rounds, minutes=math.inf)
    root = tempfile.mkdtemp(prefix="daymark-compare-", dir=options.dir)
    versions = {name: version_of(getattr(options, name)) for name in ("etcd", "daymark")}
    try:
        sides = [Side(name, getattr(options, name), options, size, results, root) for name in ("etcd", "daymark")]
        take_turns(options.loads, sides, size)
    finally:
        shutil.rmtree(root, ignore_errors=True)
        # Also after a load has failed, so that the earlier rounds are not lost.
        if options.json and results.loads:
            results.write(options.json, versions)
    print(f"{time.strftime('%-d %B %Y')}, etcd {versions['etcd']}, {machine()}:\n\n{table(results, size._asdict())}")


if __name__ == "__main__":
    main()
