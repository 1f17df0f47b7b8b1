"""The load `api-server` of compare.py: a kube-apiserver on three members, with TLS and client certificates as
kubeadm sets them up. Clients create ConfigMaps at a fixed rate and then update each once, while watchers check every
event. It treats etcd and Daymark alike."""
import base64
import concurrent.futures
import contextlib
import http.client
import json
import os
import random
import re
import signal
import ssl
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from members import TOOLS, Cluster, Server, free_port, run

# Two cores sustain this rate with either store, beside the API server and its clients.
WRITES_PER_SECOND = 150
# Enough that a slow write does not delay the next ones.
WRITERS = 10
WATCHERS = 3
# With its metadata, an object takes about 1 KiB in the store.
DATA_BYTES = 768
# Objects that are written before the measurement, while connections open and the API server finishes its start.
WARM_UP_OBJECTS = 150
# The share by which the writes may exceed their schedule. Beyond it, the two stores did not get the same load.
DELAY_MAX = 0.1
ANSWER_SECONDS_MAX = 30
START_SECONDS_MAX = 120
AWAITED_SECONDS_MAX = 120

KUBE_APISERVER = f"{TOOLS}/kube-apiserver-1.34.3/kube-apiserver"
KUBEADM_FLAGS = ("--snapshot-count=10000", "--watch-progress-notify-interval=5s")
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"


class Certificates:
    """A CA and the certificates that it has signed, in one directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.issue("ca", "/CN=ca")
        self.issue_signed("member", "/CN=member")
        self.issue_signed("api-server", "/CN=api-server")
        self.issue_signed("client", "/O=system:masters/CN=client")

    def issue_signed(self, name: str, subject: str) -> None:
        self.issue(name, subject, "-CA", self.cert("ca"), "-CAkey", self.key("ca"), "-addext", "basicConstraints=CA:FALSE",
                   "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "extendedKeyUsage=serverAuth,clientAuth")

    def issue(self, name: str, subject: str, *flags: str) -> None:
        run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-subj", subject, "-out", self.cert(name),
             "-keyout", self.key(name), *flags])

    def cert(self, name: str) -> str:
        return os.path.join(self.directory, f"{name}.crt")

    def key(self, name: str) -> str:
        return os.path.join(self.directory, f"{name}.key")


class TlsMember(Server):
    """A member that requires certificates from clients and peers. Health and metrics have a port without TLS."""
    scheme = "https"

    def __init__(self, kind: str, binary: str, root: str, name: str, certificates: Certificates,
                 flags: Sequence[str] = KUBEADM_FLAGS) -> None:
        super().__init__(kind, binary, root, name)
        self.metrics_port, keeper = free_port()
        self.keepers.append(keeper)
        self.flags += [f"--listen-metrics-urls={self.metrics_url()}", *flags]
        for prefix in ("--", "--peer-"):
            self.flags += [f"{prefix}cert-file={certificates.cert('member')}",
                           f"{prefix}key-file={certificates.key('member')}",
                           f"{prefix}trusted-ca-file={certificates.cert('ca')}",
                           f"{prefix}client-cert-auth=true"]

    def metrics_url(self) -> str:
        return f"http://127.0.0.1:{self.metrics_port}"


def start_host(binary: str, name: str, size: int, certificates: Certificates, cleanup: contextlib.ExitStack,
               flags: Sequence[str] = ()) -> Cluster:
    """Starts members of Daymark with TLS, authentication and otherwise their defaults. The certificate `client` is root."""
    members = [TlsMember("daymark", binary, certificates.directory, f"{name}{number}", certificates, flags) for number in range(size)]
    connection = ["--cacert", certificates.cert("ca"), "--cert", certificates.cert("client"), "--key", certificates.key("client")]
    cluster = Cluster(members, cleanup, connection)
    cluster.daymark("role", "add", "root")
    for user in ("root", "client"):
        cluster.daymark("user", "add", user, "--no-password")
        cluster.daymark("user", "grant-role", user, "root")
    cluster.daymark("auth", "enable")
    return cluster


class ApiServer(Server):
    """A kube-apiserver whose store is a cluster of members."""

    def __init__(self, binary: str, root: str, members: Sequence[Server], certificates: Certificates,
                 name: str = "m") -> None:
        super().__init__("kube-apiserver", binary, root, name)
        self.members, self.certificates = members, certificates
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_verify_locations(certificates.cert("ca"))
        self.tls.load_cert_chain(certificates.cert("client"), certificates.key("client"))

    def command(self) -> list[str]:
        ca = self.certificates.cert("ca")
        cert, key = self.certificates.cert("api-server"), self.certificates.key("api-server")
        return [self.binary, "--etcd-servers", ",".join(member.client_url() for member in self.members),
                "--etcd-cafile", ca, "--etcd-certfile", cert, "--etcd-keyfile", key,
                "--bind-address", "127.0.0.1", "--secure-port", str(self.client),
                "--tls-cert-file", cert, "--tls-private-key-file", key, "--client-ca-file", ca,
                "--authorization-mode", "Node,RBAC", "--service-cluster-ip-range", "10.96.0.0/12",
                "--service-account-issuer", "daymark", "--service-account-key-file", cert,
                "--service-account-signing-key-file", key,
                # Kubernetes refuses a loopback address as the endpoint of its own service.
                "--advertise-address", "127.0.0.1", "--endpoint-reconciler-type", "none", *self.flags]

    def connect(self) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection("127.0.0.1", self.client, timeout=ANSWER_SECONDS_MAX, context=self.tls)

    def wait(self) -> None:
        ends = time.monotonic() + START_SECONDS_MAX
        while not (self.serves("/readyz") and self.serves("/api/v1/namespaces/default")):
            if self.running().poll() is not None:
                self.give_up(f"ended with {self.running().returncode}")
            if time.monotonic() > ends:
                self.give_up(f"is not ready after {START_SECONDS_MAX} s")
            time.sleep(0.1)

    def serves(self, path: str) -> bool:
        with contextlib.closing(self.connect()) as connection, contextlib.suppress(OSError):
            connection.request("GET", path)
            return connection.getresponse().status == http.HTTPStatus.OK
        return False

    def metrics(self) -> str:
        with contextlib.closing(self.connect()) as connection:
            return request(connection, "GET", "/metrics").read().decode()


def request(connection: http.client.HTTPConnection, method: str, path: str,
            body: object = None) -> http.client.HTTPResponse:
    """Ends the script unless the request succeeds."""
    connection.request(method, path, json.dumps(body).encode() if body else None, {"Content-Type": "application/json"})
    answer = connection.getresponse()
    if answer.status not in (http.HTTPStatus.OK, http.HTTPStatus.CREATED):
        sys.exit(f"{method} {path} failed with {answer.status}: {answer.read().decode(errors='replace')}")
    return answer


class Change(NamedTuple):
    """A write, as its answer and its watch event both describe it."""
    revision: int
    event_type: str
    name: str


def change_of(event_type: str, config_map: dict[str, Any]) -> Change:
    return Change(int(config_map["metadata"]["resourceVersion"]), event_type, config_map["metadata"]["name"])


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


def receive(stream: http.client.HTTPResponse, events: int) -> list[Change]:
    """Reads this many events of a watch."""
    changes: list[Change] = []
    with contextlib.suppress(TimeoutError):
        while len(changes) < events and (line := stream.readline()):
            event = json.loads(line)
            if event["type"] == "ERROR":
                sys.exit(f"a watch failed: {event['object']}")
            changes.append(change_of(event["type"], event["object"]))
    return changes


def wait_until(what: str, holds: Callable[[], bool]) -> None:
    ends = time.monotonic() + AWAITED_SECONDS_MAX
    while not holds():
        if time.monotonic() > ends:
            sys.exit(f"waited {AWAITED_SECONDS_MAX} s in vain for {what}")
        time.sleep(0.1)


def metric(metrics: str, name: str, *labels: str) -> float:
    """The sum of the series that have this name and these labels."""
    series = re.findall(rf"^{name}(\{{.*\}})? (\S+)$", metrics, re.MULTILINE)
    values = [float(value) for found, value in series if all(label in found for label in labels)]
    if not values:
        sys.exit(f"the metric {name} is missing {' '.join(labels)}")
    return sum(values)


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


def measure(kind: str, binary: str, api_server_binary: str, root: str, seconds: int, ending: signal.Signals) -> dict[str, float]:
    """Starts a new cluster and an API server, creates for `seconds`, updates for as long, and returns the figures."""
    with contextlib.ExitStack() as cleanup:
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(dir=root))
        # The threads are joined after the servers have stopped, which ends the requests that they wait for.
        threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor(WRITERS + WATCHERS))
        connections = cleanup.enter_context(contextlib.ExitStack())
        certificates = Certificates(directory)
        members = [TlsMember(kind, binary, directory, f"m{number}", certificates) for number in range(3)]
        api = ApiServer(api_server_binary, directory, members, certificates)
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
