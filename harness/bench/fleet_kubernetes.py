"""The scene `api-servers` of fleet.py: a move and four splits under two kube-apiservers that have compacted.

For each resource a writer creates objects at one API server, and after each lists that object consistently at the other one. A
watcher at the other one never reconnects."""
import contextlib
import http.client
import itertools
import json
import signal
import sys
import threading
import time
from typing import Any

from harness.fixtures.waiting import eventually
from harness.fixtures.apiserver import ApiServer, metric, request
from harness.fixtures.fleet import Fleet

# Instead of five minutes. Members and proxies keep their defaults.
COMPACTION_SECONDS = 15
WRITE_PAUSE_SECONDS = 0.05
# The API server counts here each time that the cache of a resource is filled by a list.
LISTS = "apiserver_watch_cache_initializations_total"

DEFINITION = {
    "metadata": {"name": "workflows.example.org"},
    "spec": {"group": "example.org", "scope": "Namespaced", "names": {"plural": "workflows", "kind": "Workflow"},
             "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}]},
}
# For each resource: its path, and the fields of an object beside its name. ConfigMaps stay in the home.
RESOURCES: dict[str, tuple[str, dict[str, Any]]] = {
    "configmaps": ("/api/v1/namespaces/default/configmaps", {"data": {"value": "x" * 768}}),
    "leases": ("/apis/coordination.k8s.io/v1/namespaces/default/leases", {"spec": {"holderIdentity": "node"}}),
    "events": ("/api/v1/namespaces/default/events", {"involvedObject": {"namespace": "default"}, "message": "happened"}),
    "pods": ("/api/v1/namespaces/default/pods", {"spec": {"containers": [{"name": "main", "image": "example.org/image"}]}}),
    "example.org/workflows": ("/apis/example.org/v1/namespaces/default/workflows", {"apiVersion": "example.org/v1", "kind": "Workflow"}),
}


class Load:
    """The clients of one resource."""

    def __init__(self, writes_at: ApiServer, reads_at: ApiServer, path: str, fields: dict[str, Any]) -> None:
        self.path, self.fields, self.ended = path, fields, threading.Event()
        self.written: list[str] = []
        self.seen: list[str] = []
        self.failed = self.stale = 0
        self.slowest_seconds = 0.0
        revision = json.load(request(reads_at.connect(), "GET", path))["metadata"]["resourceVersion"]
        stream = request(reads_at.connect(), "GET", f"{path}?watch=true&resourceVersion={revision}")
        threading.Thread(target=self.watch, args=[stream], daemon=True).start()
        self.writer = threading.Thread(target=self.write, args=[writes_at.connect(), reads_at.connect()], daemon=True)
        self.writer.start()

    def write(self, writes: http.client.HTTPConnection, reads: http.client.HTTPConnection) -> None:
        for number in itertools.count():
            name, began = f"object-{number}", time.monotonic()
            body = {"metadata": {"name": name, "labels": {"name": name}}, **self.fields}
            writes.request("POST", self.path, json.dumps(body), {"Content-Type": "application/json"})
            answer = writes.getresponse()
            text = answer.read()
            self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - began)
            if answer.status == http.HTTPStatus.CREATED:
                self.written.append(name)
                reads.request("GET", f"{self.path}?labelSelector=name={name}")
                listed = json.load(reads.getresponse())
                self.stale += len(listed.get("items", [])) != 1
            else:
                print(f"{self.path}: {text.decode(errors='replace')}", file=sys.stderr)
                self.failed += 1
            if self.ended.wait(WRITE_PAUSE_SECONDS):
                return

    def watch(self, stream: http.client.HTTPResponse) -> None:
        with contextlib.suppress(OSError, http.client.HTTPException):
            while (line := stream.readline()) and (event := json.loads(line))["type"] != "ERROR":
                self.seen.append(f"{event['type']} {event['object']['metadata']['name']}")

    def wait_for_writes(self, count: int) -> None:
        wanted = len(self.written) + count
        eventually(f"writes of {self.path}", lambda: len(self.written) >= wanted)

    def end(self) -> int:
        """Returns the number of events that are missing or wrong."""
        if not self.writer.is_alive():
            sys.exit(f"the writer of {self.path} has ended")
        self.ended.set()
        self.writer.join()
        ends = time.monotonic() + 10
        while len(self.seen) < len(self.written) and time.monotonic() < ends:
            time.sleep(0.1)
        return sum(seen != (name and f"ADDED {name}") for seen, name in itertools.zip_longest(self.seen, self.written))


def measure(daymark: str, kube_apiserver: str, cleanup: contextlib.ExitStack) -> dict[str, float]:
    fleet = Fleet(daymark, cleanup, cells=3, members=3, is_secure=True)
    assert fleet.certificates
    fleet.run("tenant", "create", "big", "--fleet", "--cell", "c0", "--client-name", "api-server")
    proxies = [fleet.proxy(name) for name in ("first", "second")]
    servers = [ApiServer(kube_apiserver, fleet.root, proxies, fleet.certificates, name) for name in ("first", "second")]
    for proxy in proxies:
        proxy.start()
    for api in servers:
        # No controller makes the service account that this plugin wants for a Pod.
        api.flags += [f"--etcd-compaction-interval={COMPACTION_SECONDS}s", "--disable-admission-plugins=ServiceAccount"]
        cleanup.callback(api.stop, signal.SIGKILL)
        api.start()
    request(servers[0].connect(), "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION).read()
    eventually("the custom resource", lambda: all(api.serves(path) for api in servers for path, _ in RESOURCES.values()))
    loads = [Load(servers[0], servers[1], path, fields) for path, fields in RESOURCES.values()]

    def compact_revision() -> int:
        return int(fleet.json("tenant", "show", "big", "--fleet")["usage"]["compact_revision"])

    # A quiet watcher that resumed from before the compaction would have to list again.
    began_at = int(fleet.json("tenant", "show", "big", "--fleet")["usage"]["revision"])
    eventually("a compaction", lambda: compact_revision() > began_at)
    lists = sum(metric(api.metrics(), LISTS) for api in servers)
    for load in loads:
        load.slowest_seconds = 0
    splits = [("split", "big", resource, "--to", f"c{number % 2 * 2}") for number, resource in enumerate(list(RESOURCES)[1:])]
    pauses = []
    for step in [("move", "big", "--to", "c1"), *splits]:
        pauses.append(float(fleet.json("fleet", *step)["pause_seconds"]))
        print(f"{' '.join(step)}: {pauses[-1]:.2f} s", file=sys.stderr, flush=True)
        # A cache whose watch has failed lists again after a second.
        for load in loads:
            load.wait_for_writes(10)
    compacted = compact_revision()
    eventually("a compaction of the home", lambda: compact_revision() > compacted)
    loads[0].wait_for_writes(30)
    missed = sum(load.end() for load in loads)
    fleet.run("fleet", "status")
    return {
        "writes": sum(len(load.written) for load in loads),
        "failed_writes": sum(load.failed for load in loads),
        "relists": sum(metric(api.metrics(), LISTS) for api in servers) - lists,
        "missed_events": missed,
        "stale_lists": sum(load.stale for load in loads),
        "pause_seconds": max(pauses),
        "slowest_write_seconds": max(load.slowest_seconds for load in loads),
    }
