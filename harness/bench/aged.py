"""Measures a large, old store beside an empty one. Fills a member with incompressible values, three versions of a key on average,
and deletes a tenth of the keys. Then both members take turns under the same load, while they compact every minute.

    python3 -m harness.bench.aged [--size 15G] [--seconds 150] [--rounds 2] [--json FILE]

Needs a little more than twice --size on disk. Removes the data at the end.
"""
import argparse
import os
import shutil
import signal
import sys
import tempfile
import time

from harness.fixtures.gateway import call, encoded
from harness.fixtures.members import Results, Server, bench, clean_up_at_sigterm, default_daymark, figures, version_of

MANY_CLIENTS = ("--conns", 100, "--clients", 1000, "--stall-timeout", 120)
VALUE_BYTES = 1024
# Keys, metadata and the record in the history: roughly what a put adds to the disk beside its value.
OVERHEAD_BYTES = 100
VERSIONS = 3
# Slices of the key space, of which one in ten is deleted.
SLICES = 5000
COMPACTION = ("--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1m")


def size(text: str) -> int:
    """A number of bytes, which may end with K, M, G or T."""
    factor = {"K": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}.get(text[-1:].upper(), 1)
    try:
        return int(float(text[:-1] if factor > 1 else text) * factor)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of bytes") from None


def delete_slices(server: Server) -> int:
    """Deletes a tenth of the keys, in ranges. Returns their number."""
    deleted, width = 0, 2 ** 64 // SLICES
    for number in range(0, SLICES, 10):
        bounds = (number * width, (number + 1) * width)
        key, end = (encoded(bound.to_bytes(8, "big")) for bound in bounds)
        deleted += int(call(server, "kv/deleterange", {"key": key, "range_end": end}, timeout=120).get("deleted", 0))
    return deleted


def fill(options: argparse.Namespace, server: Server) -> dict[str, float]:
    """Makes the store large and old."""
    puts = max(options.size // (VALUE_BYTES + OVERHEAD_BYTES), 1)
    keys = max(puts // VERSIONS, 1)
    print(f"filling: {puts} puts of {keys} keys, {options.size / 1e9:.2f} GB", file=sys.stderr, flush=True)
    report = bench(options, [server], "put", *MANY_CLIENTS, "--val-size", VALUE_BYTES, "--total", puts, "--key-space-size", keys)
    deleted = delete_slices(server)
    if not deleted:
        sys.exit("no key was deleted: the store is not as old as it should be")
    return {"fill_seconds": report["elapsed_seconds"], "puts": puts, "keys": keys, "deleted": deleted,
            "disk_mb": server.disk_bytes() / 1e6}


def settle(server: Server, seconds_max: float) -> None:
    """Waits until the server is idle: until it uses less than a fiftieth of a core for two seconds."""
    ends = time.monotonic() + seconds_max
    while time.monotonic() < ends:
        before = server.cpu_seconds()
        time.sleep(2)
        if server.cpu_seconds() - before < 0.04:
            return


def restart(server: Server) -> dict[str, float]:
    server.stop()
    after_stop = server.start()
    server.stop(signal.SIGKILL)
    return {"after_stop_seconds": after_stop, "after_kill_seconds": server.start()}


def measure(options: argparse.Namespace, server: Server, results: Results, side: str, seed: int) -> None:
    """One round: as many puts of the same keys as fit into the time, then new random keys."""
    report = bench(options, [server], "put", *MANY_CLIENTS, "--total", 0, "--duration", options.seconds,
                   "--key-space-size", options.hot_keys, "--seed", 1000 + seed)
    results.add(side, "full-load", figures(report))
    report = bench(options, [server], "put", *MANY_CLIENTS, "--total", options.keys, "--seed", 2000 + seed)
    results.add(side, "new-keys", figures(report))


def compare(options: argparse.Namespace, results: Results, root: str) -> dict[str, float]:
    quota = max(8 * options.size, 8 << 30)
    empty = Server("daymark", options.daymark, root, "empty", quota, COMPACTION)
    # It compacts from its first restart on, so that it is filled with all versions.
    aged = Server("daymark", options.daymark, root, "aged", quota)
    sides = {"empty": empty, "aged": aged}
    try:
        aged.start()
        filled = fill(options, aged)
        settle(aged, options.settle)
        aged.flags = list(COMPACTION)
        empty.start()
        for side, server in sides.items():
            results.add(side, "restart", restart(server))
        # Most of these keys are in no cache.
        report = bench(options, [aged], "range", "--conns", 10, "--clients", 100, "--total", options.reads,
                       "--key-space-size", filled["keys"])
        results.add("aged", "gets", figures(report))
        for number in range(options.rounds):
            for side, server in sides.items():
                settle(server, options.settle)
                measure(options, server, results, side, number)
        for side, server in sides.items():
            results.add(side, "memory", {"resident_mb": server.resident_bytes() / 1e6, "peak_mb": server.peak_bytes() / 1e6,
                                         "disk_mb": server.disk_bytes() / 1e6})
    finally:
        empty.remove()
        aged.remove()
    return filled


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=size, default=size("15G"), help="bytes that fill the store (15G)")
    parser.add_argument("--seconds", type=float, default=150, help="length of each measurement under full load")
    parser.add_argument("--hot-keys", type=int, default=200_000, help="keys that are overwritten under full load")
    parser.add_argument("--keys", type=int, default=1_000_000, help="new random keys afterwards")
    parser.add_argument("--reads", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--settle", type=float, default=120, help="longest wait for an idle server, in seconds")
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the server and load generator")
    parser.add_argument("--dir", help="where data directories are made (a temporary one)")
    parser.add_argument("--json", metavar="FILE", help="write the figures of all rounds into this file")
    options = parser.parse_args()
    if not os.path.exists(options.daymark):
        parser.error(f"{options.daymark} is missing: build it with ./run.sh --version, or name another with --daymark")
    free = shutil.disk_usage(options.dir or tempfile.gettempdir()).free
    if free < 2.2 * options.size + 2e9:
        parser.error(f"needs {2.2 * options.size / 1e9 + 2:.0f} GB of disk, {free / 1e9:.0f} GB are free; see --dir")
    return options


def main() -> None:
    options = parse_arguments()
    clean_up_at_sigterm()
    results = Results()
    root = tempfile.mkdtemp(prefix="daymark-aged-", dir=options.dir)
    try:
        filled = compare(options, results, root)
    finally:
        shutil.rmtree(root, ignore_errors=True)
    print("| load | figure | empty | aged |\n|---|---|---|---|")
    for load, values in results.loads.items():
        for figure, sides in values.items():
            medians = [f"{results.median(load, figure, side):,.5g}" if side in sides else "" for side in ("empty", "aged")]
            print(f"| {load} | {figure} | {' | '.join(medians)} |")
    if options.json:
        results.write(options.json, {"daymark": version_of(options.daymark), "aged": filled})


if __name__ == "__main__":
    main()
