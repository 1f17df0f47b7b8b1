"""Compares Daymark with etcd between regions, and prints a table. docs/benchmarks.md has some of its rows.

Three members are a round trip away from each other, through relays on loopback. A distant client is as far from its member.
The heartbeat interval is the round trip and the election timeout ten of them, as etcd's tuning guide says."""
import argparse
import contextlib
import os
import sys
import tempfile
from typing import NamedTuple

from harness import TOOLS
from harness.fixtures.members import Cluster, Results, Server, bench, clean_up_at_sigterm, default_daymark, machine, number, version_of
from harness.fixtures.relay import Relay

# The most puts a second are measured at this round trip, with so many clients.
THROUGHPUT_MILLIS, THROUGHPUT_CLIENTS = 100, 4000


class Load(NamedTuple):
    name: str
    rate: int
    value_bytes: int
    is_at_leader: bool
    is_client_distant: bool = False


LOADS = [
    Load("200 puts of 1 KiB, leader", 200, 1024, True),
    Load("200 puts of 1 KiB, follower", 200, 1024, False),
    Load("10 puts of 300 kB, leader", 10, 300_000, True),
    Load("10 puts of 300 kB, follower", 10, 300_000, False),
    Load("3 puts of 1 MB, leader", 3, 1_000_000, True),
    Load("3 puts of 1 MB, follower", 3, 1_000_000, False),
    Load("3 puts of 1 MB, leader, distant client", 3, 1_000_000, True, True),
]


class DistantServer(Server):
    """A member that the others reach through a relay, and clients too if `is_client_distant` is set."""

    def __init__(self, kind: str, binary: str, root: str, name: str, millis: int) -> None:
        times = [f"--heartbeat-interval={millis}", f"--election-timeout={10 * millis}"]
        super().__init__(kind, binary, root, name, flags=times)
        self.peer_relay, self.client_relay = Relay(self.peer), Relay(self.client)
        for relay in (self.peer_relay, self.client_relay):
            relay.seconds_there = relay.seconds_back = millis / 2000
        self.is_client_distant = False

    def advertised_peer_url(self) -> str:
        return f"http://127.0.0.1:{self.peer_relay.port}"

    def address(self) -> str:
        return f"127.0.0.1:{self.client_relay.port if self.is_client_distant else self.client}"


def measure(options: argparse.Namespace, results: Results, side: str, millis: int) -> None:
    with tempfile.TemporaryDirectory(prefix="daymark-distance-", dir=options.dir) as root, contextlib.ExitStack() as cleanup:
        members = [DistantServer(side, getattr(options, side), root, f"m{place}", millis) for place in range(3)]
        cluster = Cluster(members, cleanup)
        leader, follower, _ = sorted(members, key=lambda member: member is not cluster.leader)
        for load in LOADS:
            asked = leader if load.is_at_leader else follower
            asked.is_client_distant = load.is_client_distant
            report = bench(options, [asked], "put", "--clients", 10 * load.rate, "--rate", load.rate,
                           "--total", load.rate * options.seconds, "--val-size", load.value_bytes)
            asked.is_client_distant = False
            results.add(side, f"{millis} ms; each second {load.name}", {"p50, ms": report["latency_micros"]["p50"] / 1000})
        if millis == THROUGHPUT_MILLIS:
            report = bench(options, [leader], "put", "--clients", THROUGHPUT_CLIENTS, "--conns", 20, "--total", 0,
                           "--duration", options.seconds, "--key-space-size", 1_000_000, "--val-size", 1024)
            results.add(side, f"{millis} ms; {THROUGHPUT_CLIENTS:,} clients, 1 KiB, leader", {"puts a second": report["per_second"]})
        if not leader.leads():
            sys.exit(f"the leader of {side} has changed: measure on a machine that does nothing else")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the server and load generator")
    parser.add_argument("--etcd", metavar="FILE", default=f"{TOOLS}/etcd-3.7/etcd", help="`tests/tools/install.sh etcd` installs it")
    parser.add_argument("--millis", metavar="N", type=int, nargs="+", default=[100, 500], help="round trips")
    parser.add_argument("--seconds", metavar="N", type=int, default=8, help="length of each load")
    parser.add_argument("--dir", metavar="DIR", help="where the data directories are made")
    parser.add_argument("--json", metavar="FILE", help="also write the figures there")
    options = parser.parse_args()
    if not os.access(options.etcd, os.X_OK):
        parser.error(f"there is no etcd at {options.etcd}: run tests/tools/install.sh etcd")
    clean_up_at_sigterm()
    results = Results()
    for millis in options.millis:
        for side in ("etcd", "daymark"):
            measure(options, results, side, millis)
    if options.json:
        results.write(options.json, {"seconds": options.seconds})
    print(f"etcd {version_of(options.etcd)}, {machine()}:\n")
    print("| round trip; load | figure | etcd | Daymark | ratio |\n|---|---|---|---|---|")
    for load, [figure] in results.loads.items():
        etcd, daymark = (results.median(load, figure, side) for side in ("etcd", "daymark"))
        print(f"| {load} | {figure} | {number(etcd)} | {number(daymark)} | {daymark / etcd:.2f} |")


if __name__ == "__main__":
    main()
