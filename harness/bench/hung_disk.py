"""Freezes the file system of a follower, while the leader gets 1,000 writes of 1 KB a second and the follower's own clients
write and read. Prints how long it serves them without a late request, which is one that fails or takes over 100 ms. Then waits
until its memory for this is used up, and thaws the file system.

Exits with 1 unless it serves for 20 s, then fails /readyz and refuses promptly, stays within its memory, is named by `daymark
status`, and recovers by itself. The members read their memory limit from a control group's file, but the kernel does not
enforce it. Needs root, a C compiler, e2fsprogs, iproute2 and a quiet machine."""
import argparse
import asyncio
import contextlib
import itertools
import math
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from harness.fixtures.async_gateway import CallError, Client
from harness.fixtures.gateway import call, encoded
from harness.fixtures.isolated import IsolatedMember, build_library, isolate, start_cluster
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, machine, run

LATE_SECONDS = 0.1
SERVING_SECONDS_MIN = 20
REFUSAL_SECONDS_MAX = 1
REQUESTS_PER_SECOND = 40
WARM_UP_SECONDS = 3
# How long requests are observed after /readyz has failed, and after the recovery.
OBSERVED_SECONDS = 5
RECOVERY_SECONDS = 120


class Request(NamedTuple):
    began: float
    seconds: float
    error: str

    def is_late(self) -> bool:
        return bool(self.error) or self.seconds > LATE_SECONDS


class OwnClients:
    """Puts and linearizable reads at one member, at a fixed rate."""

    def __init__(self, member: Server) -> None:
        self.client = Client(member)
        self.calls: list[tuple[float, asyncio.Task[Request]]] = []

    async def run(self) -> None:
        key = {"key": encoded("own")}
        for path, request in itertools.cycle([("kv/put", {**key, "value": encoded(bytes(1000))}), ("kv/range", key)]):
            self.calls.append((time.monotonic(), asyncio.create_task(self.call(path, request))))
            await asyncio.sleep(1 / REQUESTS_PER_SECOND)

    async def call(self, path: str, request: dict[str, str]) -> Request:
        began = time.monotonic()
        try:
            await self.client.call(path, request)
        except CallError as error:
            return Request(began, time.monotonic() - began, f"{path}: {error}")
        return Request(began, time.monotonic() - began, "")

    async def between(self, begin: float, end: float) -> list[Request]:
        """Waits for the requests that began in this time."""
        return [await task for began, task in list(self.calls) if begin <= began < end]

    async def observe(self, seconds: float) -> list[Request]:
        begin = time.monotonic()
        await asyncio.sleep(seconds)
        return await self.between(begin, time.monotonic())


def summary(requests: Sequence[Request]) -> str:
    errors = Counter(request.error for request in requests if request.error)
    return (f"{len(requests)} requests, {sum(request.is_late() for request in requests)} late, {errors.total()} failed, "
            f"the slowest {max((request.seconds for request in requests), default=0):.3f} s"
            + "".join(f"\n    {count} x {error}" for error, count in errors.most_common()))


def unready_reason(member: Server) -> str:
    """Empty if /readyz passes."""
    try:
        with urllib.request.urlopen(member.metrics_url() + "/readyz", timeout=10):
            return ""
    except urllib.error.HTTPError as error:
        return " ".join(error.read().decode().split()) or str(error)
    except OSError as error:
        return f"no response: {error}"


async def await_readiness(member: Server, is_ready: bool, seconds: float) -> tuple[float, str]:
    """When the check began that found this state, or infinity, and the last reason."""
    deadline = time.monotonic() + seconds
    reason = ""
    while (began := time.monotonic()) < deadline and member.running().poll() is None:
        reason = await asyncio.to_thread(unready_reason, member)
        if (not reason) == is_ready:
            return began, reason
        await asyncio.sleep(0.5)
    return math.inf, reason


def revision_at(member: Server) -> int:
    return int(call(member, "kv/range", {"key": encoded("absent")})["header"]["revision"])


async def measure(members: Sequence[IsolatedMember], leader: Server, options: argparse.Namespace) -> list[str]:
    """Returns what was missed."""
    follower = next(member for member in members if member is not leader)
    clients = OwnClients(follower)
    sending = asyncio.create_task(clients.run())
    await asyncio.sleep(WARM_UP_SECONDS)
    print(f"before: {summary(await clients.observe(WARM_UP_SECONDS))}; {follower.resident_bytes() >> 20} MiB resident", flush=True)

    await asyncio.to_thread(follower.volume.freeze)
    frozen = time.monotonic()
    first_revision = revision_at(leader)
    unready, reason = await await_readiness(follower, False, options.seconds)
    rate = (revision_at(leader) - first_revision) / (time.monotonic() - frozen)
    ended = min(unready, time.monotonic())
    refusals = await clients.observe(OBSERVED_SECONDS) if unready < math.inf else []
    served = await clients.between(frozen, ended)
    late = [request.began - frozen for request in served if request.is_late()]
    serving_seconds = min(late, default=ended - frozen)
    print(f"the leader has committed {rate:.0f} writes a second\n"
          f"without a late request: {serving_seconds:.1f} s; the first late ones began at {[round(at, 2) for at in late[:8]]}\n"
          f"while it was ready: {summary(served)}")
    print(f"/readyz fails after {unready - frozen:.1f} s: {reason}\nthen: {summary(refusals)}" if refusals else "/readyz has not failed")
    endpoints = ",".join(member.client_url() for member in members)
    status = await asyncio.to_thread(lambda: subprocess.run([options.daymark, "status", "--endpoints", endpoints], text=True,
                                                            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False))
    print(f"daymark status exits with {status.returncode}:\n{status.stdout}", flush=True)

    await asyncio.to_thread(follower.volume.thaw)
    thawed = time.monotonic()
    recovered, reason = await await_readiness(follower, True, RECOVERY_SECONDS)
    if recovered == math.inf:
        return [f"it has not recovered: {reason}; its exit code is {follower.running().poll()}"]
    print(f"ready {time.monotonic() - thawed:.1f} s after the thaw")
    afterwards = await clients.observe(OBSERVED_SECONDS)
    sending.cancel()
    print(f"then: {summary(afterwards)}\npeak memory: {follower.peak_bytes() >> 20} MiB of {options.memory_mib}")
    rules = {
        "the load has not reached its rate": rate >= 0.9 * options.rate,
        f"a request was late within {SERVING_SECONDS_MIN} s": serving_seconds >= SERVING_SECONDS_MIN,
        f"/readyz has not failed within {options.seconds} s": bool(refusals),
        f"a refusal took over {REFUSAL_SECONDS_MAX} s": all(request.seconds <= REFUSAL_SECONDS_MAX for request in refusals),
        "status does not name the disk": bool(re.search(rf"disk of {follower.name}\b", status.stdout)),
        "it has exceeded its memory": follower.peak_bytes() <= options.memory_mib << 20,
        "requests fail after the recovery": not any(request.error for request in afterwards),
    }
    return [miss for miss, holds in rules.items() if not holds]


def declare_memory_limit(limit_bytes: int) -> None:
    """In this process's own mount namespace, for both versions of control groups."""
    run(["mount", "-t", "tmpfs", "none", "/sys/fs/cgroup"])
    os.mkdir("/sys/fs/cgroup/memory")
    for name in ("memory.max", "memory/memory.limit_in_bytes"):
        pathlib.Path("/sys/fs/cgroup", name).write_text(str(limit_bytes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--memory-mib", type=int, default=2048, help="of each member; default: %(default)s")
    parser.add_argument("--rate", type=int, default=1000, help="writes a second; default: %(default)s")
    parser.add_argument("--seconds", type=int, default=900, help="the longest wait for /readyz to fail; default: %(default)s")
    parser.add_argument("--logs", metavar="DIRECTORY", help="keep the members' logs there")
    options = parser.parse_args()
    clean_up_at_sigterm()
    isolate()
    declare_memory_limit(options.memory_mib << 20)
    print(machine())
    with tempfile.TemporaryDirectory(prefix="hung-disk-") as directory, contextlib.ExitStack() as cleanup:
        members = start_cluster(options.daymark, build_library(directory), directory, 3, 0, cleanup)
        if options.logs:
            os.makedirs(options.logs, exist_ok=True)
            cleanup.callback(run, ["cp", *(member.dir + ".log" for member in members), options.logs])
        [leader] = (member for member in members if member.leads())
        limit = re.search(r"^daymark_memory_limit_bytes (\S+)", leader.metrics(), re.MULTILINE)
        assert limit and float(limit[1]) == options.memory_mib << 20, f"the members have another memory limit: {limit}"
        words = (f"bench put --rate {options.rate} --val-size 1000 --key-space-size 100000 --clients 100 --total 0 "
                 f"--duration {options.seconds + 2 * RECOVERY_SECONDS} --disposable --allow-errors --endpoints {leader.client_url()}")
        load = cleanup.enter_context(subprocess.Popen([options.daymark, *words.split()], stdout=subprocess.DEVNULL))
        cleanup.callback(load.kill)
        missed = asyncio.run(measure(members, leader, options))
    if missed:
        sys.exit("Missed: " + "; ".join(missed))


if __name__ == "__main__":
    main()
