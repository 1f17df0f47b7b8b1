"""The loads of compare.py with objects of the sizes that Kubernetes clusters have. They treat etcd and Daymark alike."""
import argparse
import contextlib
import functools
import os
import random
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence

from harness.fixtures.gateway import call, encoded, prefix
from harness.fixtures.members import Report, Server, bench, figures, run
from harness.fixtures.tls import Certificates, TlsMember

PODS = "/registry/bench-kubernetes/pods/"
PODS_ON_NODE = 30
PODS_IN_NAMESPACE = 100
# The background work of a load has ended after this time, in either server.
SETTLE_SECONDS = 2

Figures = dict[str, float]


def cpu_us(server: Server, work: Callable[[], object]) -> float:
    before = server.cpu_seconds()
    work()
    return (server.cpu_seconds() - before) * 1e6


def pods(options: argparse.Namespace, server: Server, nodes: int) -> Figures:
    """Updates the Pods of so many nodes, reads them in several ways, and deletes a namespace after the other."""
    count = nodes * PODS_ON_NODE
    bench(options, [server], "kubernetes", "--nodes", nodes, "--total", 1, "--compact-every", 0, "--restart-every", 0)
    written = bench(options, [server], "kubernetes", "--nodes", nodes, "--full-speed", "--total", 2 * count, "--duration", 600,
                    "--only-pods", "--api-servers", 1, "--compact-every", 0, "--restart-every", 0)
    time.sleep(SETTLE_SECONDS)
    values = {"update_cpu_us": figures(written)["cpu_us"], "update_kb": figures(written)["written_mb"] * 1e3 / (2 * count)}

    def read(start: str, total: int, *flags: object) -> float:
        return cpu_us(server, lambda: bench(options, [server], "range", start, "--prefix", "--total", total, *flags)) / total

    values["keys_us"] = read(PODS, 5, "--keys-only") / count
    values["count_us"] = read(f"{PODS}namespace-0000001", 500, "--limit", 1)
    values["list_us"] = read(PODS, 3) / count
    values["large_pages_us"] = read(PODS, 3, "--page-size", 10_000) / count
    values["pages_us"] = read(PODS, 3, "--page-size", 500) / count
    first_half = {"key": encoded(PODS), "range_end": encoded(f"{PODS}namespace-{count // PODS_IN_NAMESPACE // 2:07}")}
    values["delete_us"] = cpu_us(server, lambda: call(server, "kv/deleterange", first_half)) / (count // 2)
    return values


def past(options: argparse.Namespace, server: Server, count: int) -> Figures:
    """Changes keys of 0.5 KB three times each, in no order. Then lists their first state, and saves a snapshot."""
    choose, revisions = random.Random(1), []
    words = [choose.randbytes(5).hex() for _ in range(140)]
    values = [encoded(" ".join(choose.choices(words, k=47))[:512]) for _ in range(5000)]
    for _ in range(4):
        numbers = choose.sample(range(count), count)
        for first in range(0, count, 125):
            puts = [{"request_put": {"key": encoded(f"/leases/{number:07}"), "value": choose.choice(values)}}
                    for number in numbers[first:first + 125]]
            call(server, "kv/txn", {"success": puts})
        revisions.append(call(server, "kv/range", {**prefix("/leases/"), "count_only": True})["header"]["revision"])
    time.sleep(SETTLE_SECONDS)

    def read(revision: int, *flags: object) -> float:
        load = ("range", "/leases/", "--prefix", "--must-exist", "--total", 1, "--revision", revision, *flags)
        return cpu_us(server, lambda: bench(options, [server], *load)) / count

    # Each list has a revision of its own, so that none gains from what a server remembers of the other.
    result = {"list_us": read(int(revisions[0])), "pages_us": read(int(revisions[0]) + 1, "--page-size", 10_000)}
    with tempfile.TemporaryDirectory(dir=os.path.dirname(server.dir)) as directory:
        save = [options.daymark, "etcdctl", "--endpoints", server.address(), "snapshot", "save", f"{directory}/snapshot.db"]
        result["snapshot_us"] = cpu_us(server, lambda: run(save)) / (4 * count)
    return result


@contextlib.contextmanager
def control_plane(options: argparse.Namespace, kind: str, binary: str, root: str,
                  stop: Callable[[Server], None]) -> Iterator[Callable[..., Report]]:
    """Starts three members with TLS, and gives a function that runs `daymark bench kubernetes` on them."""
    with tempfile.TemporaryDirectory(dir=root) as directory, contextlib.ExitStack() as cleanup:
        certificates = Certificates(directory)
        members: Sequence[Server] = [TlsMember(kind, binary, directory, f"m{number}", certificates) for number in range(3)]
        for member in members:
            cleanup.callback(stop, member)
            member.spawn(members)
        for member in members:
            member.wait()
        yield functools.partial(bench, options, members, "kubernetes", *certificates.client_flags("api-server"))
