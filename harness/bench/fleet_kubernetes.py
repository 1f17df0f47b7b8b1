"""The scene `api-servers` of fleet.py: a move and four splits under two kube-apiservers that have compacted.

For each resource a writer creates objects at one API server, and after each lists that object consistently at the other one. A
watcher at the other one never reconnects."""
import contextlib
import signal
import sys
import tempfile
from typing import Any

from harness.fixtures.apiserver import LISTS, ApiServer, Load, metric, request
from harness.fixtures.fleet import Fleet
from harness.fixtures.tls import Certificates
from harness.fixtures.waiting import eventually

# Instead of five minutes. Members and proxies keep their defaults.
COMPACTION_SECONDS = 15
# For each resource.
WRITES_PER_SECOND = 15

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


def measure(daymark: str, kube_apiserver: str, cleanup: contextlib.ExitStack) -> dict[str, float]:
    certificates = Certificates(cleanup.enter_context(tempfile.TemporaryDirectory()))
    fleet = Fleet(daymark, cleanup, cells=3, members=3, certificates=certificates)
    fleet.run("tenant", "create", "big", "--fleet", "--cell", "c0", "--client-name", "api-server")
    proxies = [fleet.proxy(name) for name in ("first", "second")]
    servers = [ApiServer(kube_apiserver, fleet.root, proxies, certificates, name) for name in ("first", "second")]
    for proxy in proxies:
        proxy.start()
    for api in servers:
        # No controller makes the service account that this plugin wants for a Pod.
        api.flags += [f"--etcd-compaction-interval={COMPACTION_SECONDS}s", "--disable-admission-plugins=ServiceAccount"]
        cleanup.callback(api.stop, signal.SIGKILL)
        api.start()
    request(servers[0].connect(), "POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", DEFINITION).read()
    eventually("the custom resource", lambda: all(api.serves(path) for api in servers for path, _ in RESOURCES.values()))
    loads = [Load(servers[0], path, fields, WRITES_PER_SECOND, reads_at=servers[1]) for path, fields in RESOURCES.values()]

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
        "failed_writes": sum(len(load.refused) for load in loads),
        "relists": sum(metric(api.metrics(), LISTS) for api in servers) - lists,
        "missed_events": missed,
        "stale_lists": sum(load.stale for load in loads),
        "pause_seconds": max(pauses),
        "slowest_write_seconds": max(load.slowest_seconds for load in loads),
    }
