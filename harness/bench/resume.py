"""Measures the restart of a controller after some changes and a compaction: from its checkpoint on Daymark, and with a list
on etcd. The checkpoint and both databases are in the page cache. Needs `ss`, and `./test.sh --system --no-run`.

Exits with 1 if Daymark needs more than 1/40 of etcd's bytes or server CPU, or more time."""
import argparse
import contextlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence

from harness import TOOLS
from harness.fixtures.gateway import call, encoded
from harness.fixtures.grpc_client import Connection, field
from harness.fixtures.members import ETCD_TUNING, Results, Server, clean_up_at_sigterm, default_daymark, machine, run

RATIOS_MAX = {"received_bytes": 1 / 40, "server_cpu_seconds": 1 / 40, "seconds": 1}


def write(server: Server, numbers: Sequence[int], per_revision: int) -> None:
    with contextlib.closing(Connection(server.client, {})) as connection:
        for first in range(0, len(numbers), per_revision):
            puts = (field(1, b"jobs/%09d" % number) + field(2, os.urandom(1000)) for number in numbers[first:first + per_revision])
            connection.call("KV/Txn", b"".join(field(2, field(2, put)) for put in puts))


def wait_until_idle(server: Server) -> None:
    """The work that follows writes and compactions must not count."""
    for _ in range(120):
        before = server.cpu_seconds()
        time.sleep(1)
        if server.cpu_seconds() - before < 0.02:
            return
    sys.exit(f"{server.kind} does not become idle")


def start(command: list[str], server: Server, versions: int, listed: str | None) -> dict[str, float]:
    """Runs the controller up to its first reconciliation, and checks what it has cached and why it has listed."""
    before = server.cpu_seconds()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as controller:
        assert controller.stdout
        report = json.loads(controller.stdout.readline())
        cpu_seconds = server.cpu_seconds() - before
        sockets = run(["ss", "--tcp", "--info", "--numeric", "state", "established", "dst", server.address()])
    received = sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))
    if (report["versions"], report["listed"]) != (versions, listed) or not received:
        sys.exit(f"expected {versions} versions and {listed} from {server.kind}, got {report} in {received} bytes")
    return {"received_bytes": received, "server_cpu_seconds": cpu_seconds, "seconds": report["seconds"]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", default=default_daymark(), help="the program")
    parser.add_argument("--consumer", default=os.path.join(os.path.dirname(default_daymark()), "examples/consumer"),
                        help="the build of tests/examples/consumer.rs")
    parser.add_argument("--objects", type=int, default=200_000, help="of 1 KB each; default: %(default)s")
    parser.add_argument("--changes", type=int, default=1000, help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=5, help="default: %(default)s")
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    with tempfile.TemporaryDirectory(prefix="daymark-resume-") as root, contextlib.ExitStack() as cleanup:
        ours = Server("daymark", options.daymark, root)
        etcd = Server("etcd", f"{TOOLS}/etcd-3.7/etcd", root, flags=ETCD_TUNING)
        for server in (ours, etcd):
            cleanup.callback(server.kill)
            server.start()
            write(server, range(options.objects), 100)
        resuming = [options.consumer, "controller", ours.address(), f"{root}/checkpoint"]
        listing = [options.consumer, "controller", etcd.address()]
        results.add("daymark", "first start", start(resuming, ours, options.objects, "NoCheckpoint"))
        results.add("etcd", "first start", start([*listing, f"{root}/unused"], etcd, options.objects, "Unsupported"))
        for number in range(1, options.rounds + 1):
            changed = random.Random(number).choices(range(options.objects), k=options.changes)
            for server, command, listed in [(ours, resuming, None), (etcd, listing, "NoCheckpoint")]:
                write(server, changed, 1)
                revision = call(server, "kv/put", {"key": encoded("other")})["header"]["revision"]
                call(server, "kv/compaction", {"revision": revision, "physical": True}, timeout=600)
                wait_until_idle(server)
                results.add(server.kind, "restart", start(command, server, options.objects + number * options.changes, listed))
    print(f"Medians of {options.rounds} restarts on {machine()}")
    is_missed = False
    for figure, ratio_max in RATIOS_MAX.items():
        of_daymark, of_etcd = (results.median("restart", figure, side) for side in ("daymark", "etcd"))
        print(f"{figure:20} Daymark {of_daymark:<10.4g} etcd {of_etcd:<10.4g} 1/{of_etcd / of_daymark:.1f}")
        is_missed |= of_daymark > ratio_max * of_etcd
    return int(is_missed)


if __name__ == "__main__":
    sys.exit(main())
