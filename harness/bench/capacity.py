"""Finds how many Kubernetes nodes three members carry with a write p99 below 100 ms and no failed request. The p99 of
watch events must stay below a second.

The members use TLS and are scraped every 15 s. All objects are stored, and are aged by random updates and compactions. Short
probes raise the number of nodes until one fails twice. Long runs on a new cluster then confirm the result, or lower it. Each
has Kubernetes' compaction every five minutes, a snapshot of a follower as a backup, and the start of an API server, which
lists everything from the leader.
Finally, at half of the nodes, the script compares the p99 during such lists with the p99 without them.
"""
import argparse
import contextlib
import math
import os
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from harness import TOOLS
from harness.bench.objects import PODS_ON_NODE
from harness.bench.stages import Collector
from harness.bench.steady import wait_for_rest
from harness.fixtures.members import ETCD_TUNING, Report, Results, bench, clean_up_at_sigterm, default_daymark, figures, run
from harness.fixtures.tls import KUBEADM_FLAGS, Certificates, TlsMember

P99_US_MAX = 100_000
EVENT_P99_US_MAX = 1_000_000
# Daymark begins to collect replaced Pods after about one update of each.
UPDATES_PER_POD = 1.25
SCRAPE_SECONDS = 15
STEP = 1.25
COLORS = {"etcd": "#c2571a", "daymark": "#1f62b5"}


class ControlPlane:
    """Three running members. Their store can only grow."""

    def __init__(self, options: argparse.Namespace, members: Sequence[TlsMember], certificates: Certificates, collector: Collector | None) -> None:
        self.options, self.members, self.nodes, self.collector = options, members, 0, collector
        self.tls = certificates.client_flags("api-server")

    def play(self, *flags: object) -> Report:
        # The last endpoint serves the lists.
        members = sorted(self.members, key=TlsMember.leads)
        return bench(self.options, members, "kubernetes", *self.tls, "--nodes", self.nodes, "--allow-errors", *flags)

    def grow(self, nodes: int) -> None:
        """Adds the missing objects, and then ages the store in proportion to them."""
        updates, self.nodes = int((nodes - self.nodes) * PODS_ON_NODE * UPDATES_PER_POD), nodes
        self.play("--full-speed", "--only-pods", "--total", updates, "--duration", 86_400, "--api-servers", 1, "--clients", 100,
                  "--compact-every", 10, "--restart-every", 0, "--seed", nodes)
        # etcd's compactions fall behind at full speed, and would stall the beginning of the next run.
        for member in self.members:
            wait_for_rest(member)
        os.sync()

    def probe(self, restart_every: int = 0) -> Report:
        return self.play("--duration", self.options.probe_seconds, "--restart-every", restart_every)

    def back_up(self, delay: float) -> None:
        time.sleep(delay)
        follower = min(self.members, key=TlsMember.leads)
        run([self.options.daymark, "etcdctl", "--endpoints", follower.client_url(), *self.tls, "snapshot", "save", f"{follower.dir}.db"])

    def long_run(self) -> Report:
        begun, read_bytes = time.time_ns(), sum(member.disk_read_bytes() for member in self.members)
        with ThreadPoolExecutor() as background:
            backup = background.submit(self.back_up, self.options.seconds / 10)
            report = self.play("--duration", self.options.seconds)
            backup.result()
        read_mb = (sum(member.disk_read_bytes() for member in self.members) - read_bytes) / 1e6
        return {**report, "more": {"read_mb": read_mb, **(self.collector.slowest_percent(begun) if self.collector else {})}}

    def scrape(self, stopped: threading.Event) -> None:
        while not stopped.wait(SCRAPE_SECONDS):
            for member in self.members:
                # Prometheus also goes on after a timeout.
                with contextlib.suppress(OSError):
                    member.metrics()


@contextlib.contextmanager
def control_plane(options: argparse.Namespace, kind: str, nodes: int) -> Iterator[ControlPlane]:
    with tempfile.TemporaryDirectory(prefix="daymark-capacity-", dir=options.dir) as root, contextlib.ExitStack() as cleanup:
        certificates, flags = Certificates(root), [*KUBEADM_FLAGS, *(ETCD_TUNING if kind == "etcd" else ())]
        collector = Collector(cleanup) if options.stages and kind == "daymark" else None
        flags += collector.flags if collector else []
        members = [TlsMember(kind, getattr(options, kind), root, f"m{number}", certificates, flags) for number in range(3)]
        for member in members:
            cleanup.callback(member.kill)
            member.quota_bytes = 64 << 30
            member.spawn(members)
        for member in members:
            member.wait()
        plane, stopped = ControlPlane(options, members, certificates, collector), threading.Event()
        threading.Thread(target=plane.scrape, args=(stopped,)).start()
        cleanup.callback(stopped.set)
        plane.grow(nodes)
        yield plane


def measure(options: argparse.Namespace, kind: str, results: Results) -> tuple[int, Report]:
    """Returns the confirmed number of nodes, and the report of its long run."""
    def is_carried(name: str, nodes: int, report: Report) -> bool:
        failed, event_p99_us = report["failed"] + report["watch"]["events_missing"], report["watch"]["latency_micros"]["p99"]
        values = {**figures(report), **report.get("more", {}), "failed": failed, "event_p99_us": event_p99_us}
        if listed := report["kinds"].get("cache fill"):
            values["list_seconds"] = listed["latency_micros"]["max"] / 1e6
        results.add(kind, f"{name} {nodes}", values)
        return bool(failed == 0 and report["latency_micros"]["p99"] < P99_US_MAX and event_p99_us < EVENT_P99_US_MAX)

    nodes = getattr(options, f"{kind}_nodes")
    if options.search:
        with control_plane(options, kind, nodes) as plane:
            while any(is_carried("probe", plane.nodes, plane.probe()) for _ in range(2)):
                nodes = plane.nodes
                plane.grow(math.ceil(nodes * STEP))
    while True:
        with control_plane(options, kind, nodes) as plane:
            if all(is_carried("long run", nodes, confirmed := plane.long_run()) for _ in range(options.runs)):
                break
        if (nodes := int(nodes / STEP)) < 2:
            raise SystemExit(f"{kind} carries no load on this machine")
    if options.lists:
        with control_plane(options, kind, nodes // 2) as plane:
            for name, restart_every in (("without lists", 0), ("during lists", 1)) * 3:
                is_carried(name, plane.nodes, plane.probe(restart_every))
    results.add(kind, "capacity", {"nodes": nodes})
    return nodes, confirmed


def plot(runs: Mapping[str, tuple[int, Report]], seconds: int) -> str:
    """An SVG image of the slowest write of each second, on a logarithmic axis from 1 ms to 10 s."""
    def x(second: float) -> float:
        return round(70 + 700 * second / seconds, 1)

    def y(millis: float) -> float:
        return round(270 - 55 * math.log10(min(max(millis, 1), 10_000)), 1)

    parts = ['<rect width="800" height="310" fill="white"/><text x="70" y="26" font-weight="bold">Slowest write in each second</text>']
    for millis, label in ((1, "1 ms"), (10, "10 ms"), (100, "100 ms"), (1000, "1 s"), (10_000, "10 s")):
        parts.append(f'<path d="M70 {y(millis)}H770" stroke="#ddd"/><text x="62" y="{y(millis) + 4}" text-anchor="end">{label}</text>')
    parts += [f'<text x="{x(second)}" y="292" text-anchor="middle">{second // 60} min</text>' for second in range(0, seconds + 1, 120)]
    for number, (kind, (nodes, report)) in enumerate(runs.items()):
        points = " ".join(f"{x(second)},{y(micros / 1e3)}" for second, micros in enumerate(report["slowest_micros_by_second"]) if micros)
        parts.append(f'<polyline points="{points}" fill="none" stroke="{COLORS[kind]}"/>')
        parts.append(f'<text x="{420 + 170 * number}" y="26" fill="{COLORS[kind]}">{kind.replace("day", "Day")}, {nodes:,} nodes</text>')
    return "\n".join(['<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 310" font-family="sans-serif" font-size="13">', *parts, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd-nodes", type=int, default=500, help="where etcd's search begins")
    parser.add_argument("--daymark-nodes", type=int, default=4000, help="where Daymark's search begins")
    parser.add_argument("--search", action=argparse.BooleanOptionalAction, default=True, help="--no-search begins with the long run")
    parser.add_argument("--lists", action=argparse.BooleanOptionalAction, default=True, help="--no-lists ends with the long runs")
    parser.add_argument("--runs", type=int, default=3, help="the long runs that must all pass")
    parser.add_argument("--stages", action="store_true", help="attribute the slowest percent of Daymark's writes to their stages")
    parser.add_argument("--only", choices=COLORS, help="measure one store")
    parser.add_argument("--probe-seconds", type=int, default=30)
    parser.add_argument("--seconds", type=int, default=600, help="the length of a long run; 600 has two compactions and one start")
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--etcd", metavar="FILE", default=f"{TOOLS}/etcd-3.7.1/etcd")
    parser.add_argument("--dir", help="where the data directories are made")
    parser.add_argument("--json", metavar="FILE", help="write the figures of all runs")
    parser.add_argument("--plot", metavar="FILE", help="write the latency of the long runs as SVG")
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    runs = {kind: measure(options, kind, results) for kind in ([options.only] if options.only else COLORS)}
    if options.json:
        results.write(options.json, {"seconds": options.seconds, "probe_seconds": options.probe_seconds})
    if options.plot:
        with open(options.plot, "w") as out:
            out.write(plot(runs, options.seconds))
    for kind, (nodes, report) in runs.items():
        print(f"{kind} carries {nodes:,} nodes with a p99 of {report['latency_micros']['p99'] / 1e3:.1f} ms")


if __name__ == "__main__":
    main()
