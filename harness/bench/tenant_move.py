"""Moves a tenant to another cluster under a running kube-apiserver, and measures how long its writes pause and how often it
lists again. Exits with 1 if the pause exceeds 5 s, if anything lists again, or if a watcher misses an acknowledged write.

The API server reaches its store through TCP relays, as through a load balancer. After the switch they lead to the new cluster,
and close their connections. `tests/tools/install.sh api-server` installs kube-apiserver."""
import argparse
import asyncio
import contextlib
import itertools
import json
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from typing import Any

from harness.fixtures.apiserver import CONFIG_MAPS, DATA_BYTES, KUBE_APISERVER, LISTS, ApiServer, Load, metric
from harness.fixtures.members import Cluster, Server, clean_up_at_sigterm, default_daymark, machine
from harness.fixtures.tls import Certificates, start_host
from harness.fixtures.waiting import eventually

WRITERS = 5
# Instead of five minutes. The members keep their defaults.
COMPACTION_SECONDS = 15
PAUSE_SECONDS_MAX = 5


def usage(cluster: Cluster, at: Server | None = None) -> dict[str, Any]:
    shown: dict[str, Any] = json.loads(cluster.daymark("tenant", "show", "blue", "-w", "json", at=at))["usage"]
    return shown


def count_watchers(cluster: Cluster) -> float:
    return sum(usage(cluster, member)["watchers"] for member in cluster.members)


class Relay(Server):
    """Forwards the connections to its client port to a member."""
    scheme = "https"

    def __init__(self, member: Server, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__("relay", "", "")
        self.member, self.loop = member, loop
        self.ends: set[asyncio.StreamWriter] = set()
        self.listener = asyncio.run_coroutine_threadsafe(asyncio.start_server(self.serve, sock=self.keepers[0]), loop).result()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError), contextlib.closing(sink):
                while piece := await source.read(1 << 16):
                    sink.write(piece)
                    await sink.drain()

        self.ends.add(writer)
        with contextlib.suppress(OSError), contextlib.closing(writer):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.member.client)
            await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))
        self.ends.discard(writer)

    def lead_to(self, member: Server) -> None:
        def change() -> None:
            self.member = member
            for end in self.ends:
                end.transport.abort()

        self.loop.call_soon_threadsafe(change)


def move(options: argparse.Namespace, api: ApiServer, old: Cluster, new: Cluster, relays: Sequence[Relay]) -> bool:
    load = Load(api, CONFIG_MAPS, {"data": {"value": "x" * DATA_BYTES}}, options.rate, WRITERS)
    load.wait_for_writes(options.objects)
    # A quiet watcher that resumed from before the compaction would have to list again.
    eventually("a compaction", lambda: usage(old)["compact_revision"] > 1)
    lists, watchers, began = metric(api.metrics(), LISTS), count_watchers(old), time.monotonic()
    if watchers == 0:
        sys.exit("the tenant reports no watchers, so their return cannot be awaited")
    print(old.daymark("tenant", "move", "blue", "--to", new.endpoints, "--switch"), end="")
    switched = time.monotonic()
    for relay, member in zip(relays, new.members, strict=True):
        relay.lead_to(member)
    last = usage(old)["revision"]
    old.daymark("tenant", "delete", "blue")
    eventually(f"{watchers:.0f} watchers in the new cluster", lambda: count_watchers(new) >= watchers)
    # A cache whose watch has failed lists again after a second.
    load.wait_for_writes(int(5 * options.rate))
    if load.end():
        sys.exit("the watch has ended, or has missed, repeated or reordered events")
    relists = metric(api.metrics(), LISTS) - lists
    times = [began, *sorted(at for at, _ in load.written if at > began)]
    pause, resumed = max((later - earlier, later) for earlier, later in itertools.pairwise(times))
    print(f"{machine()}\n{usage(new)['keys']} keys, {watchers:.0f} watchers, moved at revision {last}; "
          f"{len(load.written)} writes, all watched, and {len(load.refused)} refused ones\n"
          f"longest time without a write: {pause:.2f} s, until {resumed - switched:+.2f} s from the relays' change\n"
          f"relists: {relists:.0f}")
    return pause <= PAUSE_SECONDS_MAX and relists == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--kube-apiserver", metavar="FILE", default=KUBE_APISERVER)
    parser.add_argument("--members", type=int, default=3, help="members of each cluster (default: 3)")
    parser.add_argument("--rate", type=float, default=100, help="writes a second (default: 100)")
    parser.add_argument("--objects", type=int, default=1000, help="writes before the move (default: 1000)")
    options = parser.parse_args()
    clean_up_at_sigterm()
    with contextlib.ExitStack() as cleanup:
        certificates = Certificates(cleanup.enter_context(tempfile.TemporaryDirectory()))
        old, new = (start_host(options.daymark, name, options.members, certificates, cleanup) for name in ("old", "new"))
        old.daymark("tenant", "create", "blue", "--client-name", "api-server")
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        relays = [Relay(member, loop) for member in old.members]
        api = ApiServer(options.kube_apiserver, certificates.directory, relays, certificates)
        api.flags.append(f"--etcd-compaction-interval={COMPACTION_SECONDS}s")
        cleanup.callback(api.stop, signal.SIGKILL)
        api.start()
        if not move(options, api, old, new, relays):
            sys.exit(f"the pause must be at most {PAUSE_SECONDS_MAX} s, and nothing may list again")


if __name__ == "__main__":
    main()
