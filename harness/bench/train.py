"""Runs the loads from which the compiler learns what a member mostly does: train.py PROGRAM DIRECTORY. Started by
scripts/release --train. PROGRAM counts its branches, and each member leaves its counts in DIRECTORY."""
import argparse
import contextlib
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence

from harness import ROOT
from harness.bench import apiserver_load
from harness.bench.generators import etcds_puts
from harness.fixtures.members import Cluster, Server, bench, clean_up_at_sigterm

CROWD = "--conns 100 --clients 1000"
CONTROL_PLANE = "--conns 20 --clients 200"
PODS = "range /registry/bench-kubernetes/pods/ --prefix"
# The members of a new cluster, and its loads. Each load gets a few seconds, so that none of them outweighs the others.
LOADS = (
    (1, [f"put {CROWD} --total 40000", "range --conns 10 --clients 100 --total 40000 --key-space-size 40000",
         "range --conns 10 --clients 100 --total 40000 --key-space-size 40000 --consistency s",
         "range '' --prefix --page-size 500 --total 3", "range '' --prefix --count-only --total 20"]),
    (1, ["kubernetes --nodes 300 --full-speed --only-pods --total 18000 --duration 600 --compact-every 2",
         f"{PODS} --keys-only --total 5", f"{PODS} --limit 1 --total 500", f"{PODS} --total 3", f"{PODS} --page-size 500 --total 3"]),
    (1, ["put --total 4000", *(f"updates {CONTROL_PLANE} --rate {rate} --duration 3" for rate in (1000, 5000))]),
    (1, [f"lease-grant {CROWD} --total 10000", f"lease-keepalive {CROWD} --leases 10000 --total 20000"]),
    (1, ["watch --watchers 2000 --streams 20 --watch-conns 10 --prefixes 1 --clients 10 --total 40",
         "watch --watchers 1000 --streams 100 --watch-conns 10 --prefixes 100 --rate 1000 --duration 3",
         f"watch-resume {CROWD} --total 40000 --events 20"]),
    (3, ["put --total 1000", f"put {CROWD} --total 30000", *(f"updates {CONTROL_PLANE} --rate {rate} --duration 3" for rate in (1000, 3000))]),
    (3, ["kubernetes --nodes 5000 --stored-nodes 300 --duration 6 --allow-errors"]),
)


@contextlib.contextmanager
def cluster(program: str, size: int) -> Iterator[Sequence[Server]]:
    with tempfile.TemporaryDirectory(prefix="daymark-train-") as root, contextlib.ExitStack() as cleanup:
        members = Cluster([Server("daymark", program, root, f"m{number}") for number in range(size)], cleanup).members
        yield members
        # A member that is killed leaves no counts.
        for member in members:
            member.stop()


def main() -> None:
    program, directory = sys.argv[1:]
    clean_up_at_sigterm()
    subprocess.run([ROOT / "tests/tools/install.sh", "measuring", "api-server"], check=True)
    # The same program makes the loads. Those counts are not wanted.
    os.environ["LLVM_PROFILE_FILE"] = os.devnull
    with tempfile.TemporaryDirectory(prefix="daymark-train-") as root:
        member = pathlib.Path(root, "member")
        counts = shlex.quote(f"{directory}/%p.profraw")
        member.write_text(f'#!/bin/sh\nLLVM_PROFILE_FILE={counts} exec {shlex.quote(program)} "$@"\n')
        member.chmod(0o755)
        for size, loads in LOADS:
            with cluster(str(member), size) as members:
                for load in loads:
                    bench(argparse.Namespace(daymark=program), members, *shlex.split(load))
        # These bring Go's gRPC client, and the second also TLS.
        with cluster(str(member), 1) as [server]:
            etcds_puts(server, 40_000)
        apiserver_load.measure("daymark", str(member), root, 6, signal.SIGTERM)


if __name__ == "__main__":
    main()
