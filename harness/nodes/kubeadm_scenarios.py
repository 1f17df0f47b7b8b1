"""The procedures of docs/guides/kubernetes.md, on up to three control plane nodes."""
import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import yaml

from harness.nodes.api_load import PAUSE_SECONDS_MAX, under_writes
from harness.nodes.kube_cluster import DEADLINE_SECONDS, Cluster, Manifest, Node, eventually, say
from harness.nodes.manual_blocks import blocks, given
from harness.nodes.node_images import PAUSE, REGISTRY, REPOSITORY, STOCK_ETCD_TAG, STOCK_ETCD_VERSION

(CONNECTION,) = blocks("kubernetes", "Kubernetes")
(ON_DAYMARK,) = map(yaml.safe_load, blocks("kubernetes", "Create a cluster"))
PREPARE, CHANGE_IMAGE, WAIT_FOR_DAYMARK, EDIT_CONFIGURATION, REMOVE_UID = blocks("kubernetes", "Migrate an existing cluster")
UPGRADE_FIRST, UPGRADE_OTHER = blocks("kubernetes", "Upgrade")
STOP_API_SERVER, STOP_STORE, RESTORE, START = blocks("kubernetes", "Back up and restore")
TAG = ON_DAYMARK["etcd"]["local"]["imageTag"]
ON_ETCD = {"etcd": {"local": {"imageTag": STOCK_ETCD_TAG}}}
STOCK_IMAGE = f"{REPOSITORY}/etcd:{STOCK_ETCD_TAG}"
# Step 2 of the migration runs in the terminal of step 1, whose first line sets IMAGE.
TO_DAYMARK = PREPARE.splitlines(keepends=True)[0] + CHANGE_IMAGE


def start_control_plane(cluster: Cluster, store: Manifest) -> None:
    cluster.init(store)
    for node in cluster.nodes[1:3]:
        cluster.join(node, is_control_plane=True)
    works(cluster)


def on_all(cluster: Cluster, script: str) -> list[str]:
    """Runs a script on all nodes at once, with the variables that the guide asks for."""
    nodes = list(filter(Node.is_up, cluster.nodes))
    members = ",".join(f"{node.name}=https://{node.address}:2380" for node in nodes)
    with ThreadPoolExecutor() as threads:
        return list(threads.map(lambda node: node.run(CONNECTION + given(NAME=node.name, ADDRESS=node.address, MEMBERS=members) + script), nodes))


def works(cluster: Cluster) -> None:
    """Each node has a member and a ready API server, and controllers, scheduler and kubelets start new Pods."""
    count = len(on_all(cluster, 'until kubectl --server "https://$ADDRESS:6443" get --raw /readyz; do sleep 3; done'))
    assert len(json.loads(cluster.run(CONNECTION + "etcdctl member list -w json"))["members"]) == count
    starts_pods(cluster)


def starts_pods(cluster: Cluster) -> None:
    cluster.apply({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "probe"}, "spec": {
        "selector": {"matchLabels": {"app": "probe"}}, "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"metadata": {"labels": {"app": "probe", "at": str(time.time())}},
                     "spec": {"tolerations": [{"operator": "Exists"}], "containers": [{"name": "pause", "image": PAUSE}]}}}})
    cluster.run("kubectl rollout status daemonset/probe --timeout=10m")


def runs_image(cluster: Cluster, image: str) -> None:
    images = "kubectl -n kube-system get pods -l component=etcd -o jsonpath={.items[*].spec.containers[*].image}"
    eventually(f"all members run {image}", lambda: set(cluster.first.attempt(images).stdout.split()) == {image})


def configure(cluster: Cluster, store: Manifest) -> None:
    """Edits kubeadm's configuration, with `cp` as the editor."""
    config_map = json.loads(cluster.run("kubectl -n kube-system get configmap kubeadm-config -o json"))
    config_map["data"]["ClusterConfiguration"] = yaml.dump(yaml.safe_load(config_map["data"]["ClusterConfiguration"]) | store)
    cluster.run("cat >/run/edited\n" + given(KUBE_EDITOR="cp /run/edited") + EDIT_CONFIGURATION, yaml.dump(config_map))


def moment() -> str:
    """A time that is clearly after all earlier writes and before all later ones."""
    time.sleep(4)
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    time.sleep(3)
    return now


def start_backup(cluster: Cluster) -> None:
    cluster.run(CONNECTION + "daymark backup run --to /var/backups/daymark --every 2s --listen-metrics 127.0.0.1:2390 "
                ">/var/log/backup.log 2>&1 & echo $! >/run/backup.pid")
    wait_for_backup(cluster)


def wait_for_backup(cluster: Cluster, address: str = "127.0.0.1:2390") -> None:
    """Until the backup with its metrics at `address` has everything that was written so far."""
    is_new = f'$1 == "daymark_backup_last_success_timestamp_seconds" && $2 > {time.time() + 3}'
    cluster.first.succeeds_eventually(f"curl -fsm5 http://{address}/metrics | awk '{is_new}' | grep .")


def copy_backups(cluster: Cluster) -> None:
    for node in filter(Node.is_up, cluster.nodes[1:]):
        shutil.copytree(cluster.first.directory / "var/backups", node.directory / "var/backups", dirs_exist_ok=True)


def upgrade(cluster: Cluster, pause_seconds_max: float = PAUSE_SECONDS_MAX) -> None:
    say("kubeadm upgrade")
    nodes = list(filter(Node.is_up, cluster.nodes))
    # The same program, with the tag of a later patch release.
    tag = TAG.rsplit(".", 1)[0] + ".100"
    for node in nodes:
        node.tag(f"{REGISTRY}/etcd:{TAG}", f"{REGISTRY}/etcd:{tag}")
    configure(cluster, {"etcd": {"local": {"imageRepository": REGISTRY, "imageTag": tag}}})

    def first_is_upgraded() -> bool:
        """Before it changes anything, kubeadm gives a Job 15 s, which a busy machine may exceed."""
        done = cluster.first.attempt(UPGRADE_FIRST)
        assert done.returncode == 0 or "[ERROR CreateJob]" in done.stderr, done.stdout + done.stderr
        return done.returncode == 0

    with under_writes(cluster, "upgrade", pause_seconds_max):
        eventually("kubeadm's health check passes", first_is_upgraded)
        for node in nodes[1:]:
            node.run(UPGRADE_OTHER)
    runs_image(cluster, f"{REGISTRY}/etcd:{tag}")


def restore(cluster: Cluster) -> None:
    say("point-in-time recovery")
    start_backup(cluster)
    cluster.run("kubectl create configmap precious")
    before = moment()
    cluster.run("kubectl delete configmap precious")
    wait_for_backup(cluster)
    cluster.run('kill "$(cat /run/backup.pid)"')
    on_all(cluster, STOP_API_SERVER)
    on_all(cluster, STOP_STORE)
    copy_backups(cluster)
    on_all(cluster, given(TIME=before) + RESTORE)
    on_all(cluster, START)
    works(cluster)
    cluster.run("kubectl get configmap precious")


def reset(cluster: Cluster) -> None:
    for node in reversed(cluster.nodes[1:3]):
        say(f"kubeadm reset on {node.name}")
        node.run("kubeadm reset --force")
        node.power_off()
        cluster.first.succeeds_eventually(f"kubectl delete node {node.name} --ignore-not-found")
    works(cluster)


def kubeadm(cluster: Cluster) -> None:
    """init, join, an upgrade under writes, a restore, reset"""
    start_control_plane(cluster, ON_DAYMARK)
    upgrade(cluster)
    restore(cluster)
    reset(cluster)


def runs_stock_etcd(node: Node) -> None:
    node.succeeds_eventually("curl -fs http://127.0.0.1:2381/readyz")
    metrics = node.run("curl -fs http://127.0.0.1:2381/metrics")
    assert f'etcd_server_version{{server_version="{STOCK_ETCD_VERSION}.' in metrics, f"{node.name} runs another version"


@contextmanager
def counting_restarts(cluster: Cluster, label: str) -> Iterator[None]:
    """Only reports them, because on a busy machine any pause can outlast a controller's lease."""
    def processes() -> list[str]:
        return [found for name in ["kube-controller-manager", "kube-scheduler"] for found in on_all(cluster, f"pidof {name} || true")]

    eventually("all controllers run", lambda: all(processes()))
    before = processes()
    yield
    # This needs both controllers, so one that has lost its lease has exited by then.
    works(cluster)
    restarted = sum(old != new for old, new in zip(before, processes(), strict=True))
    say(f"{label}: {restarted} of {len(before)} controllers restarted")


def change_one_image_and_back(cluster: Cluster) -> None:
    say("one node gets Daymark's image, and then etcd's again")
    node = cluster.nodes[2]
    node.run(TO_DAYMARK)
    node.succeeds_eventually('test -e "/proc/$(pidof etcd)/root/usr/bin/daymark"; curl -fs http://127.0.0.1:2381/livez')
    assert node.attempt("curl -fs http://127.0.0.1:2381/readyz").returncode != 0
    node.run(given(IMAGE=STOCK_IMAGE) + CHANGE_IMAGE)
    runs_stock_etcd(node)
    works(cluster)


def migrate(cluster: Cluster) -> None:
    say("the preflight, and then all nodes get Daymark's image")
    # If the kubelet had replaced a Pod, its mirror Pod would have a new UID.
    unchanged = """pidof kube-apiserver; etcdctl member list
        kubectl -n kube-system get pod "etcd-$NAME" -o jsonpath={.metadata.uid}
        find /etc/kubernetes/manifests -type f -printf '%f %m\\n' | sort"""
    before = on_all(cluster, unchanged)
    with counting_restarts(cluster, "take-over"), under_writes(cluster, "take-over"):
        print(on_all(cluster, "exec 2>&1\n" + PREPARE)[0], flush=True)
        on_all(cluster, TO_DAYMARK)
        on_all(cluster, WAIT_FOR_DAYMARK)
    member = "pidof etcd; cat /etc/kubernetes/manifests/etcd.yaml"
    switched = on_all(cluster, member)
    on_all(cluster, TO_DAYMARK)
    configure(cluster, ON_DAYMARK)
    assert on_all(cluster, member) == switched, "repeating the step has changed something"
    after = on_all(cluster, unchanged)
    # An API server fails its liveness probe after about 70 s without a store, which includes gRPC's backoff. If it has
    # restarted, compare the member's log with StopContainer in containerd.log to see whether Daymark was late.
    assert after == before, f"API servers, members, Pods or the manifests' files have changed: {before}, {after}"


def remove_one_uid(cluster: Cluster) -> None:
    """The others keep theirs, so that the way back meets both kinds of manifest."""
    say("the first node's manifest loses its UID")
    member = cluster.run("pidof etcd")
    with counting_restarts(cluster, "without-uid"), under_writes(cluster, "without-uid"):
        cluster.run(CONNECTION + given(NAME=cluster.first.name) + REMOVE_UID)
        assert cluster.run("pidof etcd") != member, "the step has not waited for the restart"


def go_back(cluster: Cluster) -> None:
    say("back to etcd")
    save, restore_for_etcd = blocks("kubernetes", "Go back to etcd")
    earlier_writes = "kubectl get configmaps -l '!back' -o json"
    before = cluster.run(earlier_writes)
    configure(cluster, ON_ETCD)
    with under_writes(cluster, "back", DEADLINE_SECONDS):
        on_all(cluster, STOP_API_SERVER)
        cluster.run(CONNECTION + save)
        copy_backups(cluster)
        for step in [STOP_STORE, given(IMAGE=STOCK_IMAGE) + restore_for_etcd, START]:
            on_all(cluster, step)
    works(cluster)
    runs_image(cluster, STOCK_IMAGE)
    for node in cluster.nodes[:3]:
        runs_stock_etcd(node)
    assert cluster.run(earlier_writes) == before, "going back has lost or changed earlier writes"


def take_over(cluster: Cluster) -> None:
    """three nodes on etcd 3.6 get Daymark's image under writes; a rollback, and the way back"""
    start_control_plane(cluster, ON_ETCD)
    change_one_image_and_back(cluster)
    migrate(cluster)
    remove_one_uid(cluster)
    go_back(cluster)


def take_over_alone(cluster: Cluster) -> None:
    """a single node on etcd 3.6 gets Daymark's image under writes, and then an upgrade"""
    cluster.init(ON_ETCD)
    works(cluster)
    migrate(cluster)
    # Nothing serves while the kubelet replaces the only member's Pod.
    upgrade(cluster, DEADLINE_SECONDS)
    assert "uid:" not in cluster.run("cat /etc/kubernetes/manifests/etcd.yaml"), "the upgrade has kept the UID"
    works(cluster)
