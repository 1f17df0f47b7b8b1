"""The jobs of docs/guides/helm.md."""
import json
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import yaml

from harness import TOOLS
from harness.nodes.kube_cluster import SUITE_ADDRESS, Cluster, Manifest, eventually, say
from harness.nodes.kubeadm_scenarios import ON_DAYMARK, moment, wait_for_backup
from harness.nodes.manual_blocks import blocks, given
from harness.nodes.node_images import PAUSE, REGISTRY

UPGRADE = "helm upgrade daymark daymark-*.tgz --reuse-values --set"
NEW_CERTIFICATE = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
SIGNED = "-CA /run/ca.crt -CAkey /run/ca.key -addext basicConstraints=CA:FALSE -keyout /run/tls.key -out /run/tls.crt"
REPLACE, DELETE_NODE, SCALE = blocks("helm", "Add, remove or replace a member")
(RESTORE,) = blocks("helm", "Restore")


def start_nodes(cluster: Cluster, count: int) -> None:
    cluster.init(ON_DAYMARK)
    for node in cluster.nodes[1:count]:
        cluster.join(node)
    for node in cluster.nodes[:count]:
        cluster.add_volumes(node)


def ask(cluster: Cluster, command: str, pod: str = "daymark-0") -> str:
    return cluster.run(f"kubectl exec {pod} -- daymark {command}")


def ids(cluster: Cluster, role: str = "voter") -> dict[str, str]:
    members = json.loads(ask(cluster, "member list -w json"))["members"]
    return {each["name"]: each["id"] for each in members if each["role"] == role}


def settle(cluster: Cluster, name: str = "daymark") -> None:
    """Waits until the Pods of a StatefulSet are ready, and their names lead to them."""
    cluster.run(f"kubectl rollout status statefulset/{name} --timeout=10m")
    cluster.first.succeeds_eventually(f"kubectl exec {name}-0 -- daymark health --cluster")


def holds(cluster: Cluster, value: str, count: int = 3) -> None:
    """All voters are one cluster, which has this greeting."""
    settle(cluster)
    assert len(ids(cluster)) == count
    mark = str(time.time())
    ask(cluster, f"put greeting-mark {mark}")
    for index in range(count):
        assert ask(cluster, "get greeting --prefix --print-value-only", f"daymark-{index}").split() == [value, mark]


def service_address(cluster: Cluster, name: str) -> str:
    return cluster.run(f"kubectl get service {name} -o jsonpath={{.spec.clusterIP}}")


@contextmanager
def no_connection_is_refused(cluster: Cluster, service: str) -> Iterator[None]:
    address = service_address(cluster, service)
    is_over = threading.Event()

    def connect() -> int:
        count = 0
        while not is_over.wait(0.02):
            socket.create_connection((address, 2379), timeout=30).close()
            count += 1
        return count

    with ThreadPoolExecutor() as threads:
        connecting = threads.submit(connect)
        try:
            yield
        finally:
            is_over.set()
        say(f"the service {service} accepted all of {connecting.result()} connections")


def install_with_certificates(cluster: Cluster, install: str) -> None:
    """Does the work of cert-manager, with one CA for all releases."""
    cluster.define("cert-manager.io", "Certificate")
    cluster.run(f"{NEW_CERTIFICATE} -subj /CN=ca -keyout /run/ca.key -out /run/ca.crt")
    cluster.run(install)
    for certificate in json.loads(cluster.run("kubectl get certificates -o json"))["items"]:
        spec = certificate["spec"]
        usages = ",".join(usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth"))
        names = ",".join(f"DNS:{name}" for name in spec.get("dnsNames", []))
        subject = f"-subj / -addext 'subjectAltName=critical,{names}'" if names else f"-subj /CN={spec['commonName']}"
        cluster.run(f"{NEW_CERTIFICATE} {SIGNED} {subject} -addext extendedKeyUsage={usages}\n"
                    f"kubectl create secret generic {spec['secretName']} --from-file=/run/{{ca.crt,tls.crt,tls.key}}\n"
                    f"cat /run/tls.{{crt,key}} >/run/{spec['secretName']}.pem")


@contextmanager
def bucket(cluster: Cluster) -> Iterator[None]:
    """s3://backups, and its secret."""
    data = cluster.work / "buckets"
    (data / "backups").mkdir(parents=True)
    address = f"{SUITE_ADDRESS}:9000"
    variables = {"HOME": str(cluster.work), "MINIO_ROOT_USER": "tester", "MINIO_ROOT_PASSWORD": "password",
                 "MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    cluster.apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket-keys"}, "stringData": {
        "AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": "password", "AWS_ENDPOINT_URL": f"http://{address}"}})
    with subprocess.Popen([TOOLS / "minio-2025.01.20/bin/minio", "server", "--quiet", "--address", address, data], env=variables) as store:
        try:
            yield
        finally:
            store.kill()


def make_a_mistake(cluster: Cluster) -> str:
    """Returns a time before it, which the backup covers."""
    metrics = "$(kubectl get pods -l app.kubernetes.io/component=backup -o jsonpath={.items[0].status.podIP}):2381"
    wait_for_backup(cluster, metrics)
    before = moment()
    ask(cluster, "put greeting wrong")
    wait_for_backup(cluster, metrics)
    return before


def install_and_upgrade(cluster: Cluster) -> None:
    (install,) = blocks("helm", "Helm chart")
    (upgrade,) = blocks("helm", "Upgrade")
    say("install")
    cluster.run(install)
    settle(cluster)
    ask(cluster, "put greeting hello")
    before = ids(cluster)
    say("rolling upgrade")
    with no_connection_is_refused(cluster, "daymark"):
        cluster.run(upgrade)
    holds(cluster, "hello")
    assert ids(cluster) == before


def scale(cluster: Cluster) -> None:
    say("scale down and up, and roll that back")
    cluster.run(given(VOTERS=1) + SCALE)
    holds(cluster, "hello", 1)
    cluster.run("kubectl delete pvc data-daymark-{1,2}")
    cluster.run(given(VOTERS=3) + SCALE)
    holds(cluster, "hello")
    revision = json.loads(cluster.run("helm status daymark -o json"))["version"]

    say("changes that would lose the quorum are refused")
    cluster.run("kubectl cordon n1 n2 n3; kubectl delete pod daymark-1")
    assert "not ready: daymark-1" in cluster.first.attempt(f"{UPGRADE} settings.ETCD_LOG_LEVEL=debug").stderr
    # Only the job may be scheduled.
    cluster.run("kubectl uncordon $(kubectl get pod daymark-0 -o jsonpath={.spec.nodeName})")
    assert cluster.first.attempt(given(VOTERS=2) + SCALE).returncode != 0
    assert "daymark-1 is unhealthy" in cluster.run("kubectl logs job/daymark-scale-down")
    cluster.run("kubectl uncordon n1 n2 n3")
    holds(cluster, "hello")
    cluster.run(f"helm rollback daymark {revision - 1}")
    holds(cluster, "hello", 1)


def chart(cluster: Cluster) -> None:
    """install, a rolling upgrade beside new connections, scaling, a rollback"""
    start_nodes(cluster, 3)
    install_and_upgrade(cluster)
    scale(cluster)


def install_with_tls(cluster: Cluster) -> None:
    say("install with TLS and a bucket")
    (install,) = blocks("helm", "Configuration")
    install_with_certificates(cluster, install)
    cluster.run(f"{UPGRADE} backup.every=2s")
    settle(cluster)
    ask(cluster, "put greeting hello")
    # A client cannot pose as a member. Only a refused handshake ends with an alert.
    peer_url = "https://$(kubectl get pod daymark-0 -o jsonpath={.status.podIP}):2380"
    for role in ["client", "member"]:
        said = cluster.first.attempt(f"curl --insecure --cert /run/daymark-{role}-tls.pem {peer_url}").stderr
        assert ("alert" in said) == (role == "client"), said


def scale_replicas(cluster: Cluster) -> None:
    say("read replicas")
    (add,) = blocks("helm", "Replicas")
    cluster.run(add)
    settle(cluster, "daymark-read")
    before = ids(cluster, "replica")
    cluster.run("kubectl delete pod daymark-read-0 --wait=false\n" + given(POD="daymark-read-1") + REPLACE)
    settle(cluster, "daymark-read")
    assert dict(ids(cluster, "replica").items() - before.items()).keys() == {"daymark-read-1"}
    assert "hello" in cluster.run("kubectl exec daymark-0 -- daymark get greeting --endpoints=https://daymark-read:2379")
    for count in [1, 0]:
        cluster.run(f"{UPGRADE} readReplicas.count={count}")
        assert list(ids(cluster, "replica")) == ["daymark-read-0"][:count]


def lose_a_node(cluster: Cluster) -> None:
    say("a node is lost")
    _, _, lost, spare = cluster.nodes
    before = ids(cluster)
    pod = cluster.run(f"kubectl get pods -l app.kubernetes.io/component=member --field-selector spec.nodeName={lost.name} "
                      "-o jsonpath={.items[0].metadata.name}")
    lost.power_off()
    cluster.join(spare)
    cluster.add_volumes(spare)
    cluster.run(given(NODE=lost.name, POD=pod) + DELETE_NODE + REPLACE)
    holds(cluster, "hello")
    assert dict(ids(cluster).items() - before.items()).keys() == {pod}


def lose_the_majority(cluster: Cluster) -> None:
    say("two of three volumes are lost")
    (recover,) = blocks("helm", "Disaster recovery")
    cluster.run("kubectl delete pvc/data-daymark-{0,1} pod/daymark-{0,1}")
    eventually("the advice", lambda: "recovery.pod" in cluster.first.attempt("kubectl logs daymark-0 -c join").stdout)
    cluster.run(recover)
    holds(cluster, "hello")
    recovered = ids(cluster)
    say("all members restart, with the values of the recovery still set")
    with no_connection_is_refused(cluster, "daymark"):
        cluster.run(blocks("helm", "Upgrade")[0])
    holds(cluster, "hello")
    assert ids(cluster) == recovered


def restore_from_the_bucket(cluster: Cluster) -> None:
    say("point-in-time recovery")
    cluster.run(given(TIME=make_a_mistake(cluster)) + RESTORE)
    holds(cluster, "hello")


def chart_disasters(cluster: Cluster) -> None:
    """with TLS: read replicas, a lost node, a lost majority, a restore from a bucket"""
    start_nodes(cluster, 3)
    with bucket(cluster):
        install_with_tls(cluster)
        scale_replicas(cluster)
        lose_a_node(cluster)
        lose_the_majority(cluster)
        restore_from_the_bucket(cluster)


def serve_a_tenant_through_proxies(cluster: Cluster) -> None:
    say("a directory with proxies, and a cell")
    (install,) = blocks("helm", "Proxies of a fleet")
    install_with_certificates(cluster, install)
    for release in ["daymark", "daymark-c1"]:
        settle(cluster, release)
        for command in ["user add root --no-password", "user grant-role root root", "auth enable"]:
            ask(cluster, command, f"{release}-0")
    cell = ",".join(f"https://daymark-c1-{index}.daymark-c1-members.default.svc.cluster.local:2379" for index in range(3))
    for command in ["user add fleet-proxy --no-password", "role add routes", "role grant-permission routes read /daymark/fleet/ --prefix",
                    "user grant-role fleet-proxy routes", f"fleet add-cell c1 --at {cell}",
                    "tenant create blue --fleet --client-name blue-apiserver"]:
        ask(cluster, command)
    rolled_out = "kubectl rollout status deployment/daymark-proxy --timeout=10m"
    cluster.run(rolled_out)
    # The new Pods have to read the directory as that user.
    with no_connection_is_refused(cluster, "daymark-proxy"):
        cluster.run(f"{UPGRADE} 'proxy.args={{--max-request-bytes=10485760}}'; {rolled_out}")
    cluster.run(f"{NEW_CERTIFICATE} {SIGNED} -subj /CN=blue-apiserver")
    cluster.run(f"echo {service_address(cluster, 'daymark-proxy')} daymark-proxy >>/etc/hosts")
    blue = ("etcdctl --endpoints https://daymark-proxy:2379 --dial-timeout=60s --command-timeout=60s "
            "--cacert /run/ca.crt --cert /run/tls.crt --key /run/tls.key")
    cluster.run(f"{blue} put greeting hello")
    assert "hello" in ask(cluster, "get greeting --tenant=blue", "daymark-c1-0")
    assert "https://daymark-proxy.default.svc.cluster.local:2379" in cluster.run(f"{blue} member list")
    ask(cluster, "fleet status")


def chart_fleet(cluster: Cluster) -> None:
    """with TLS: a tenant behind proxies, and their rolling upgrade"""
    start_nodes(cluster, 3)
    serve_a_tenant_through_proxies(cluster)


def stage_members(cluster: Cluster, states: str, template: str) -> None:
    """Fills the namespace `states` with a Pod for each letter: ready, down, terminating or missing. None of them runs."""
    live = next(each for each in yaml.safe_load_all(cluster.run(template)) if each and each["kind"] == "StatefulSet")
    live["spec"]["replicas"] = 0
    live["metadata"]["namespace"] = states
    present = {f"daymark-{index}": state for index, state in enumerate(states) if state != "m"}
    pods: list[Manifest] = [
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": states, "finalizers": ["example.org/keep"]},
         "spec": {"schedulerName": "none", "containers": [{"name": "pause", "image": PAUSE}]}} for name in present]
    cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": states}},
                  {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": states}}, live, *pods)
    for name, state in present.items():
        status = json.dumps({"status": {"conditions": [{"type": "Ready", "status": str(state in "rt")}]}})
        cluster.run(f"kubectl -n {states} patch pod {name} --subresource=status -p '{status}'")
        if state == "t":
            cluster.run(f"kubectl -n {states} delete pod {name} --wait=false")


def an_upgrade_keeps_the_quorum(cluster: Cluster) -> None:
    say("which upgrades are refused")
    restart = "image.tag=next"
    # For each state of the members: the change, and the Pods for which it is refused.
    cases: dict[str, dict[str, str | None]] = {
        "drr": {restart: "daymark-0", f"{restart},acceptOutageInRevision=2": "daymark-0", f"{restart},acceptOutageInRevision=1": None,
                "clusterState=existing": None, "replicas=4,clusterState=existing": None,
                "clusterState=existing,restore.revision=5,storage.directory=restored": None},
        "rmr": {"settings.ETCD_LOG_LEVEL=debug": "daymark-1"},
        "trr": {restart: "daymark-0"},
        "rdrdr": {restart: "daymark-1 and daymark-3"},
        # The quorum stays, or is gone already. The last member is replaced first, which undoes a bad upgrade.
        **{states: {restart: None} for states in ["rrr", "drrrr", "rrd", "ddd", "r"]},
    }
    for states, changes in cases.items():
        template = f"helm template daymark daymark-*.tgz -n {states} --set image.repository=r,replicas={len(states)}"
        stage_members(cluster, states, template)
        for change, down in changes.items():
            done = cluster.first.attempt(f"{template},{change} --dry-run=server --is-upgrade --disable-openapi-validation")
            assert f"not ready: {down}. " in done.stderr if down else done.returncode == 0, (states, change, done.stderr)


def restore_from_a_volume(cluster: Cluster) -> None:
    say("a restore from a volume, with the log in a directory of its own")
    log = "'settings.ETCD_WAL_DIR=/var/lib/daymark/log-$(ETCD_NAME)'"
    cluster.run(f"helm install daymark daymark-*.tgz --set image.repository={REGISTRY}/daymark,antiAffinity=preferred,{log} "
                "--set 'nodeSelector.kubernetes\\.io/hostname=n1,backup.enabled=true,backup.every=2s'")
    settle(cluster)
    revision = json.loads(ask(cluster, "put greeting hello -w json"))["header"]["revision"]
    make_a_mistake(cluster)
    cluster.run(f"{UPGRADE} restore.revision={revision},storage.directory=restored,clusterState=existing,{log}-restored\n"
                f"kubectl wait --for=condition=complete job --all --timeout=10m; {UPGRADE} restore.revision=")
    holds(cluster, "hello")


def users_need_a_secret(cluster: Cluster) -> None:
    say("a member of a cluster with users is replaced")
    for command in ["user add root:secret", "user grant-role root root", "auth enable"]:
        ask(cluster, command)
    cluster.run(given(POD="daymark-2") + REPLACE)
    eventually("the reason", lambda: "the cluster has users" in cluster.first.attempt("kubectl logs daymark-2 -c join").stdout)
    cluster.run("kubectl create secret generic daymark-root --from-literal=ETCDCTL_USER=root:secret")
    cluster.first.succeeds_eventually("kubectl exec daymark-2 -- daymark get greeting --user=root:secret | grep hello")


def chart_on_one_node(cluster: Cluster) -> None:
    """which upgrades are refused, a restore from a volume, users"""
    start_nodes(cluster, 1)
    an_upgrade_keeps_the_quorum(cluster)
    restore_from_a_volume(cluster)
    users_need_a_secret(cluster)


def quotas(cluster: Cluster) -> dict[str, int]:
    return {each["name"]: each["settings"]["quota_bytes"] for each in json.loads(ask(cluster, "tenant list -w json"))["tenants"]}


def chart_tenants(cluster: Cluster) -> None:
    """on one node, with a root password: tenants from the values, a backup, a join, scaling down"""
    start_nodes(cluster, 1)
    (install,) = blocks("helm", "Authentication")
    tenants, upgrade = blocks("helm", "Tenants")
    say("install with a root password and two tenants")
    cluster.run("cat >tenants.yaml", tenants)
    cluster.run(given(PASSWORD="s3cret: $(POD)") + install.rstrip() +
                " -f tenants.yaml --set replicas=2,antiAffinity=preferred,backup.enabled=true,backup.every=2s")
    settle(cluster)
    assert quotas(cluster) == {"blue": 4 << 30, "green": 1 << 30}
    from_outside = f"daymark get greeting --endpoints={service_address(cluster, 'daymark')}:2379"
    cluster.first.succeeds_eventually(f"{from_outside} --user='root:s3cret: $(POD)'")
    assert "user name is empty" in cluster.first.attempt(from_outside).stderr
    ask(cluster, "put greeting hello --tenant=green")

    say("change a quota, and add a member")
    cluster.run("sed -i s/4GiB/8589934592/ tenants.yaml\n" + upgrade.rstrip() + " --set replicas=3")
    assert quotas(cluster) == {"blue": 8 << 30, "green": 1 << 30}
    settle(cluster)
    assert len(ids(cluster)) == 3
    make_a_mistake(cluster)

    say("remove an entry, and two members")
    cluster.run("helm get values daymark -o yaml >/run/values.yaml\n"
                "helm upgrade daymark daymark-*.tgz -f /run/values.yaml --set tenants.green=null,tenants.blue.quota_bytes=3GiB,replicas=1")
    assert "green" not in cluster.run("kubectl get configmap daymark-tenants -o jsonpath={.data}")
    assert quotas(cluster) == {"blue": 3 << 30, "green": 1 << 30}
    assert "hello" in ask(cluster, "get greeting --tenant=green")
    assert len(ids(cluster)) == 1
    assert "s3cret" not in cluster.run("helm get all daymark; kubectl logs daymark-0 --all-containers; kubectl logs deploy/daymark-backup")
