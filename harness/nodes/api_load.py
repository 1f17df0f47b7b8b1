"""A writer and watchers that use the API servers of a control plane, and check what these acknowledge and deliver."""
import base64
import contextlib
import itertools
import json
import ssl
import threading
import time
from collections.abc import Iterator
from http.client import HTTPException, HTTPResponse, HTTPSConnection

import yaml

from harness.fixtures.tls_socket import TlsSocket
from harness.nodes.kube_cluster import Cluster, Manifest, Node, eventually, say

FAILURES = (OSError, HTTPException)
PAUSE_SECONDS_MAX = 60


class Api:
    """The API server of one node, for the cluster's administrator."""

    def __init__(self, node: Node) -> None:
        self.node = node
        config = yaml.safe_load((node.work / "admin.conf").read_text())
        identity = node.work / "admin.pem"
        identity.write_bytes(b"".join(base64.b64decode(config["users"][0]["user"][f"client-{part}-data"]) for part in ["certificate", "key"]))
        self.tls = ssl.create_default_context(cadata=base64.b64decode(config["clusters"][0]["cluster"]["certificate-authority-data"]).decode())
        self.tls.load_cert_chain(identity)
        self.tls.sslsocket_class = TlsSocket

    @contextlib.contextmanager
    def open(self, path: str, body: Manifest | None = None, timeout: float = 60) -> Iterator[HTTPResponse]:
        with contextlib.closing(HTTPSConnection(self.node.address, 6443, timeout=timeout, context=self.tls)) as connection:
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status >= 300:
                raise HTTPException(response.read())
            yield response

    def call(self, path: str, body: Manifest | None = None, timeout: float = 60) -> Manifest:
        with self.open(path, body, timeout) as response:
            return json.load(response)


def identity(manifest: Manifest) -> tuple[str, int]:
    return manifest["metadata"]["name"], int(manifest["metadata"]["resourceVersion"])


class Watcher:
    """Resumes from its last event, as an informer does. It lists only if the API server declares its version expired."""

    def __init__(self, api: Api, path: str) -> None:
        self.api = api
        self.path = path
        self.version = int(api.call(path)["metadata"]["resourceVersion"])
        self.events: set[tuple[str, int]] = set()
        self.listed: set[tuple[str, int]] = set()

    def follow(self, is_over: threading.Event) -> None:
        while not is_over.wait(0.2):
            watch = f"{self.path}&watch=1&timeoutSeconds=20&resourceVersion={self.version}"
            with contextlib.suppress(*FAILURES), self.api.open(watch) as stream:
                for event in map(json.loads, stream):
                    if event["type"] != "ERROR":
                        self.events.add(identity(event["object"]))
                        _, self.version = identity(event["object"])
                    elif event["object"]["code"] == 410:
                        self.relist()

    def relist(self) -> None:
        """Only makes up for what came after the last event, so that an earlier gap stays visible."""
        found = self.api.call(self.path)
        self.listed |= {(name, version) for name, version in map(identity, found["items"]) if version > self.version}
        self.version = int(found["metadata"]["resourceVersion"])


@contextlib.contextmanager
def under_writes(cluster: Cluster, label: str, pause_seconds_max: float = PAUSE_SECONDS_MAX) -> Iterator[None]:
    """Creates ConfigMaps and watches them through each API server. A pause is a time in which none acknowledges a write."""
    servers = [Api(node) for node in cluster.nodes if node.is_up()]
    collection = "/api/v1/namespaces/default/configmaps"
    selected = f"{collection}?labelSelector={label}"
    watchers = [Watcher(api, selected) for api in servers]
    acknowledged: dict[tuple[str, int], float] = {}
    has_written, is_over = threading.Event(), threading.Event()

    def write(api: Api) -> None:
        for number in itertools.count():
            if has_written.wait(0.3):
                return
            with contextlib.suppress(*FAILURES):
                created = api.call(collection, {"metadata": {"name": f"{label}-{api.node.name}-{number}", "labels": {label: ""}}}, timeout=2)
                acknowledged[identity(created)] = time.monotonic()

    def wait_for_writes() -> None:
        goal = len(acknowledged) + 50
        eventually("writes succeed", lambda: len(acknowledged) >= goal)

    writers = [threading.Thread(target=write, args=[api], daemon=True) for api in servers]
    for writer in writers:
        writer.start()
    for watcher in watchers:
        threading.Thread(target=watcher.follow, args=[is_over], daemon=True).start()
    try:
        wait_for_writes()
        yield
        wait_for_writes()
        has_written.set()
        for writer in writers:
            writer.join()
        last = max(version for _, version in acknowledged)
        eventually("all watchers have the last write", lambda: all(watcher.version >= last for watcher in watchers))
    finally:
        has_written.set()
        is_over.set()
    lost = {each for api in servers for each in acknowledged.keys() - map(identity, api.call(selected)["items"])}
    missed = {each for watcher in watchers for each in acknowledged.keys() - watcher.events - watcher.listed}
    pause = max(later - earlier for earlier, later in itertools.pairwise(sorted(acknowledged.values())))
    say(f"{label}: {len(acknowledged)} writes, {len(lost)} lost, {len(missed)} events missed, longest pause {pause:.1f} s; "
        f"objects that each watcher got by relisting: {[len(watcher.listed) for watcher in watchers]}")
    assert not lost and not missed and pause <= pause_seconds_max, (lost, missed, pause)
