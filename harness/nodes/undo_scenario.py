"""The undo of a Namespace in docs/guides/undo.md, with real controllers, garbage collector and kubelet."""
import json
import threading
import time

from harness.nodes.api_load import Api, Watcher, identity
from harness.nodes.kube_cluster import Cluster, eventually, say
from harness.nodes.kubeadm_scenarios import CONNECTION, ON_DAYMARK, on_all, start_backup, wait_for_backup
from harness.nodes.manual_blocks import blocks
from harness.nodes.node_images import PAUSE

SECRETS = 800
ROUNDS = 5
SECRETS_PATH = "/api/v1/namespaces/shop/secrets"


def open_shop(cluster: Cluster) -> None:
    """A custom resource owns a StatefulSet, which owns Pods and volume claims."""
    api = Api(cluster.first)
    cluster.define("example.org", "Database")
    cluster.run("kubectl create namespace shop")
    kind = {"apiVersion": "example.org/v1", "kind": "Database"}
    database = api.call("/apis/example.org/v1/namespaces/shop/databases", kind | {"metadata": {"name": "db"}})
    owners = [kind | {"name": "db", "uid": database["metadata"]["uid"]}]
    container = {"name": "pause", "image": PAUSE, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    api.call("/apis/apps/v1/namespaces/shop/statefulsets", {"metadata": {"name": "db", "ownerReferences": owners}, "spec": {
        "replicas": 2, "selector": {"matchLabels": {"app": "db"}}, "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete"},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [container]}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"},
                                  "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}})
    for number in range(SECRETS):
        api.call(SECRETS_PATH, {"metadata": {"name": f"secret-{number}", "labels": {"shop": ""}}, "stringData": {"key": str(number)}})
    pods_run(cluster, since="")


def pods_run(cluster: Cluster, since: str) -> None:
    """A restored Pod has its old status, so only a container that has started `since` counts."""
    starts = "kubectl -n shop get pods -o jsonpath={.items[*].status.containerStatuses[*].state.running.startedAt}"
    eventually("both Pods run", lambda: sum(start >= since for start in cluster.run(starts).split()) == 2)
    cluster.run("kubectl -n shop rollout status statefulset/db --timeout=10m")


def inventory(cluster: Cluster) -> set[str]:
    kinds = "secrets,configmaps,serviceaccounts,databases,statefulsets,controllerrevisions,pods,pvc"
    columns = ":.kind,:.metadata.name,:.metadata.uid,:.metadata.deletionTimestamp,:.data.key,:.spec.volumeName"
    return {" ".join(line.split()) for line in cluster.run(f"kubectl -n shop get {kinds} -o custom-columns={columns}").splitlines()}


def controllers_have_caught_up(cluster: Cluster) -> None:
    """The quota controller counts all Secrets, and the garbage collector is at work."""
    cluster.run("kubectl -n shop create quota count --hard=secrets=10000")
    cluster.run(f"kubectl -n shop wait quota/count --for=jsonpath={{.status.used.secrets}}={SECRETS} --timeout=10m")
    gone = {"apiVersion": "example.org/v1", "kind": "Database", "name": "gone", "uid": "gone"}
    cluster.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "orphan", "namespace": "shop", "ownerReferences": [gone]}})
    eventually("an orphan is collected", lambda: not cluster.run("kubectl -n shop get configmap orphan --ignore-not-found"))
    cluster.run("kubectl -n shop delete quota count")


def delete_and_undo(cluster: Cluster) -> None:
    dry_run, stop_controllers, apply, start_controllers, check = blocks("undo", "Restore a Kubernetes Namespace")
    before = inventory(cluster)
    cluster.run("kubectl delete namespace shop")
    deleted_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    revision = json.loads(cluster.run(CONNECTION + "etcdctl get none -w json"))["header"]["revision"]
    wait_for_backup(cluster)
    cluster.run(CONNECTION + f"etcdctl compact {revision}")

    watcher = Watcher(Api(cluster.first), f"{SECRETS_PATH}?labelSelector=shop")
    is_over = threading.Event()
    threading.Thread(target=watcher.follow, args=[is_over], daemon=True).start()
    cluster.run(CONNECTION + dry_run)
    on_all(cluster, stop_controllers)
    cluster.run(CONNECTION + apply)
    on_all(cluster, start_controllers)
    controllers_have_caught_up(cluster)
    pods_run(cluster, since=deleted_at)
    cluster.run(CONNECTION + check)
    after = inventory(cluster)
    assert after == before, (before - after, after - before)

    secrets = set(map(identity, watcher.api.call(SECRETS_PATH)["items"]))
    assert len({version for _, version in secrets}) == SECRETS, "a watch that resumes within a revision misses the rest of it"
    eventually("a watcher has seen all Secrets", lambda: watcher.events == secrets)
    is_over.set()


def undo(cluster: Cluster) -> None:
    """a Namespace is deleted, compacted and undone, five times"""
    cluster.init(ON_DAYMARK)
    cluster.add_volumes(cluster.first)
    start_backup(cluster)
    open_shop(cluster)
    for number in range(ROUNDS):
        say(f"undo {number + 1} of {ROUNDS}")
        delete_and_undo(cluster)
