"""Compares the server's CPU time for reads with etcd's, in microseconds per object. Each figure is the median of several
rounds, and comes with the megabytes that the server has read from the disk meanwhile. A warm read has none.

  pods      values of 5 KB, a quarter of them updated: lists, and a watch that catches up.
            Then a start with an empty page cache, in which etcd reads its whole database, and the first list
  leases    an eighth as many of 0.5 KB, renewed 30 times: watches, their keys, their count, and 100 of them in the past
  keys      1.25 times as many of 1.5 KB: a list, a list of their keys, and gets
  past      2.5 times as many of 0.5 KB, changed three times: lists of their first and their last state

The first read of each load is measured once, as an API server makes it, and the memory right after it. All other figures are of
repeated reads, and so is the memory at the end.
"""
import argparse
import contextlib
import os
import pathlib
import time
from collections.abc import Callable

from harness.bench.steady import COUNT_ONLY, KEYS_ONLY, LEASE_BYTES, POD_BYTES, REVISION, Store, wait_for_rest
from harness.fixtures import groups
from harness.fixtures.grpc_client import field
from harness.fixtures.members import Results, clean_up_at_sigterm, comparison_parser

# In a shorter round, one garbage collection of etcd decides the result.
ROUND_SECONDS_MIN = 1
RENEWALS = 30
PODS_IN_NAMESPACE = 100
# Fields of WatchCreateRequest.
START_REVISION, PREV_KV = 3, 6

# By name: what to do, and how many objects that reads.
Reads = dict[str, tuple[Callable[[], object], int]]


def namespace(store: Store, options: bytes = b"") -> None:
    prefix = store.random.choice(store.keys[:-PODS_IN_NAMESPACE]).rpartition(b"/")[0]
    store.connection.call("KV/Range", field(1, prefix + b"/") + field(2, prefix + b"0") + options, PODS_IN_NAMESPACE * store.value_bytes)


def catch_up(store: Store, after: int, events: int, with_previous: bool = False) -> tuple[Callable[[], object], int]:
    create = field(1, store.keys[0]) + field(2, b"/registry/objects0") + field(START_REVISION, after + 1) + field(PREV_KV, with_previous)
    at_least = events * (1 + with_previous) * (len(store.keys[0]) + store.value_bytes)
    return lambda: store.connection.call("Watch/Watch", field(1, create), at_least), events


def only_keys(store: Store, options: bytes = b"") -> tuple[Callable[[], object], int]:
    return lambda: store.read(field(KEYS_ONLY, 1) + options, len(store.keys) * len(store.keys[0])), len(store.keys)


def pods(store: Store, count: int) -> Reads:
    store.fill(count, POD_BYTES)
    filled = store.revision()
    store.update(count // 4)
    return {"list": (store.pages, count), "range_stream": (store.stream, count),
            "namespace": (lambda: namespace(store), PODS_IN_NAMESPACE), "catch_up": catch_up(store, filled, count // 4)}


def leases(store: Store, count: int) -> Reads:
    store.fill(count := count // 8, LEASE_BYTES)
    revisions = []
    for _ in range(RENEWALS):
        revisions.append(store.revision())
        store.update(count)
    # Beyond 1,000 revisions, etcd would read the same history several times.
    return {"catch_up": catch_up(store, revisions[-6], 6 * count), "catch_up_previous": catch_up(store, revisions[-6], 6 * count, True),
            "keys": only_keys(store), "count": (lambda: store.read(field(COUNT_ONLY, 1)), count),
            "past_namespace": (lambda: namespace(store, field(REVISION, revisions[0])), PODS_IN_NAMESPACE)}


def keys(store: Store, count: int) -> Reads:
    store.fill(count := count * 5 // 4, 1536)
    return {"list": (store.pages, count), "keys": only_keys(store),
            "get": (lambda: store.connection.call("KV/Range", field(1, store.random.choice(store.keys)), store.value_bytes), 1)}


def past(store: Store, count: int) -> Reads:
    store.fill(count := count * 5 // 2, LEASE_BYTES)
    first = field(REVISION, store.revision())
    for _ in range(3):
        store.update(count)
    return {"list": (lambda: store.pages(first), count), "keys": only_keys(store, first), "current_list": (store.pages, count)}


LOADS = {"pods": pods, "leases": leases, "keys": keys, "past": past}


def timed(store: Store, name: str, read: Callable[[], object], objects: int, seconds_min: float) -> dict[str, float]:
    seconds, from_disk, end, times = store.server.cpu_seconds(), store.server.disk_read_bytes(), time.monotonic() + seconds_min, 0
    while times == 0 or time.monotonic() < end:
        read()
        times += 1
    return {name: (store.server.cpu_seconds() - seconds) * 1e6 / times / objects, f"{name}_disk_mb": (store.server.disk_read_bytes() - from_disk) / 1e6}


def advise(store: Store, is_needed: bool) -> None:
    """Puts the store's files into the page cache, or drops them from it."""
    for path in filter(pathlib.Path.is_file, pathlib.Path(store.server.dir).rglob("*")):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            while is_needed and file.read(1 << 20):
                pass
            if not is_needed:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cold_list(store: Store) -> dict[str, float]:
    store.connection.close()
    store.server.stop()
    advise(store, is_needed=False)
    if store.options.disk_reads:
        store.server.launcher = groups.with_disk_reads(store.cleanup, store.root, store.options.disk_reads)
        # The group can be removed only once it is empty.
        store.cleanup.callback(store.server.kill)
    start_seconds = store.server.start()
    start = store.server.cpu_seconds() * 1e6 / len(store.keys)
    store.connection, begun = store.connect(), time.monotonic()
    first_list = store.cost(store.pages)
    return {"cold_start": start, "cold_start_seconds": start_seconds, "cold_list": first_list,
            "cold_list_seconds": time.monotonic() - begun, "cold_disk_mb": store.server.disk_read_bytes() / 1e6}


def memory(store: Store, prefix: str = "") -> dict[str, float]:
    """The resident memory includes mapped files, such as etcd's database, but not the page cache that Daymark reads through."""
    return {f"{prefix}resident_mb": store.server.resident_bytes() / 1e6,
            f"{prefix}anonymous_mb": store.server.status_number("RssAnon") * 1024 / 1e6}


def measure(options: argparse.Namespace, load: str, stores: dict[str, Store], results: Results) -> None:
    reads = {side: LOADS[load](store, options.pods) for side, store in stores.items()}
    for store in stores.values():
        wait_for_rest(store.server)
    for side, store in stores.items():
        # Some machines drop idle pages from the page cache within minutes.
        advise(store, is_needed=True)
        name, first = next(iter(reads[side].items()))
        results.add(side, load, {**timed(store, f"first_{name}", *first, 0), **memory(store)})
    for name in reads["daymark"]:
        # Two rounds only warm, because Daymark caches what is read twice.
        for number in range(-2, options.rounds):
            for side, store in stores.items():
                figures = timed(store, name, *reads[side][name], ROUND_SECONDS_MIN if number >= -1 else 0)
                if number >= 0:
                    results.add(side, load, figures)
    for side, store in stores.items():
        results.add(side, load, memory(store, "repeated_"))
    if load == "pods":
        for side, store in stores.items():
            results.add(side, load, cold_list(store))


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--pods", type=int, default=120_000, help="the size of the store; the other loads grow with it")
    parser.add_argument("--rounds", type=int, default=3, help="of each repeated read")
    parser.add_argument("--stores", type=int, default=1, help="how often each load begins anew, for medians of memory and first reads")
    parser.add_argument("--disk-reads", type=int, default=0, help="limit the disk to so many requests a second at the cold start; needs root")
    parser.add_argument("--tenant", action="store_true", help="also measure Daymark with its objects in a tenant")
    parser.add_argument("--budget-mib", type=int, default=0, help="Daymark's memory budget, for a store that exceeds it")
    parser.add_argument("--earlier", metavar="FILE", help="compare with this Daymark instead of etcd")
    parser.add_argument("--load", action="append", choices=LOADS, help="default: all")
    options = parser.parse_args()
    clean_up_at_sigterm()
    results, control = Results(), "earlier" if options.earlier else "etcd"
    kinds = {control: control, "daymark": "daymark", **({"tenant": "daymark"} if options.tenant else {})}
    budget = [f"--daymark-memory-budget-bytes={options.budget_mib << 20}"]
    for load in list(options.load or LOADS) * options.stores:
        with contextlib.ExitStack() as cleanup:
            stores = {side: Store(argparse.Namespace(**{**vars(options), "tenant": side == "tenant"}), kind, cleanup, *([] if kind == "etcd" else budget))
                      for side, kind in kinds.items()}
            measure(options, load, stores, results)
    if options.json:
        results.write(options.json, {"pods": options.pods, "budget_mib": options.budget_mib, "disk_reads": options.disk_reads})
    print("\n\n".join(results.table(control, side) for side in kinds if side != control))


if __name__ == "__main__":
    main()
