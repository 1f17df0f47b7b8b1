"""Passes 20 times the quota through three members, as rewrites, queues, leases, locks, lists and watchers. Fails if a call does.
Needs the example `soak`, which `./test.sh --system --no-run` builds.

etcd runs first, with an ample quota. Daymark then gets the quota of which etcd has needed 80 %. etcd gets only three passes, because
twenty take it more than an hour. That can only make Daymark's quota smaller.
"""
import argparse
import contextlib
import json
import math
import os
import tempfile
import time

from harness.fixtures.members import Cluster, Results, Server, clean_up_at_sigterm, comparison_parser, run


def soak(options: argparse.Namespace, kind: str, quota_bytes: int, passes: int) -> dict[str, float]:
    # etcd reads its file by page faults. Where the kernel takes idle pages away, its calls time out. Only root may lock so much.
    flags = ["--memory-mlock"] if kind == "etcd" and os.geteuid() == 0 else []
    with tempfile.TemporaryDirectory(prefix="daymark-soak-", dir=options.dir) as root, contextlib.ExitStack() as cleanup:
        members = Cluster([Server(kind, getattr(options, kind), root, f"m{n}", quota_bytes, flags) for n in range(3)], cleanup).members
        load = os.path.join(os.path.dirname(options.daymark), "examples/soak")
        report = json.loads(run([load, ",".join(member.address() for member in members), str(options.mib << 20), str(passes)]))
        # Garbage collection catches up.
        time.sleep(60)
        p99_us = report["p99_us"].values()
        return {"size_mb": report["size_bytes_max"] / 1e6, "live_mb": report["live_bytes"] / 1e6,
                "disk_mb": max(member.disk_bytes() for member in members) / 1e6,
                "final_p99_us": max(end for _, end in p99_us), "p99_growth": max(end / start for start, end in p99_us)}


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--mib", type=int, default=1024, help="the data of one pass")
    options = parser.parse_args()
    clean_up_at_sigterm()
    results, pass_bytes = Results(), options.mib << 20
    results.add("etcd", "soak", soak(options, "etcd", 4 * pass_bytes, 3))
    quota_bytes = int(results.median("soak", "size_mb", "etcd") * 1e6 / 0.8)
    results.add("daymark", "soak", soak(options, "daymark", quota_bytes, math.ceil(20 * quota_bytes / pass_bytes)))
    if options.json:
        results.write(options.json, {"mib": options.mib})
    print(results.table("etcd", "daymark"))


if __name__ == "__main__":
    main()
