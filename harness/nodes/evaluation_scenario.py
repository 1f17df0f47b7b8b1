"""The first two steps of docs/guides/evaluate.md, on three control plane nodes that run etcd."""
import json
import time

from harness.nodes.api_load import under_writes
from harness.nodes.kube_cluster import Cluster, Node, eventually, say
from harness.nodes.kubeadm_scenarios import CONNECTION, ON_ETCD, on_all, start_control_plane, starts_pods
from harness.nodes.manual_blocks import blocks, given

SHADOW, START_COPY, METRICS, DELETE_COPY = blocks("evaluate", "Shadow your data")
START_MEMBER, OVERRIDE = blocks("evaluate", "Store Events")
REMOVE_OVERRIDE, REMOVE_MEMBER = blocks("evaluate", "Go back")
# More than twice the time after which a failing liveness probe restarts an API server.
OUTAGE_SECONDS = 180
MANIFEST = "/etc/kubernetes/manifests/daymark-events.yaml"


def open_terminal(node: Node, name: str, block: str) -> None:
    """Leaves a block running in a process group of its own. Its output and its exit code go to /var/log."""
    node.run(f"cat >/run/{name}.sh; set -m; (trap : INT; set +e; bash -e /run/{name}.sh; echo \"exit code $?\") "
             f"</dev/null >/var/log/{name}.log 2>&1 & echo $! >/run/{name}.pid", block)


def press_control_c(node: Node, name: str) -> str:
    node.run(f'kill -INT -- "-$(cat /run/{name}.pid)"')
    node.succeeds_eventually(f"grep '^exit code' /var/log/{name}.log")
    return node.run(f"cat /var/log/{name}.log")


def shadow(cluster: Cluster) -> None:
    say("a shadow")
    node = cluster.first
    open_terminal(node, "shadow", SHADOW)
    node.succeeds_eventually("grep 'Waiting for the new cluster' /var/log/shadow.log")
    open_terminal(node, "copy", START_COPY)
    node.succeeds_eventually("grep -E 'compared|^exit code' /var/log/shadow.log /var/log/copy.log")
    starts_pods(cluster)
    assert "daymark_shadow_differences 0\n" in node.run(METRICS)
    output = press_control_c(node, "shadow")
    print(output, flush=True)
    assert "keys were equal" in output and "?" not in output and output.endswith("exit code 0\n")
    press_control_c(node, "copy")
    node.run(DELETE_COPY)


def on_each(cluster: Cluster, block: str) -> None:
    nodes = cluster.nodes[:3]
    members = ",".join(f"{node.name}=https://{node.address}:2480" for node in nodes)
    for node in nodes:
        node.run(given(NAME=node.name, ADDRESS=node.address, MEMBERS=members) + block)


def stores_event(cluster: Cluster, name: str, port: int) -> None:
    """Each API server writes an Event into the store with this client port."""
    for node in cluster.nodes[:3]:
        event = {"apiVersion": "v1", "kind": "Event", "metadata": {"name": f"{name}-{node.name}"}, "involvedObject": {"namespace": "default"}}
        node.succeeds_eventually(f"echo '{json.dumps(event)}' | kubectl --server https://{node.address}:6443 apply --validate=false -f -")
        key = f"/registry/events/default/{name}-{node.name}"
        assert key in node.run(f"{CONNECTION}ETCDCTL_ENDPOINTS=https://{node.address}:{port} daymark get {key} --keys-only")


def stop_members(cluster: Cluster) -> None:
    on_all(cluster, f"mv {MANIFEST} /run/; while pidof daymark; do sleep 1; done")


def start_members(cluster: Cluster) -> None:
    on_all(cluster, f"mv /run/daymark-events.yaml {MANIFEST}; until curl -fs http://127.0.0.1:2481/readyz; do sleep 2; done")


def survives_outage(cluster: Cluster) -> None:
    def api_servers_are_ready() -> bool:
        pods = json.loads(cluster.run("kubectl -n kube-system get pods -l component=kube-apiserver -o json"))["items"]
        is_new = all("exclude" in pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"] for pod in pods)
        return len(pods) == 3 and is_new and all(status["ready"] for pod in pods for status in pod["status"].get("containerStatuses", [{"ready": False}]))

    eventually("the new API servers are ready", api_servers_are_ready)
    say(f"the store of the Events is down for {OUTAGE_SECONDS} s")
    before = on_all(cluster, "pidof kube-apiserver")
    with under_writes(cluster, "outage"):
        stop_members(cluster)
        end = time.monotonic() + OUTAGE_SECONDS
        assert cluster.first.attempt("kubectl get events --request-timeout=5s").returncode != 0
        starts_pods(cluster)
        while time.monotonic() < end:
            assert api_servers_are_ready(), "an API server has failed its readiness probe"
            time.sleep(10)
    assert on_all(cluster, "pidof kube-apiserver") == before, "an API server has restarted"
    say("no API server has restarted")
    start_members(cluster)
    stores_event(cluster, "after", 2479)


def evaluate(cluster: Cluster) -> None:
    """a shadow of etcd; Events in Daymark, which is stopped for three minutes; the way back"""
    start_control_plane(cluster, ON_ETCD)
    shadow(cluster)
    say("Events go to Daymark")
    on_each(cluster, START_MEMBER)
    on_each(cluster, OVERRIDE)
    stores_event(cluster, "before", 2479)
    survives_outage(cluster)
    say("Events go back to etcd, while their store is down")
    stop_members(cluster)
    on_each(cluster, REMOVE_OVERRIDE)
    start_members(cluster)
    on_each(cluster, REMOVE_MEMBER)
    stores_event(cluster, "back", 2379)
