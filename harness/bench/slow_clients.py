"""Measures the calls of one tenant beside 2,000 slow connections of another, on a member whose memory the kernel limits. Exits
with 1 if one of these calls fails, if a p99 exceeds 0.2 s, or if the member ends. Needs root, and with cgroup v2 also systemd.

Each round has a new member and one kind of slow clients, which connect again if they are refused:

  lists             read a list of 5 MB at 16 KB/s, held back by the flow control of HTTP/2
  json-lists        the same in JSON over HTTP/1, held back by TCP
  watches           catch up on values of 1 MB at 16 KB/s
  uploads           send 70 KB of a put of 1 MB at once, and then 2 KB/s
  json-uploads      the same in JSON, with a length
  chunked-uploads   the same in JSON, without a length

The other tenant lists, catches up on past events, and puts, each 25 times a second. Latency counts from when a call was due, so a
stall also counts for the calls that it has held up. Memory is the peak of the member's anonymous memory."""
import argparse
import concurrent.futures
import contextlib
import dataclasses
import json
import math
import random
import resource
import sys
import tempfile
import time
from collections.abc import Callable

from harness.fixtures import gateway, groups
from harness.fixtures.grpc_client import Connection, field, framed
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark, machine
from harness.fixtures.slow_clients import Crowd, GrpcClient, JsonClient, SlowClient, Totals

ROUNDS = ("lists", "json-lists", "watches", "uploads", "json-uploads", "chunked-uploads")
SLOW, OTHER = "slow", "other"
P99_SECONDS_MAX = 0.2
CALLS_PER_SECOND = 25
# A call that takes longer has failed.
CALL_SECONDS_MAX = 15
# The slow clients have been under way for this long when the measurement begins.
SETTLING_SECONDS = 1
LISTED = field(1, b"/listed/") + field(2, b"/listed0")
FROM_THE_START = field(1, LISTED + field(3, 1))
NOISE = random.Random(1).randbytes(1_000_000)
# The method, the request, and the least size of the response.
CALLS = {
    "list of 100 KB": ("KV/Range", LISTED, 100_000),
    "watch of 100 KB": ("Watch/Watch", FROM_THE_START, 100_000),
    "put of 1 KB": ("KV/Put", field(1, b"/small") + field(2, NOISE[:1000]), 1),
    "put of 100 KB": ("KV/Put", field(1, b"/large") + field(2, NOISE[:100_000]), 1),
}


@dataclasses.dataclass
class Latencies:
    seconds: list[float]
    failure: str = ""

    def percentile(self, share: float) -> float:
        return sorted(self.seconds)[math.ceil(share * len(self.seconds)) - 1]


def fill(member: Server, tenant: str, keys: int, value_bytes: int) -> None:
    batch = max(1, min(100, len(NOISE) // value_bytes))
    with contextlib.closing(Connection(member.client, {"daymark-tenant": tenant})) as connection:
        for first in range(0, keys, batch):
            puts = (field(1, b"/listed/%05d" % number) + field(2, NOISE[:value_bytes]) for number in range(first, first + batch))
            connection.call("KV/Txn", b"".join(field(2, field(2, put)) for put in puts))


def prepare(member: Server, kind: str) -> Callable[[Totals], SlowClient]:
    """Writes what the slow clients read, and returns the function that connects one."""
    if kind == "watches":
        fill(member, SLOW, 20, 1_000_000)
    elif kind.endswith("lists"):
        fill(member, SLOW, 5000, 1000)
    grpc_calls = {"lists": ("KV/Range", LISTED), "watches": ("Watch/Watch", FROM_THE_START),
                  "uploads": ("KV/Put", field(1, b"/uploaded") + field(2, NOISE))}
    if kind in grpc_calls:
        method, message = grpc_calls[kind][0], framed(grpc_calls[kind][1])
        return lambda totals: GrpcClient(member.client, SLOW, method, message, totals)
    put: dict[str, object] = {"key": gateway.encoded("/uploaded"), "value": gateway.encoded(NOISE)}
    path, request = ("kv/range", gateway.prefix("/listed/")) if kind == "json-lists" else ("kv/put", put)
    body = json.dumps(request).encode()
    return lambda totals: JsonClient(member.client, SLOW, path, body, totals, is_chunked=kind == "chunked-uploads")


def repeat(member: Server, name: str, seconds: float) -> Latencies:
    """Makes one of CALLS on schedule, until the first failure."""
    # The kinds of calls take turns, so that they do not wait for each other in this process.
    begun = time.monotonic() + list(CALLS).index(name) / len(CALLS) / CALLS_PER_SECOND
    schedule = [begun + number / CALLS_PER_SECOND for number in range(math.ceil(seconds * CALLS_PER_SECOND))]
    result = Latencies([])
    try:
        with contextlib.closing(Connection(member.client, {"daymark-tenant": OTHER})) as connection:
            connection.socket.settimeout(CALL_SECONDS_MAX)
            for due in schedule:
                time.sleep(max(0, due - time.monotonic()))
                connection.call(*CALLS[name])
                result.seconds.append(time.monotonic() - due)
                if time.monotonic() > begun + seconds:
                    break
    except OSError as error:
        result.failure = repr(error)
    # Calls that were due and not made have waited at least this long.
    now = time.monotonic()
    result.seconds += [now - due for due in schedule[len(result.seconds):] if due <= now]
    result.seconds = result.seconds or [0]
    return result


def run_round(options: argparse.Namespace, kind: str, cleanup: contextlib.ExitStack) -> list[str]:
    """Prints the figures, and returns the faults."""
    member = Server("daymark", options.daymark, cleanup.enter_context(tempfile.TemporaryDirectory(prefix="slow-clients-")))
    member.launcher = groups.with_memory(cleanup, options.limit_mib << 20)
    cluster = Cluster([member], cleanup)
    for tenant in (SLOW, OTHER):
        cluster.daymark("tenant", "create", tenant, "--open", "--allow-unprotected")
    fill(member, OTHER, 100, 1000)
    crowd = Crowd(options.connections, prepare(member, kind), cleanup)
    time.sleep(SETTLING_SECONDS)
    begun, peak_kib, cpu_seconds = time.monotonic(), 0, []
    with concurrent.futures.ThreadPoolExecutor(len(CALLS)) as threads:
        calls = {name: threads.submit(repeat, member, name, options.seconds) for name in CALLS}
        while member.running().poll() is None and not all(call.done() for call in calls.values()):
            # A process that is ending has neither figure.
            with contextlib.suppress(StopIteration, OSError):
                peak_kib = max(peak_kib, member.status_number("RssAnon"))
                cpu_seconds.append(member.cpu_seconds())
            time.sleep(0.05)
    cores = (max(cpu_seconds, default=0) - min(cpu_seconds, default=0)) / (time.monotonic() - begun)
    totals, faults = crowd.stop(), []
    print(f"{kind}: the member has a peak of {peak_kib >> 10} MiB and uses {cores:.2f} cores\n"
          f"  slow clients     got {totals.received_bytes / 1e6:.1f} MB, sent {totals.sent_bytes / 1e6:.1f} MB, "
          f"reconnected {totals.reconnects} times, used {totals.cores:.2f} cores")
    for name, call in calls.items():
        result = call.result()
        p50, p99, most = (result.percentile(share) for share in (0.5, 0.99, 1))
        print(f"  {name:16} p50 {p50 * 1000:8.1f} ms   p99 {p99 * 1000:8.1f} ms   max {most * 1000:8.1f} ms", flush=True)
        if result.failure:
            faults.append(f"a {name} fails: {result.failure}")
        elif p99 > P99_SECONDS_MAX:
            faults.append(f"the p99 of a {name} is {p99:.2f} s")
    if not kind.endswith("uploads") and not totals.received_bytes:
        faults.append("the slow clients have got nothing")
    if member.running().poll() is not None:
        faults = [f"the member has ended with {member.running().returncode}"]
    return [f"{kind}: {fault}" for fault in faults]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--rounds", nargs="+", choices=ROUNDS, default=ROUNDS, metavar="ROUND", help="default: all")
    parser.add_argument("--connections", type=int, default=2000, help="of the slow tenant, at most 2,048 (default: 2000)")
    parser.add_argument("--seconds", type=float, default=10, help="of each round (default: 10)")
    parser.add_argument("--limit-mib", type=int, default=512, help="the member's memory (default: 512)")
    options = parser.parse_args()
    if options.connections < 1 or options.seconds <= 0:
        parser.error("--connections and --seconds must be positive")
    clean_up_at_sigterm()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    print(machine(), flush=True)
    faults = []
    for kind in options.rounds:
        with contextlib.ExitStack() as cleanup:
            faults += run_round(options, kind, cleanup)
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
