"""Measures etcd and Daymark under a real kube-apiserver, on three members with TLS and client certificates as kubeadm sets them
up. Clients create ConfigMaps at a fixed rate and then update each once, while watchers check every event. Needs
`tests/tools/install.sh api-server`."""
import base64
import concurrent.futures
import contextlib
import http.client
import json
import random
import signal
import sys
import tempfile
import time
from collections.abc import Sequence

from harness.fixtures.apiserver import CONFIG_MAPS, DATA_BYTES, KUBE_APISERVER, ApiServer, Change, change_of, metric, receive, request
from harness.fixtures.members import Results, Server, clean_up_at_sigterm, comparison_parser
from harness.fixtures.tls import Certificates, TlsMember

# Two cores sustain this rate with either store, beside the API server and its clients.
WRITES_PER_SECOND = 150
# Enough that a slow write does not delay the next ones.
WRITERS = 10
WATCHERS = 3
# Objects that are written before the measurement, while connections open and the API server finishes its start.
WARM_UP_OBJECTS = 150
# The share by which the writes may exceed their schedule. Beyond it, the two stores did not get the same load.
DELAY_MAX = 0.1


class Writer:
    """A client with one connection. It remembers its changes."""

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self.connection = connection
        self.changes: list[Change] = []
        self.metadata: dict[str, object] = {}

    def write(self, name: str) -> None:
        """Creates the object, or updates it on condition that it is unchanged since this client wrote it."""
        known = self.metadata.get(name)
        method, path = ("PUT", f"{CONFIG_MAPS}/{name}") if known else ("POST", CONFIG_MAPS)
        data = {"value": base64.b64encode(random.randbytes(DATA_BYTES)).decode()[:DATA_BYTES]}
        body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": known or {"name": name}, "data": data}
        written = json.load(request(self.connection, method, path, body))
        self.metadata[name] = written["metadata"]
        self.changes.append(change_of("MODIFIED" if known else "ADDED", written))


def create_and_update(threads: concurrent.futures.Executor, writers: Sequence[Writer], prefix: str,
                      objects: int) -> float:
    """Creates the objects and then updates each once, on one schedule. Returns the seconds that this took."""
    began = time.monotonic()

    def write_share(index: int) -> None:
        for first_turn in (0, objects):
            for number in range(index, objects, len(writers)):
                time.sleep(max(0, began + (first_turn + number) / WRITES_PER_SECOND - time.monotonic()))
                writers[index].write(f"{prefix}-{number}")

    for share in concurrent.futures.as_completed([threads.submit(write_share, index) for index in range(len(writers))]):
        share.result()
    return time.monotonic() - began


def mean_us(before: str, after: str, operation: str, count_min: int) -> float:
    """The mean time that the API server waited for its store in an operation on a ConfigMap, between scrapes."""
    def growth(suffix: str) -> float:
        series = (f"etcd_request_duration_seconds_{suffix}", f'operation="{operation}"', 'resource="configmaps"')
        return metric(after, *series) - metric(before, *series)

    if growth("count") < count_min:
        sys.exit(f"the API server counts {growth('count'):.0f} times {operation}, its clients {count_min}")
    return growth("sum") * 1e6 / growth("count")


def leader_changes(members: Sequence[Server]) -> list[float]:
    return [metric(member.metrics(), "etcd_server_leader_changes_seen_total") for member in members]


def apply_load(api: ApiServer, threads: concurrent.futures.Executor, connections: contextlib.ExitStack,
               objects: int) -> dict[str, float]:
    def connect() -> http.client.HTTPConnection:
        return connections.enter_context(contextlib.closing(api.connect()))

    members, writes = api.members, 2 * objects
    writers = [Writer(connect()) for _ in range(WRITERS)]
    create_and_update(threads, writers, "warm-up", WARM_UP_OBJECTS)
    revision = max(change.revision for writer in writers for change in writer.changes)
    watch = f"{CONFIG_MAPS}?watch=true&resourceVersion={revision}"
    streams = [request(connect(), "GET", watch) for _ in range(WATCHERS)]
    watchers = [threads.submit(receive, stream, writes) for stream in streams]

    elections = leader_changes(members)
    [leader] = [member for member in members if member.leads()]
    metrics_before = api.metrics()
    cpu_before = {server: server.cpu_seconds() for server in (*members, api)}
    seconds = create_and_update(threads, writers, "measured", objects)
    cpu_us = {server: (server.cpu_seconds() - before) * 1e6 / writes for server, before in cpu_before.items()}
    metrics_after = api.metrics()

    if leader_changes(members) != elections or not leader.leads():
        leader.give_up("changed its leader under the API server")
    written = sorted(change for writer in writers for change in writer.changes if change.revision > revision)
    for watcher in watchers:
        if (seen := watcher.result()) != written:
            api.give_up(f"on {leader.kind} sent a watcher {len(seen)} events that do not match {writes} writes")
    if seconds > writes / WRITES_PER_SECOND * (1 + DELAY_MAX):
        sys.exit(f"the API server on {leader.kind} sustained only {writes / seconds:.0f} writes a second")
    return {
        "per_second": writes / seconds,
        "leader_cpu_us": cpu_us[leader],
        "cpu_us": sum(cpu_us[member] for member in members),
        "api_server_cpu_us": cpu_us[api],
        "create_us": mean_us(metrics_before, metrics_after, "create", objects),
        "update_us": mean_us(metrics_before, metrics_after, "update", objects),
    }


def measure(kind: str, binary: str, root: str | None, seconds: int, ending: signal.Signals) -> dict[str, float]:
    """Starts a new cluster and an API server, creates for `seconds`, updates for as long, and returns the figures."""
    with contextlib.ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(dir=root))
        # The threads are joined after the servers have stopped, which ends the requests that they wait for.
        threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor(WRITERS + WATCHERS))
        connections = cleanup.enter_context(contextlib.ExitStack())
        certificates = Certificates(directory)
        members = [TlsMember(kind, binary, directory, f"m{number}", certificates) for number in range(3)]
        api = ApiServer(KUBE_APISERVER, directory, members, certificates)
        for member in members:
            cleanup.callback(member.stop, ending)
        # After SIGTERM the API server would wait for its watchers.
        cleanup.callback(api.stop, signal.SIGKILL)
        for member in members:
            member.spawn(members)
        for member in members:
            member.wait()
        api.start()
        return apply_load(api, threads, connections, WRITES_PER_SECOND * seconds)


def main() -> None:
    parser = comparison_parser(__doc__)
    parser.add_argument("--seconds", type=int, default=10, help="of the creates, and of the updates")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    clean_up_at_sigterm()
    results = Results()
    for kind in ("etcd", "daymark") * options.rounds:
        results.add(kind, "api-server", measure(kind, getattr(options, kind), options.dir, options.seconds, signal.SIGKILL))
    if options.json:
        results.write(options.json, {"seconds": options.seconds})
    print(results.table("etcd", "daymark"))


if __name__ == "__main__":
    main()
