"""What the chart renders founds a cluster and survives lost volumes, and the steps of docs/guides/helm.md scale and restore it."""
import json
import re
import shutil
import sys
from functools import partial
from pathlib import Path

import yaml
from pods import (
    SECRET_VARIABLES,
    SECRETS,
    VOLUMES,
    Manifest,
    Pod,
    prepare_network,
    publish,
)
from sandbox import (
    DEADLINE_SECONDS,
    WORK,
    attempt,
    eventually,
    released,
    run,
    succeeds_eventually,
)

HELM, CHART = sys.argv[3], released("daymark-*.tgz")
NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
LOG_APART = "settings.ETCD_WAL_DIR=/var/lib/daymark/log-$(ETCD_NAME)"
SECURE = ["tls.enabled=true", "tls.certManager.issuerRef.name=ca", "backup.enabled=true", "backup.every=1s", LOG_APART]


class Release:
    """The chart with some values."""

    def __init__(self, name: str, *values: str) -> None:
        settings = ",".join(["image.repository=registry.example.org/daymark", *values])
        run(HELM, "lint", "--strict", CHART, "--set", settings)
        self.manifests = [each for each in yaml.safe_load_all(run(HELM, "template", name, CHART, "-n", "store", "--set", settings)) if each]
        self.config_maps = {each["metadata"]["name"]: each["data"] for each in self.all("ConfigMap")}
        self.stateful_set, *self.replica_sets = sorted(self.all("StatefulSet"), key=lambda each: each["metadata"]["name"])
        self.domain = self.domain_of(self.stateful_set)

    def domain_of(self, stateful_set: Manifest) -> str:
        (headless,) = (each for each in self.all("Service") if each["metadata"]["name"] == stateful_set["spec"]["serviceName"])
        assert headless["spec"]["clusterIP"] == "None" and headless["spec"]["publishNotReadyAddresses"]
        assert headless["spec"]["selector"].items() <= stateful_set["spec"]["template"]["metadata"]["labels"].items()
        return f"{headless['metadata']['name']}.store.svc.cluster.local"

    def all(self, kind: str) -> list[Manifest]:
        return [each for each in self.manifests if each["kind"] == kind]

    def member(self, index: int, is_replica: bool = False) -> Pod:
        stateful_set = self.replica_sets[0] if is_replica else self.stateful_set
        name, spec = f"{stateful_set['metadata']['name']}-{index}", stateful_set["spec"]
        claims = [{"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": f"{claim['metadata']['name']}-{name}"}}
                  for claim in spec["volumeClaimTemplates"]]
        pod = spec["template"]["spec"]
        return Pod(name, pod | {"volumes": pod.get("volumes", []) + claims}, self.config_maps, self.domain_of(stateful_set))

    def members(self) -> list[Pod]:
        return ready([self.member(index) for index in range(self.stateful_set["spec"]["replicas"])])

    def pods(self, kind: str) -> list[Pod]:
        return [Pod(each["metadata"]["name"], each["spec"]["template"]["spec"], self.config_maps) for each in self.all(kind)]


def ready(pods: list[Pod]) -> list[Pod]:
    eventually("all pods are ready", lambda: all(pod.passes(f"{probe}Probe") for pod in pods for probe in ["startup", "liveness", "readiness"]))
    # A member is ready a moment before the cluster lists it as started. Only then does it serve clients.
    for pod in pods:
        succeeds_eventually(*pod.inside, "daymark", "health")
    return pods


def issue_certificates(release: Release) -> None:
    """Does the work of cert-manager, with one CA for all releases."""
    if not (WORK / "ca.crt").exists():
        run("openssl", "req", "-x509", *NEW_KEY, "-subj", "/CN=ca", "-keyout", WORK / "ca.key", "-out", WORK / "ca.crt")
    for spec in (certificate["spec"] for certificate in release.all("Certificate")):
        secret = SECRETS / spec["secretName"]
        secret.mkdir(parents=True)
        usages = [usage.replace(" auth", "Auth") for usage in spec["usages"] if usage.endswith(" auth")]
        extensions = ["basicConstraints=CA:FALSE", f"extendedKeyUsage={','.join(usages)}"]
        if "dnsNames" in spec:
            extensions.append("subjectAltName=critical," + ",".join(f"DNS:{name}" for name in spec["dnsNames"]))
        run("openssl", "req", "-x509", *NEW_KEY, "-subj", f"/CN={spec['commonName']}" if "commonName" in spec else "/",
            "-CA", WORK / "ca.crt", "-CAkey", WORK / "ca.key", "-keyout", secret / "tls.key", "-out", secret / "tls.crt",
            *(f"-addext={extension}" for extension in extensions))
        (secret / "tls.key").chmod(0o644)
        shutil.copy(WORK / "ca.crt", secret)


def etcdctl(release: Release, pod: Pod, *arguments: str) -> str:
    tls: list[str | Path] = []
    if release.all("Certificate"):
        secret = SECRETS / "daymark-client-tls"
        tls = ["--cacert", secret / "ca.crt", "--cert", secret / "tls.crt", "--key", secret / "tls.key"]
    endpoint = f"{'https' if tls else 'http'}://{pod.name}.{pod.domain}:2379"
    return run("etcdctl", "--endpoints", endpoint, "--dial-timeout=60s", "--command-timeout=60s", *tls, *arguments).strip()


def holds(release: Release, pods: list[Pod], value: str) -> None:
    for pod in pods:
        assert etcdctl(release, pod, "get", "greeting", "--print-value-only") == value, pod.name


def wrong_values_are_refused() -> None:
    for values, word in [("replicas=3", "image.repository"), ("image.repository=r,clusterState=old", "clusterState"),
                         ("image.repository=r,tls.enable=true", "enable"), ("image.repository=r,tls.certManager.issuerRef.name=ca", "tls.enabled"),
                         ("image.repository=r,restore.revision=5", "clusterState=existing"),
                         ("image.repository=r,restore.time=2026-03-01T14:05Z", "clusterState=existing")]:
        refused = attempt(HELM, "template", CHART, "--set", values)
        assert refused.returncode != 0 and word in refused.stderr, (values, refused.stderr)


def voters(pod: Pod, *flags: str) -> dict[str, str]:
    """The id of each voter, by its name."""
    members = json.loads(run(*pod.inside, "daymark", "member", "list", "-w", "json", *flags))["members"]
    return {member["name"]: member["id"] for member in members if member["role"] == "voter"}


def lose_volume(pod: Pod) -> None:
    pod.kill()
    shutil.rmtree(VOLUMES / f"data-{pod.name}")


def waits(pod: Pod, reason: str) -> None:
    """The pod gives this reason, and has neither started its member nor written to its volume."""
    eventually(f"{pod.name} says: {reason}", lambda: re.search(reason, pod.log()))
    assert pod.is_initializing and not any((VOLUMES / f"data-{pod.name}").iterdir()), pod.log()


def one_member_grows() -> None:
    alone = Release("plain", "replicas=1")
    assert not alone.all("PodDisruptionBudget")
    (first,) = alone.members()
    etcdctl(alone, first, "put", "greeting", "hello")
    grown = Release("plain", "replicas=3")
    assert grown.stateful_set["spec"]["template"] == alone.stateful_set["spec"]["template"], "scaling would restart members"
    # As after a kill between the last two steps of `member ensure`, the cluster knows one of the new pods already.
    added = run(*first.inside, "daymark", "member", "add", "plain-daymark-1", "--peer-urls", f"http://plain-daymark-1.{alone.domain}:2380")
    pods = ready([first, grown.member(1), grown.member(2)])
    holds(grown, pods, "hello")
    assert len(voters(first)) == 3 and voters(first)["plain-daymark-1"] in added
    users_need_a_secret(grown, pods)


def users_need_a_secret(release: Release, pods: list[Pod]) -> None:
    for command in ["user add root:secret", "auth enable"]:
        etcdctl(release, pods[0], *command.split())
    before = voters(pods[0], "--user=root:secret")
    lose_volume(pods[2])
    pods[2] = release.member(2)
    waits(pods[2], "the cluster has users")
    SECRET_VARIABLES["plain-daymark-root"] = {"ETCDCTL_USER": "root:secret"}
    after = voters(ready(pods)[0], "--user=root:secret")
    assert [after[name] == id for name, id in before.items()] == [True, True, False]
    for pod in pods:
        pod.kill()


def a_replica_has_the_last_copy() -> None:
    values = ["replicas=1", "readReplicas.count=1"]
    release = Release("last", *values)
    voter, replica = ready([release.member(0), release.member(0, is_replica=True)])
    lose_volume(voter)
    # After a restart without a leader, the replica serves no clients.
    replica.kill()
    replica = release.member(0, is_replica=True)
    eventually("the replica runs", partial(replica.passes, "livenessProbe"))
    voter = release.member(0)
    waits(voter, "last-daymark-read-0.* has data")
    for pod in [voter, replica]:
        pod.kill()
    voter = Release("last", *values, "clusterState=existing").member(0)
    waits(voter, "founds no cluster")
    voter.delete()


def found_with_a_late_pod(release: Release) -> list[Pod]:
    early = [release.member(2), release.member(1)]
    for pod in early:
        waits(pod, r"no data, but daymark-0 has not \([^;]*\)\. ")
    pods = ready([release.member(0), *reversed(early)])
    assert list(voters(pods[0])) == [pod.name for pod in pods]
    return pods


def one_founder_goes_ahead() -> None:
    """The others have to learn from a member without a quorum that it has no data, also after its restart."""
    release = Release("ahead", "replicas=2")
    # This one answers, but never goes ahead itself.
    second = Release("ahead", "replicas=2", "clusterState=existing").member(1)
    for _ in range(2):
        first = release.member(0)
        eventually("the first member runs", partial(first.passes, "livenessProbe"))
        first.kill()
        second.kill()
    for pod in ready([release.member(0), release.member(1)]):
        pod.kill()


def clients_cannot_pose_as_members(pod: Pod) -> None:
    def is_refused(secret: Path) -> bool:
        tls = ["--cacert", secret / "ca.crt", "--cert", secret / "tls.crt", "--key", secret / "tls.key"]
        # The port speaks no HTTP, so curl always fails. Only a refused handshake ends with an alert.
        return "alert" in attempt("curl", "--noproxy", "*", *map(str, tls), f"https://{pod.name}.{pod.domain}:2380").stderr

    assert is_refused(SECRETS / "daymark-client-tls") and not is_refused(SECRETS / "daymark-member-tls")


def lose_a_volume(release: Release, pods: list[Pod]) -> None:
    before = voters(pods[0])
    lose_volume(pods[0])
    pods[0] = release.member(0)
    holds(release, ready(pods), "hello")
    after = voters(pods[1])
    assert [after[name] == id for name, id in before.items()] == [False, True, True], (before, after)
    voted = re.compile(f"a new member has its vote.*{after['daymark-0']}")
    eventually("it votes", lambda: any(voted.search(pod.log()) for pod in pods))
    pods[1].delete()
    holds(release, [pods[0], pods[2]], "hello")

    lose_volume(pods[2])
    pods[2] = release.member(2)
    waits(pods[2], "no quorum.*daymark-1 is unhealthy")
    pods[1] = release.member(1)
    holds(release, ready(pods), "hello")
    assert voters(pods[0])["daymark-1"] == before["daymark-1"]


def a_quorum_is_not_enough() -> None:
    release = Release("five", "replicas=5")
    pods = release.members()
    before = voters(pods[0])
    pods[3].kill()
    lose_volume(pods[4])
    pods[4] = release.member(4)
    waits(pods[4], "only while all other voters are healthy, but five-daymark-3 is unhealthy")
    assert voters(pods[0]) == before
    pods[3] = release.member(3)
    # Each new pod continues where the last one was killed.
    eventually("the old member is removed", lambda: "Removed five-daymark-4" in pods[4].log())
    pods[4].kill()
    pods[4] = release.member(4)
    after = voters(ready(pods)[0])
    assert [after[name] == id for name, id in before.items()] == [True] * 4 + [False], (before, after)
    for pod in pods:
        pod.kill()


def lose_two_volumes(release: Release, pods: list[Pod]) -> None:
    """The two would be a quorum of a new cluster. The third is silent at first, and then restarts without a quorum."""
    pods[0].kill()
    for index in [1, 2]:
        lose_volume(pods[index])
    pods[1:] = [release.member(1), release.member(2)]
    for pod in pods[1:]:
        waits(pod, r"no data, but daymark-0 has not \([^;]*\)\. ")
    pods[0] = release.member(0)
    for pod in pods[1:]:
        waits(pod, "daymark-0 has data.*ETCD_FORCE_NEW_CLUSTER.*restore a backup")
    assert not pods[0].is_initializing


def scale_replicas(without: Release, pods: list[Pod]) -> None:
    def replicas() -> dict[str, str]:
        members = json.loads(run(*pods[0].inside, "daymark", "member", "list", "-w", "json"))["members"]
        return {member["name"]: member["id"] for member in members if member["role"] == "replica"}

    release = Release("daymark", *SECURE, "readReplicas.count=2")
    assert release.stateful_set["spec"] == without.stateful_set["spec"], "replicas would restart the voters"
    first, second = ready([release.member(index, is_replica=True) for index in range(2)])
    holds(release, [first, second], "hello")
    before = replicas()
    assert list(before) == ["daymark-read-0", "daymark-read-1"], before

    for pod in [first, second]:
        pod.kill()
    shutil.rmtree(VOLUMES / "data-daymark-read-1")
    first, second = ready([release.member(index, is_replica=True) for index in range(2)])
    holds(release, [first, second], "hello")
    assert [replicas()[name] == id for name, id in before.items()] == [True, False], "only one has lost its volume"

    for count, pod in [(1, second), (0, first)]:
        pod.kill()
        (prune,) = Release("daymark", *SECURE, f"readReplicas.count={count}").pods("Job")
        assert prune.process.wait(DEADLINE_SECONDS) == 0, (WORK / f"{prune.name}.log").read_text()
        assert list(replicas()) == list(before)[:count]


def back_up_and_restore(release: Release, pods: list[Pod]) -> None:
    revision = json.loads(etcdctl(release, pods[0], "put", "greeting", "right", "-w", "json"))["header"]["revision"]
    (backup,) = release.pods("Deployment")
    saved = re.compile(r"^daymark_backup_last_success_timestamp_seconds [1-9]", re.MULTILINE)
    eventually("a backup", lambda: saved.search(backup.get("metrics", "/metrics") or ""))
    etcdctl(release, pods[0], "put", "greeting", "wrong")
    values = [*SECURE, "storage.directory=restored", f"{LOG_APART}-restored", "clusterState=existing"]
    restoring = Release("daymark", *values, f"restore.revision={revision}")
    assert [each["spec"]["replicas"] for each in [restoring.stateful_set, *restoring.all("Deployment")]] == [0, 0]
    backup.delete()
    lose_two_volumes(release, pods)
    for pod in pods:
        pod.kill()
    for job in restoring.pods("Job"):
        assert job.process.wait(DEADLINE_SECONDS) == 0, (WORK / f"{job.name}.log").read_text()
    holds(release, Release("daymark", *values).members(), "right")


def a_proxy_serves_a_tenant_of_a_cell() -> None:
    common = ["replicas=1", "tls.enabled=true", "tls.certManager.issuerRef.name=ca"]
    fleet = Release("fleet", *common, "proxy.enabled=true")
    cell = Release("cell", *common, "settings.ETCD_DAYMARK_PROXY_NAMES=fleet-proxy")
    for release in [fleet, cell]:
        issue_certificates(release)
    (proxy,) = fleet.pods("Deployment")
    eventually("the proxy waits", lambda: "cannot read the fleet directory" in proxy.log())
    assert not proxy.passes("readinessProbe")
    directory, member = ready([fleet.member(0), cell.member(0)])
    eventually("the proxy is ready", lambda: all(proxy.passes(f"{probe}Probe") for probe in ["startup", "liveness", "readiness"]))
    for pod in [directory, member]:
        for command in ["user add root --no-password", "user grant-role root root", "auth enable"]:
            run(*pod.inside, "daymark", *command.split())
    for command in ["user add fleet-proxy --no-password", "role add routes", "role grant-permission routes read /daymark/fleet/ --prefix",
                    "user grant-role fleet-proxy routes", f"fleet add-cell c1 --at https://{member.name}.{member.domain}:2379",
                    "tenant create blue --fleet --client-name blue-apiserver"]:
        run(*directory.inside, "daymark", *command.split())

    # A new pod has to read the directory as that user.
    proxy.delete()
    (proxy,) = fleet.pods("Deployment")
    eventually("the new proxy is ready", partial(proxy.passes, "readinessProbe"))
    service = "fleet-daymark-proxy.store.svc.cluster.local"
    publish(service, proxy.address)
    run("openssl", "req", "-x509", *NEW_KEY, "-subj", "/CN=blue-apiserver", "-CA", WORK / "ca.crt", "-CAkey", WORK / "ca.key",
        "-addext=basicConstraints=CA:FALSE", "-keyout", WORK / "blue.key", "-out", WORK / "blue.crt")
    blue: list[str | Path] = ["etcdctl", "--endpoints", f"https://{service}:2379", "--dial-timeout=60s", "--command-timeout=60s",
                              "--cacert", WORK / "ca.crt", "--cert", WORK / "blue.crt", "--key", WORK / "blue.key"]
    run(*blue, "put", "greeting", "hello")
    assert "hello" in run(*member.inside, "daymark", "get", "greeting", "--tenant=blue")
    assert f"https://{service}:2379" in run(*blue, "member", "list")
    assert "daymark_proxy_tenants 1" in (proxy.get("metrics", "/metrics") or "")
    for pod in [proxy, directory, member]:
        pod.kill()


prepare_network()
wrong_values_are_refused()
one_member_grows()
one_founder_goes_ahead()
a_replica_has_the_last_copy()
a_quorum_is_not_enough()
a_proxy_serves_a_tenant_of_a_cell()
secure = Release("daymark", *SECURE)
issue_certificates(secure)
members = found_with_a_late_pod(secure)
etcdctl(secure, members[0], "put", "greeting", "hello")
holds(secure, members, "hello")
succeeds_eventually(*members[0].inside, "daymark", "status")
scale_replicas(secure, members)
clients_cannot_pose_as_members(members[0])
lose_a_volume(secure, members)
back_up_and_restore(secure, members)
