"""Runs Daymark's client library beside etcd's Go client over generated links, and exits with 1 if only the Go client copes.

A seed determines a job, one or three endpoints, and a fault: latency, little bandwidth, a slow spell, a pause, a frozen endpoint
or broken connections. Each client gets its own copy of that link to the same member. The clients are used through the commands
of `daymark` and of etcdctl 3.7 with their default settings, so --program may be any release. The jobs:

  lock     holds a lock; its key must last
  session  renews a lease; the lease must last
  watch    must print every event once and in order
  list     mirrors existing keys, with the link before the source
  follow   mirrors new keys, with the link before the source; this uses the library's checked watch
  upload   mirrors existing keys, with the link before the target"""
import argparse
import asyncio
import collections
import contextlib
import dataclasses
import functools
import os
import random
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from harness import TOOLS
from harness.fixtures.gateway import call, encoded, prefix
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark

JOBS = ("lock", "session", "watch", "list", "follow", "upload")
# Seven entries, so that 42 consecutive seeds pair each job with each fault.
FAULTS = ("latency", "narrow", "spell", "pause", "frozen", "resets", "narrow")
PIECE_BYTES = 16 << 10
# The pieces that one direction of a connection has in flight, as a TCP window would limit them.
WINDOW_PIECES = 16
# If the event loop is later than this, the links are slower than planned.
LAG_SECONDS_MAX = 0.2
START_SECONDS = 30
TRANSFER_SECONDS = 75


@dataclasses.dataclass
class Plan:
    """A job and its link. Times are in seconds, and count from when the job is under way."""
    seed: int
    job: str
    fault: str
    endpoints: int
    ttl: int
    value_bytes: int
    keys: int = 0
    round_trip: float = 0
    bytes_per_second: int = 10_000_000
    # From `begin` on and for `duration`, the first `affected` endpoints delay their responses by `delay`, or pass nothing.
    begin: float = 0
    duration: float = 0
    affected: int = 0
    delay: float = 0


def generate(seed: int) -> Plan:
    """No client keeps a lease without a response for two thirds of its TTL. The faults stay clear of that, so luck plays no part."""
    draw = random.Random(seed)
    plan = Plan(seed, JOBS[seed % len(JOBS)], FAULTS[seed % len(FAULTS)], endpoints=draw.choice([1, 3]), ttl=draw.choice([5, 10, 15]),
                value_bytes=draw.choice([2000, 5000, 100_000, 1_000_000]))
    plan.begin = round(draw.uniform(0, 3), 2)
    plan.affected = plan.endpoints
    total_bytes = 300_000
    match plan.fault:
        case "latency":
            plan.round_trip = draw.choice([0.1, 0.5, 1.2])
        case "narrow":
            plan.bytes_per_second = draw.choice([32_000, 64_000, 250_000])
            plan.round_trip = draw.choice([0, 0.05])
            total_bytes = plan.bytes_per_second * draw.randint(12, 18)
        case "spell":
            plan.delay = round(min(4, plan.ttl * draw.uniform(0.2, 0.4)), 2)
            plan.duration = plan.ttl * 1.2
        case "pause":
            plan.duration = round(plan.ttl * draw.uniform(0.1, 0.4), 2)
        case "frozen":
            plan.endpoints = 3
            plan.affected = draw.choice([1, 2])
            plan.begin = draw.choice([-1, -1, plan.begin])
            plan.duration = 3600
    # A write has to fit into the request timeout, which etcdctl's mirror lacks.
    plan.value_bytes = min(plan.value_bytes, total_bytes // (4 if plan.job == "upload" else 1))
    plan.keys = min(total_bytes // plan.value_bytes, 700)
    return plan


async def sleep_until(moment: float) -> None:
    """Skips short waits, because each turn of a busy event loop would add latency."""
    if (left := moment - time.monotonic()) > 0.01:
        await asyncio.sleep(left)


class Link:
    """The endpoints of one client. All its connections share the bandwidth."""

    def __init__(self, plan: Plan, member: Server) -> None:
        self.plan = plan
        self.member = member
        self.fault_at = time.monotonic() if plan.begin < 0 else float("inf")
        self.busy_until = {False: 0.0, True: 0.0}
        self.connections: set[asyncio.Task[None]] = set()

    async def listen(self, cleanup: contextlib.AsyncExitStack) -> str:
        cleanup.callback(self.reset)
        addresses = []
        for endpoint in range(self.plan.endpoints):
            listener = await asyncio.start_server(functools.partial(self.accept, endpoint), "127.0.0.1", 0)
            cleanup.callback(listener.close)
            addresses.append(f"127.0.0.1:{listener.sockets[0].getsockname()[1]}")
        return ",".join(addresses)

    def start_fault(self) -> None:
        self.fault_at = min(self.fault_at, time.monotonic() + self.plan.begin)
        if self.plan.fault == "resets":
            for number in range(3):
                asyncio.get_running_loop().call_later(self.plan.begin + 3 * number, self.reset)

    def reset(self) -> None:
        for connection in self.connections:
            connection.cancel()

    def accept(self, endpoint: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(asyncio.create_task(self.serve(endpoint, reader, writer)))

    async def serve(self, endpoint: int, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(to_client.close)
            from_member, to_member = await asyncio.open_connection("127.0.0.1", self.member.client)
            cleanup.callback(to_member.close)
            directions = [asyncio.create_task(self.carry(endpoint, False, from_client, to_member)),
                          asyncio.create_task(self.carry(endpoint, True, from_member, to_client))]
            for direction in directions:
                cleanup.callback(direction.cancel)
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)

    def arrival(self, endpoint: int, is_response: bool) -> float:
        """When a piece that is sent now arrives."""
        plan = self.plan
        now = time.monotonic()
        if endpoint < plan.affected and self.fault_at <= now < self.fault_at + plan.duration:
            now = now + plan.delay * is_response if plan.delay else self.fault_at + plan.duration
        return now + plan.round_trip / 2

    async def carry(self, endpoint: int, is_response: bool, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        in_flight = asyncio.Queue[tuple[float, bytes]]()
        room = asyncio.Event()
        held_bytes = 0

        async def send() -> None:
            nonlocal held_bytes
            with contextlib.suppress(OSError):
                while piece := await reader.read(PIECE_BYTES):
                    begin = max(time.monotonic(), self.busy_until[is_response])
                    self.busy_until[is_response] = begin + len(piece) / self.plan.bytes_per_second
                    await sleep_until(self.busy_until[is_response])
                    in_flight.put_nowait((self.arrival(endpoint, is_response), piece))
                    held_bytes += len(piece)
                    while held_bytes > WINDOW_PIECES * PIECE_BYTES:
                        room.clear()
                        await room.wait()
            in_flight.put_nowait((self.arrival(endpoint, is_response), b""))

        with contextlib.ExitStack() as cleanup, contextlib.suppress(OSError):
            cleanup.callback(asyncio.create_task(send()).cancel)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 * PIECE_BYTES)
            while True:
                due, piece = await in_flight.get()
                await sleep_until(due)
                if not piece:
                    return
                writer.write(piece)
                await writer.drain()
                held_bytes -= len(piece)
                room.set()


class Lost(Exception):
    """The client has not done its job."""


class Trial:
    """One client's attempt at a plan. The checks reach the members directly."""

    def __init__(self, plan: Plan, program: str, is_ours: bool, source: Server, target: Server) -> None:
        self.plan = plan
        self.program = program
        self.is_ours = is_ours
        self.source = source
        self.target = target
        self.name = f"{plan.seed}-{'daymark' if is_ours else 'go'}-{time.monotonic_ns()}"
        self.output = Path(source.dir).with_name(self.name)
        self.link = Link(plan, target if plan.job == "upload" else source)
        self.cleanup = contextlib.AsyncExitStack()

    async def run(self) -> str:
        """Returns what went wrong, or an empty string."""
        async with self.cleanup:
            endpoints = await self.link.listen(self.cleanup)
            try:
                await {"lock": self.hold, "session": self.hold, "watch": self.watch}.get(self.plan.job, self.mirror)(endpoints)
            except Lost as lost:
                return f"{lost}; its output ends with {self.output.read_text()[-160:]!r}"
            return ""

    async def start(self, *arguments: str) -> None:
        dialect = ["etcdctl"] if self.is_ours and arguments[0] != "mirror" else []
        output = self.cleanup.enter_context(self.output.open("wb"))
        self.process = await asyncio.to_thread(lambda: subprocess.Popen([self.program, *dialect, *arguments], stdout=output, stderr=output))
        self.cleanup.push_async_callback(self.stop)

    async def stop(self) -> None:
        self.process.kill()
        await asyncio.to_thread(self.process.wait)

    async def ask(self, path: str, request: dict[str, object], member: Server | None = None) -> dict[str, Any]:
        return await asyncio.to_thread(call, member or self.source, path, request)

    async def has_keys(self, member: Server, count: int) -> bool:
        return int((await self.ask("kv/range", {**prefix(f"{self.name}/"), "count_only": True}, member)).get("count", 0)) == count

    async def has_printed(self, text: str) -> bool:
        return text in self.output.read_text()

    async def expect(self, what: str, seconds: float, holds: Callable[[], Awaitable[bool]]) -> None:
        deadline = time.monotonic() + seconds
        while not await holds():
            if self.process.poll() is not None or time.monotonic() > deadline:
                raise Lost(f"{what} is missing")
            await asyncio.sleep(1)

    def keys(self) -> list[str]:
        return [f"{self.name}/{number:04}" for number in range(self.plan.keys)]

    async def write(self, seconds: float) -> None:
        """Writes all keys in about ten transactions, spread over `seconds`."""
        puts = [{"request_put": {"key": encoded(key), "value": encoded("v" * self.plan.value_bytes)}} for key in self.keys()]
        size = max(1, len(puts) // 10)
        for first in range(0, len(puts), size):
            await asyncio.sleep(seconds * size / len(puts))
            await self.ask("kv/txn", {"success": puts[first:first + size]})

    async def hold(self, endpoints: str) -> None:
        if self.plan.job == "lock":
            await self.start("lock", self.name, f"--ttl={self.plan.ttl}", "--endpoints", endpoints)
            sign = f"{self.name}/"
        else:
            lease = (await self.ask("lease/grant", {"TTL": self.plan.ttl}))["ID"]
            await self.start("lease", "keep-alive", f"{int(lease):x}", "--endpoints", endpoints)
            await self.ask("kv/put", {"key": encoded(f"{self.name}/held"), "lease": lease})
            sign = "keepalived"
        await self.expect("the first response", START_SECONDS, lambda: self.has_printed(sign))
        self.link.start_fault()
        await asyncio.sleep(5 + 2 * self.plan.ttl)
        if self.process.poll() is not None or not await self.has_keys(self.source, 1):
            raise Lost("the lease is lost")

    async def watch(self, endpoints: str) -> None:
        revision = (await self.ask("kv/put", {"key": encoded(f"{self.name}/first")}))["header"]["revision"]
        await self.start("watch", f"{self.name}/", "--prefix", f"--rev={revision}", "--endpoints", endpoints)
        await self.expect("the first event", START_SECONDS, lambda: self.has_printed("/first"))
        self.link.start_fault()
        await self.write(8)
        await self.expect("the last event", TRANSFER_SECONDS, lambda: self.has_printed(self.keys()[-1]))
        if re.findall(rf"^{self.name}/\d+$", self.output.read_text(), re.MULTILINE) != self.keys():
            raise Lost("events are missing, repeated or out of order")

    async def mirror(self, endpoints: str) -> None:
        source, target = (self.source.address(), endpoints) if self.plan.job == "upload" else (endpoints, self.target.address())
        await self.ask("kv/put", {"key": encoded(f"{self.name}/first")})
        if self.plan.job != "follow":
            await self.write(0)
            # On a good link, the copy would be complete before a later fault.
            self.link.plan = dataclasses.replace(self.plan, begin=self.plan.begin / 30)
            self.link.start_fault()
        if self.is_ours:
            await self.start("mirror", f"{self.name}/", "--to", target, "--endpoints", source)
        else:
            # It takes one target. The last endpoint is never frozen for good.
            await self.start("make-mirror", "--prefix", f"{self.name}/", target.split(",")[-1], "--endpoints", source)
        if self.plan.job == "follow":
            await self.expect("the first key", START_SECONDS, lambda: self.has_keys(self.target, 1))
            self.link.start_fault()
            await self.write(8)
        await self.expect("a part of the copy", TRANSFER_SECONDS, lambda: self.has_keys(self.target, self.plan.keys + 1))


async def compare(options: argparse.Namespace, source: Server, target: Server) -> int:
    slots = asyncio.Semaphore(options.jobs)
    starts = asyncio.Lock()
    lagged_at = 0.0

    async def measure_lag() -> None:
        nonlocal lagged_at
        while True:
            due = time.monotonic() + 0.05
            await sleep_until(due)
            if time.monotonic() > due + LAG_SECONDS_MAX:
                lagged_at = time.monotonic()

    async def play(plan: Plan, is_replay: bool = False) -> str:
        async with slots:
            async with starts:
                await asyncio.sleep(0.3)
                await sleep_until(lagged_at + 2)
            begun = time.monotonic()
            ours, theirs = await asyncio.gather(Trial(plan, options.program, True, source, target).run(),
                                                Trial(plan, options.etcdctl, False, source, target).run())
        if ours and lagged_at > begun and not is_replay:
            print(f"Repeating seed {plan.seed}, because this machine was too busy to emulate its link: {ours}", flush=True)
            return await play(plan, is_replay=True)
        verdict = ("neither" if theirs else "only Go") if ours else ("only Daymark" if theirs else "both")
        if ours:
            print(f"{verdict}: {plan}: {ours}", flush=True)
        return verdict

    meter = asyncio.create_task(measure_lag())
    seeds = range(options.seed, options.seed + options.links)
    verdicts = collections.Counter(await asyncio.gather(*(play(generate(seed)) for seed in seeds)))
    meter.cancel()
    print(f"Clients that coped with {options.links} links:", ", ".join(f"{who} {count}" for who, count in sorted(verdicts.items())))
    if verdicts["neither"] > options.links / 4:
        sys.exit("Both clients have failed on too many links for a comparison.")
    return 1 if verdicts["only Go"] else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", type=os.path.abspath, default=default_daymark())
    parser.add_argument("--server", type=os.path.abspath, help="a Daymark or an etcd for the members; default: --program")
    parser.add_argument("--etcdctl", default=f"{TOOLS}/etcd-3.7/etcdctl")
    parser.add_argument("--links", type=int, default=100, help="default: %(default)s")
    parser.add_argument("--jobs", type=int, default=50, help="links at a time; default: %(default)s")
    parser.add_argument("--seed", type=int, default=1, help="of the first link; the others count up. Default: %(default)s")
    options = parser.parse_args()
    for name in [name for name in os.environ if name.startswith(("ETCD", "DAYMARK_TENANT"))]:
        del os.environ[name]
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="links-") as directory, contextlib.ExitStack() as cleanup:
        # A disk that stalls would be a fault outside the plan.
        members = [Server("member", options.server or options.program, directory, name, flags=["--unsafe-no-fsync"])
                   for name in ("source", "target")]
        for member in members:
            cleanup.callback(member.kill)
            member.start()
        return asyncio.run(compare(options, *members))


if __name__ == "__main__":
    sys.exit(main())
