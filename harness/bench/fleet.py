"""Measures a fleet on loopback, and exits with 1 if a figure misses its bound.

  api-servers   a move and four splits under two kube-apiservers: failed writes, relists, missed events, stale lists, pause
  cost          CPU of a proxy for an update and its event, beside a lone member; the time that it adds to a lone call
  cells         updates a second of four cells beside one, each held to a tenth of a core. Needs root, for cgroups
  drain         300 tenants of 1 MB leave a cell while clients use all of them
  many          20,000 tenants in four cells: their spread, and the start of a proxy

`tests/tools/install.sh api-server` installs kube-apiserver."""
import argparse
import concurrent.futures
import contextlib
import itertools
import json
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence

from harness.bench import fleet_kubernetes
from harness.fixtures.apiserver import KUBE_APISERVER
from harness.fixtures.fleet import Fleet
from harness.fixtures.gateway import Failed, call, decoded, encoded
from harness.fixtures.members import Report, Server, clean_up_at_sigterm, default_daymark, machine, run

ROUNDS = 5
CELL_CORES = 0.1
# Short, or a cell that has used its share would stand still for a long time.
CGROUP_PERIOD_MICROS = 20_000

Figures = dict[str, float]
# For each scene and figure: the least and the greatest value.
BOUNDS: dict[str, dict[str, tuple[float, float]]] = {
    "api-servers": {"failed_writes": (0, 0), "relists": (0, 0), "missed_events": (0, 0), "stale_lists": (0, 0),
                    "pause_seconds": (0, 2), "slowest_write_seconds": (0, 2)},
    "cost": {"cpu_ratio": (0, 2)},
    "cells": {"ratio": (3, float("inf"))},
    "drain": {"failed_calls": (0, 0), "lost_writes": (0, 0), "seconds": (0, 300)},
    "many": {"spread": (0, 0.1), "proxy_start_seconds": (0, 5)},
}


def updates(daymark: str, at: Server, *flags: object) -> Report:
    """Guarded updates of objects of 512 bytes with one watcher. The report has the CPU of `at`."""
    with tempfile.NamedTemporaryFile(suffix=".json") as out:
        run([daymark, "bench", "updates", "--disposable", "--val-size=512", "--watchers=1", "--objects=1000", "--call-timeout=30", "--json", out.name,
             "--endpoints", at.client_url(), "--pid", str(at.running().pid), *map(str, flags)])
        report: Report = json.load(out)
        return report


def cost(options: argparse.Namespace, cleanup: contextlib.ExitStack) -> Figures:
    fleet = Fleet(options.daymark, cleanup, cells=1)
    fleet.run("tenant", "create", "blue", "--fleet")
    proxy, [lone] = fleet.proxy(), fleet.start_cluster("lone", 1).members
    proxy.start()
    sides: dict[str, tuple[Server, list[str]]] = {"proxy": (proxy, ["--tenant=blue"]), "member": (lone, [])}
    rounds: dict[str, list[float]] = {}
    for _, (side, (server, flags)) in itertools.product(range(ROUNDS), sides.items()):
        busy = updates(options.daymark, server, "--conns=8", "--clients=256", "--total=50000", *flags)
        quiet = updates(options.daymark, server, "--total=1000", *flags)
        rounds.setdefault(f"{side}_cpu_us", []).append(busy["servers"][0]["cpu_micros_per_op"])
        rounds.setdefault(f"{side}_p50_us", []).append(quiet["latency_micros"]["p50"])
    figures = {name: statistics.median(values) for name, values in rounds.items()}
    return {**figures, "cpu_ratio": figures["proxy_cpu_us"] / figures["member_cpu_us"]}


def hold_to_cores(server: Server, cores: float, cleanup: contextlib.ExitStack) -> None:
    """Puts a running server into a new cgroup."""
    quota, pid = int(cores * CGROUP_PERIOD_MICROS), server.running().pid
    is_first_version = os.path.exists("/sys/fs/cgroup/cpu/cpu.cfs_quota_us")
    group = f"/sys/fs/cgroup{'/cpu' if is_first_version else ''}/daymark-fleet-{pid}"
    limits = {"cpu.cfs_period_us": CGROUP_PERIOD_MICROS, "cpu.cfs_quota_us": quota} if is_first_version else {
        "cpu.max": f"{quota} {CGROUP_PERIOD_MICROS}"}
    os.mkdir(group)
    cleanup.callback(os.rmdir, group)
    cleanup.callback(server.kill)
    for name, value in {**limits, "cgroup.procs": pid}.items():
        with open(f"{group}/{name}", "w") as file:
            file.write(str(value))


def cells(options: argparse.Namespace, cleanup: contextlib.ExitStack) -> Figures:
    """Both sides have four tenants, the same clients and one proxy."""
    fleet = Fleet(options.daymark, cleanup, cells=4)
    sides = {"one": [f"one-{number}" for number in range(4)], "four": [f"four-{number}" for number in range(4)]}
    fleet.run("tenant", "create", *sides["four"], "--fleet")
    fleet.run("tenant", "create", *sides["one"], "--fleet", "--cell", "c0")
    proxy = fleet.proxy()
    proxy.start()
    for cell in fleet.cells:
        hold_to_cores(cell.members[0], CELL_CORES, cleanup)

    def rate(tenant: str) -> float:
        return float(updates(options.daymark, proxy, "--tenant", tenant, "--clients=64", "--total=0", "--duration=4")["per_second"])

    rounds: dict[str, list[float]] = {}
    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        for _, (side, tenants) in itertools.product(range(ROUNDS), sides.items()):
            rounds.setdefault(side, []).append(sum(threads.map(rate, tenants)))
    one, four = (statistics.median(rounds[side]) for side in sides)
    return {"one_cell_per_second": one, "four_cells_per_second": four, "ratio": four / one}


def drain(options: argparse.Namespace, cleanup: contextlib.ExitStack) -> Figures:
    fleet, names = Fleet(options.daymark, cleanup, cells=3), [f"t{number}" for number in range(300)]
    fleet.run("tenant", "create", *names, "--fleet", "--cell", "c0")
    proxy, ended = fleet.proxy(), threading.Event()
    proxy.start()
    for name in names:
        puts = [{"request_put": {"key": encoded(f"object/{number}"), "value": encoded(random.randbytes(10_000))}} for number in range(100)]
        call(proxy, "kv/txn", {"success": puts}, name)

    def use(own: Sequence[str]) -> tuple[int, int, int]:
        """Counts a key up in each tenant. Returns the calls, those that have failed, and the writes that were lost."""
        counts, calls, failed, lost = dict.fromkeys(own, 0), 0, 0, 0
        for name in itertools.takewhile(lambda _: not ended.wait(0.02), itertools.cycle(own)):
            calls += 1
            try:
                before = call(proxy, "kv/put", {"key": encoded("count"), "value": encoded(str(counts[name] + 1)), "prev_kv": True}, name)
                lost += int(decoded(before["prev_kv"]["value"]) if "prev_kv" in before else 0) != counts[name]
                counts[name] += 1
            except Failed as error:
                print(f"{name}: {error}", file=sys.stderr)
                failed += 1
        return calls, failed, lost

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        users, began = [threads.submit(use, names[first::8]) for first in range(8)], time.monotonic()
        try:
            fleet.run("fleet", "drain", "c0")
        finally:
            seconds = time.monotonic() - began
            ended.set()
        calls, failed, lost = map(sum, zip(*(user.result() for user in users), strict=True))
    fleet.run("fleet", "remove-cell", "c0")
    fleet.run("fleet", "status")
    return {"seconds": seconds, "calls": calls, "failed_calls": failed, "lost_writes": lost}


def many(options: argparse.Namespace, cleanup: contextlib.ExitStack) -> Figures:
    fleet, began = Fleet(options.daymark, cleanup, cells=4), time.monotonic()
    for first in range(0, 20_000, 1000):
        fleet.run("tenant", "create", *(f"t{first + number}" for number in range(1000)), "--fleet")
    seconds = time.monotonic() - began
    counts = [cell["tenants"] for cell in fleet.json("fleet", "status")["cells"]]
    proxy, began = fleet.proxy(), time.monotonic()
    proxy.start()
    call(proxy, "kv/put", {"key": encoded("a")}, "t19999")
    return {"tenants": sum(counts), "create_seconds": seconds, "spread": max(counts) / min(counts) - 1,
            "proxy_start_seconds": time.monotonic() - began, "proxy_mb": proxy.resident_bytes() / 1e6}


SCENES: dict[str, Callable[[argparse.Namespace, contextlib.ExitStack], Figures]] = {
    "api-servers": lambda options, cleanup: fleet_kubernetes.measure(options.daymark, options.kube_apiserver, cleanup),
    "cost": cost, "cells": cells, "drain": drain, "many": many,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenes", nargs="*", metavar="SCENE", help="default: all")
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--kube-apiserver", metavar="FILE", default=KUBE_APISERVER)
    options = parser.parse_args()
    if unknown := set(options.scenes) - set(SCENES):
        parser.error(f"there is no scene {min(unknown)}")
    clean_up_at_sigterm()
    print(machine(), flush=True)
    missed = []
    for scene in options.scenes or SCENES:
        with contextlib.ExitStack() as cleanup:
            figures = SCENES[scene](options, cleanup)
        print(f"{scene:12}", "  ".join(f"{name}={value:.5g}" for name, value in figures.items()), flush=True)
        missed += [f"{scene}: {name}" for name, (least, greatest) in BOUNDS[scene].items() if not least <= figures[name] <= greatest]
    if missed:
        sys.exit(f"out of bounds: {', '.join(missed)}")


if __name__ == "__main__":
    main()
