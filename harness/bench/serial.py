"""Measures what limits one member on a large host, in microseconds of CPU time per write.

  mix       the busiest of Daymark's serial threads under `daymark bench kubernetes`, beside etcd's apply. Needs Go for etcd's profile
  threads   a put with several network threads, beside one thread
"""
import argparse
import contextlib
import re
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from harness.fixtures.members import ETCD_TUNING, Results, Server, bench, clean_up_at_sigterm, comparison_parser, figures, run

# With four network threads, the first one runs Raft and a part of the connections.
SERIAL_THREADS = ("apply", "wal", "raft", "net-0")


@contextlib.contextmanager
def member(options: argparse.Namespace, kind: str, *flags: str) -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="daymark-serial-", dir=options.dir) as root:
        server = Server(kind, getattr(options, kind), root, flags=flags)
        try:
            server.start()
            yield server
        finally:
            server.kill()


def etcd_apply_seconds(server: Server, seconds: int) -> float:
    path, _ = urllib.request.urlretrieve(f"{server.client_url()}/debug/pprof/profile?seconds={seconds}", f"{server.dir}.pprof")
    [millis] = re.findall(r"(\d+)ms +\S+% +\S+\(\*EtcdServer\)\.applyAll$", run(["go", "tool", "pprof", "-top", "-unit=ms", path]), re.MULTILINE)
    return int(millis) / 1e3


def mix(options: argparse.Namespace, kind: str) -> dict[str, float]:
    flags = (*ETCD_TUNING, "--enable-pprof") if kind == "etcd" else ("--daymark-cores=8",)
    load = ("kubernetes", "--nodes", options.nodes, "--full-speed", "--restart-every", 0)
    with member(options, kind, *flags) as server, ThreadPoolExecutor() as background:
        bench(options, [server], *load, "--duration", 2)
        before = server.thread_nanos()
        profile = background.submit(etcd_apply_seconds, server, options.seconds + 2) if kind == "etcd" else None
        time.sleep(0.1)
        report = bench(options, [server], *load, "--duration", options.seconds)
        writes, nanos = report["per_second"] * report["elapsed_seconds"], server.thread_nanos() - before
        serial = {"apply": profile.result() * 1e9} if profile else {name: nanos[name] for name in SERIAL_THREADS}
        stages = {**serial, "busiest": max(serial.values())}
        return {"cpu_us": figures(report)["cpu_us"], **{f"{name}_us": spent / 1e3 / writes for name, spent in stages.items()}}


def put(options: argparse.Namespace, threads: int) -> dict[str, float]:
    with member(options, "daymark", f"--daymark-net-threads={threads}") as server:
        report = bench(options, [server], "put", "--clients", options.clients, "--conns", options.conns, "--total", 0, "--duration", options.seconds,
                       "--key-space-size", 100_000, "--val-size", 256)
        writes = report["per_second"] * report["elapsed_seconds"]
        [entries] = re.findall(r"^etcd_server_proposals_applied_total (\d+)", server.metrics(), re.MULTILINE)
        return {"cpu_us": figures(report)["cpu_us"], "p50_us": figures(report)["p50_us"], "puts_per_entry": writes / int(entries),
                "switches_per_put": server.context_switches() / writes}


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--load", action="append", choices=("mix", "threads"), help="default: both")
    parser.add_argument("--nodes", type=int, default=1000, help="of the mix")
    parser.add_argument("--threads", type=int, default=4)
    parser.add_argument("--clients", type=int, default=200, help="of the puts")
    parser.add_argument("--conns", type=int, default=20, help="of the puts")
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    if "mix" in (options.load or ["mix"]):
        for kind in ("etcd", "daymark") * options.rounds:
            results.add(kind, "mix", mix(options, kind))
        print(results.table("etcd", "daymark"))
    if "threads" in (options.load or ["threads"]):
        for side, threads in (("one", 1), ("several", options.threads)) * options.rounds:
            results.add(side, "threads", put(options, threads))
        print(results.table("one", "several"))
    if options.json:
        results.write(options.json, {name: getattr(options, name) for name in ("nodes", "threads", "clients", "conns")})


if __name__ == "__main__":
    main()
