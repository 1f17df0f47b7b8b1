"""Measures what replicas cost the voters, and prints a table.

Three voters get puts of 1 KiB at a fixed rate, all through the leader. Each figure is the median of its ratios to the
same load in the same round, on the same cluster."""
import argparse
import contextlib
import functools
import signal
import statistics
import sys
import tempfile
from collections.abc import Sequence

from harness.fixtures.members import Cluster, Server, bench, clean_up_at_sigterm, default_daymark, machine, number
from harness.fixtures.relay import Relay

REPLICAS = 4
RATE = 1000
WATCHERS = 100_000
# Added to everything that the leader sends to the distant replica, and so to each round trip.
DISTANCE_SECONDS = 0.1


class DistantServer(Server):
    """A member that the others reach through a relay, which can hold their bytes back.

    In another region it would have cores of its own. So it and its relay get only those that nobody else wants."""

    def __init__(self, binary: str, root: str, name: str) -> None:
        super().__init__("daymark", binary, root, name)
        self.relay = Relay(self.peer, is_idle=True)

    def advertised_peer_url(self) -> str:
        return f"http://127.0.0.1:{self.relay.port}"

    def command(self) -> list[str]:
        return ["chrt", "--idle", "0", *super().command()]


def measure(options: argparse.Namespace, leader: Server, watched: Sequence[Server], watchers: int = 1) -> dict[str, float]:
    """Puts through the leader. With many watchers, ten of them get each put."""
    report = bench(options, [leader], "watch", "--conns", 20, "--clients", 200, "--val-size", 1024,
                   "--rate", RATE, "--total", RATE * options.seconds,
                   "--watch-endpoints", ",".join(member.address() for member in watched), "--watchers", watchers,
                   "--prefixes", WATCHERS // 10, "--streams", max(1, watchers // 100), "--watch-conns", min(12, watchers))
    if not leader.leads():
        sys.exit("the leader has changed: measure on a machine that does nothing else")
    return {"cpu_us": report["servers"][0]["cpu_micros_per_op"], "p99_us": report["latency_micros"]["p99"]}


def one_round(options: argparse.Namespace) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="daymark-replicas-") as root, contextlib.ExitStack() as cleanup:
        voters = [Server("daymark", options.daymark, root, f"m{place}") for place in range(3)]
        cluster = Cluster(voters, cleanup)
        load = functools.partial(measure, options, cluster.leader)
        # `bench watch` needs at least one watcher. At a follower, it costs the leader nothing.
        follower = [voter for voter in voters if voter is not cluster.leader][:1]
        load(follower)
        alone = load(follower)

        # It would not share the voters' disk, either.
        memory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="daymark-replicas-", dir="/dev/shm"))
        distant = DistantServer(options.daymark, memory, "distant")
        cluster.add_replica(distant)
        distant.relay.seconds_there = DISTANCE_SECONDS
        with_distant = load(follower)
        distant.running().send_signal(signal.SIGSTOP)
        with_frozen = load(follower)
        cluster.daymark("member", "remove", distant.name, at=cluster.leader)
        distant.kill()

        replicas = [cluster.add_replica(Server("daymark", options.daymark, root, f"r{place}")) for place in range(REPLICAS)]
        unwatched = load(follower)
        return {
            "leader's CPU for a write without replicas, us": alone["cpu_us"],
            f"more with each of {REPLICAS} replicas, %": (unwatched["cpu_us"] / alone["cpu_us"] - 1) * 100 / REPLICAS,
            f"with {WATCHERS:,} watchers at the voters, times that without": load(voters, WATCHERS)["cpu_us"] / unwatched["cpu_us"],
            "with them at the replicas instead": load(replicas, WATCHERS)["cpu_us"] / unwatched["cpu_us"],
            "p99 of writes without replicas, us": alone["p99_us"],
            "with a replica 100 ms away, times that": with_distant["p99_us"] / alone["p99_us"],
            "with a frozen replica, times that": with_frozen["p99_us"] / alone["p99_us"],
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark(), help="the server and load generator")
    parser.add_argument("--rounds", metavar="N", type=int, default=5)
    parser.add_argument("--seconds", metavar="N", type=int, default=5, help="length of each load")
    options = parser.parse_args()
    clean_up_at_sigterm()
    rounds = [one_round(options) for _ in range(options.rounds)]
    print(f"{machine()}:\n\n| what | median | least | most |\n|---|---|---|---|")
    for what in rounds[0]:
        values = [figures[what] for figures in rounds]
        print(f"| {what} | " + " | ".join(number(value) for value in (statistics.median(values), min(values), max(values))) + " |")


if __name__ == "__main__":
    main()
