"""Splits the tenant of a real kube-apiserver, saves it with `daymark tenant save` and with etcd's own etcdctl, and restores each
file into etcd. kubectl has to list the same objects there, with the same resource versions. Then a restore joins the parts
under the running API server."""
import argparse
import contextlib
import json
import tempfile
from typing import Any

from harness import TOOLS
from harness.fixtures.apiserver import KUBE_APISERVER, ApiServer, request
from harness.fixtures.members import Server, clean_up_at_sigterm, default_daymark, run
from harness.fixtures.tls import Certificates, TlsMember
from harness.fixtures.waiting import eventually
from harness.models.tenant_site import FleetSite

ETCD = f"{TOOLS}/etcd-3.7"
KUBECTL = f"{TOOLS}/kubectl/kubectl"
# Events have leases.
OBJECTS: dict[str, dict[str, Any]] = {
    "pods": {"spec": {"containers": [{"name": "main", "image": "example.org/main"}]}},
    "secrets": {"stringData": {"large": "x" * 20_000}},
    "events": {"involvedObject": {"namespace": "shop"}},
}


def kubectl(server: ApiServer, *words: str) -> str:
    files = server.certificates
    return run([KUBECTL, "--kubeconfig=/dev/null", f"--server=https://{server.address()}", f"--cache-dir={files.directory}/cache",
                f"--certificate-authority={files.cert('ca')}", f"--client-certificate={files.cert('client')}",
                f"--client-key={files.key('client')}", "--namespace=shop", *words])


def listed(server: ApiServer) -> list[Any]:
    return json.loads(kubectl(server, "get", ",".join([*OBJECTS, "serviceaccounts", "namespaces", "clusterroles"]), "-o=json"))["items"]


def create(server: ApiServer, prefix: str, count: int) -> None:
    with contextlib.closing(server.connect()) as connection:
        for number in range(count):
            for resource, body in OBJECTS.items():
                named = {**body, "metadata": {"name": f"{prefix}-{number}"}}
                request(connection, "POST", f"/api/v1/namespaces/shop/{resource}", named).read()


def check(program: str, files: Certificates, cleanup: contextlib.ExitStack) -> None:
    def api_server(store: Server) -> ApiServer:
        server = ApiServer(KUBE_APISERVER, files.directory, [store], files, store.name)
        cleanup.callback(server.kill)
        server.start()
        return server

    site = FleetSite(program, files, cleanup)
    daymark = site.directory.daymark
    daymark("tenant", "create", "big", "--fleet", "--cell=c1", "--client-name=api-server")
    original = api_server(site.proxy)
    kubectl(original, "create", "namespace", "shop")
    kubectl(original, "create", "serviceaccount", "default")
    create(original, "before", 20)
    daymark("fleet", "split", "big", "pods", "--to=c2")
    daymark("fleet", "split", "big", "events", "--to=c1")
    create(original, "after", 20)
    kubectl(original, "delete", "pods/before-0", "secrets/after-0", "events/after-1", "--wait=false")
    kubectl(original, "label", "pods/before-1", "changed=yes")
    expected = listed(original)
    assert sum(item["kind"] == "Pod" for item in expected) == 39

    saved = {name: f"{files.directory}/{name}.db" for name in ("tenant-save", "etcdctl")}
    daymark("tenant", "save", "big", saved["tenant-save"], "--fleet")
    run([f"{ETCD}/etcdctl", "snapshot", "save", saved["etcdctl"], "--endpoints", site.proxy.client_url(), *files.client_flags("api-server")])
    for name, file in saved.items():
        etcd = TlsMember("etcd", f"{ETCD}/etcd", files.directory, name, files)
        run([f"{ETCD}/etcdutl", "snapshot", "restore", file, "--data-dir", etcd.dir, "--name", name,
             "--initial-cluster", f"{name}={etcd.peer_url()}", "--initial-advertise-peer-urls", etcd.peer_url()])
        cleanup.callback(etcd.kill)
        etcd.start()
        copy = api_server(etcd)
        assert listed(copy) == expected, f"etcd has other objects after {name}"
        kubectl(copy, "label", "pods/after-1", "changed=yes")
        copy.kill()
        etcd.kill()
        print(f"{name}: etcd serves the same {len(expected)} objects", flush=True)

    # No event: the API server might take a new lease for it, and would use that for a minute after any restore.
    kubectl(original, "delete", "pods/after-2", "secrets/after-2", "--wait=false")
    kubectl(original, "create", "secret", "generic", "lost")
    daymark("tenant", "restore", "big", saved["etcdctl"], "--replace", "--fleet")
    eventually("the API server follows the restore", lambda: listed(original) == expected, pause=1)
    create(original, "joined", 1)
    assert "big." not in daymark("tenant", "list", "--fleet")
    daymark("fleet", "status")
    print("the running API server has followed the join")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--program", default=default_daymark())
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory(prefix="split-export-") as directory, contextlib.ExitStack() as stack:
        check(options.program, Certificates(directory), stack)
