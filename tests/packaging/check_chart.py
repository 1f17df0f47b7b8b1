"""What the chart renders founds a cluster, and the steps of docs/install.md scale it, replace a member and restore it."""
import json
import re
import shutil
import sys
from pathlib import Path

import yaml
from pods import SECRETS, VOLUMES, Manifest, Pod, prepare_network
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
SECURE = ["tls.enabled=true", "tls.certManager.issuerRef.name=ca", "backup.enabled=true", "backup.every=1s"]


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
    return pods


def issue_certificates(release: Release) -> None:
    """Does the work of cert-manager."""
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


def one_member_grows() -> None:
    alone = Release("plain", "replicas=1")
    assert not alone.all("PodDisruptionBudget")
    (first,) = alone.members()
    etcdctl(alone, first, "put", "greeting", "hello")
    grown = Release("plain", "replicas=2", "clusterState=existing")
    assert grown.stateful_set["spec"]["template"] == alone.stateful_set["spec"]["template"], "scaling would restart members"
    succeeds_eventually(*first.inside, "daymark", "member", "add", "plain-daymark-1", "--peer-urls", f"http://plain-daymark-1.{alone.domain}:2380")
    pods = ready([first, grown.member(1)])
    holds(grown, pods, "hello")
    for pod in pods:
        pod.kill()


def lose_a_pod_and_a_volume(release: Release, pods: list[Pod]) -> None:
    pods[1].delete()
    pods[1] = release.member(1)
    holds(release, ready(pods), "hello")

    pods[2].delete()
    shutil.rmtree(VOLUMES / "data-daymark-2")
    assert release.member(2).process.wait(DEADLINE_SECONDS) != 0, "a member without its data has started"
    succeeds_eventually(*pods[0].inside, "daymark", "member", "remove", "daymark-2")
    succeeds_eventually(*pods[0].inside, "daymark", "member", "add", "daymark-2", "--peer-urls", f"https://daymark-2.{release.domain}:2380")
    pods[2] = Release("daymark", *SECURE, "clusterState=existing").member(2)
    holds(release, ready(pods), "hello")


def scale_replicas(voters: Release, pods: list[Pod]) -> None:
    def replicas() -> dict[str, str]:
        members = json.loads(run(*pods[0].inside, "daymark", "member", "list", "-w", "json"))["members"]
        return {member["name"]: member["id"] for member in members if member["role"] == "replica"}

    release = Release("daymark", *SECURE, "readReplicas.count=2")
    assert release.stateful_set["spec"] == voters.stateful_set["spec"], "replicas would restart the voters"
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
    values = [*SECURE, "storage.directory=restored", "clusterState=existing"]
    restoring = Release("daymark", *values, f"restore.revision={revision}")
    assert [each["spec"]["replicas"] for each in [restoring.stateful_set, *restoring.all("Deployment")]] == [0, 0]
    backup.delete()
    for pod in pods:
        pod.kill()
    for job in restoring.pods("Job"):
        assert job.process.wait(DEADLINE_SECONDS) == 0, (WORK / f"{job.name}.log").read_text()
    holds(release, Release("daymark", *values).members(), "right")


prepare_network()
wrong_values_are_refused()
one_member_grows()
secure = Release("daymark", *SECURE)
issue_certificates(secure)
members = secure.members()
etcdctl(secure, members[0], "put", "greeting", "hello")
holds(secure, members, "hello")
succeeds_eventually(*members[0].inside, "daymark", "status")
scale_replicas(secure, members)
lose_a_pod_and_a_volume(secure, members)
back_up_and_restore(secure, members)
