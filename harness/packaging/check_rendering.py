"""What the chart renders, without running it. tests/system/tests/packaging.rs starts this as `CHECK HELM CHART`."""
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

Manifest = dict[str, Any]
HELM, CHART = sys.argv[1], Path(sys.argv[2])
BUCKET = "backup.enabled=true,backup.to=s3://bucket/prefix"
SECURE = "tls.enabled=true,tls.certManager.issuerRef.name=ca"
RESTORE = "clusterState=existing,restore.revision=5,storage.directory=restored"


class Refused(Exception):
    """Helm has failed, with this message."""


def render(values: str, *flags: str) -> list[Manifest]:
    command = [HELM, "template", "daymark", str(CHART), "-n", "store", "--set", f"image.repository=r,{values}", *flags]
    with tempfile.TemporaryDirectory() as home:
        # Without the caller's variables and files, Helm knows no cluster.
        variables = {"PATH": os.environ["PATH"], "HOME": home}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=600)
    if done.returncode != 0:
        raise Refused(done.stderr)
    manifests = [each for each in yaml.load_all(done.stdout, yaml.CSafeLoader) if each]
    for pod in (each["spec"]["template"]["spec"] for each in of_kind(manifests, "StatefulSet", "Deployment", "Job")):
        for container in pod["containers"] + pod.get("initContainers", []):
            names = [variable["name"] for variable in container.get("env") or []]
            assert len(names) == len(set(names)), f"server-side apply refuses a repeated variable: {names}"
    return manifests


def of_kind(manifests: list[Manifest], *kinds: str) -> list[Manifest]:
    return [each for each in manifests if each["kind"] in kinds]


def paths(values: Manifest, prefix: str = "") -> Iterator[str]:
    for key, value in values.items():
        yield prefix + key
        if isinstance(value, dict):
            yield from paths(value, f"{prefix}{key}.")


def null_removes_a_value_or_is_refused() -> None:
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    needed = {"image", "image.repository", "replicas", "clusterState", "clusterDomain", "antiAffinity", "tls",
              "tls.enabled", "storage", "storage.size", "storage.directory", "backup", "backup.every",
              "backup.fullEvery", "backup.keep", "backup.storage", "backup.storage.size"}
    for path in paths(defaults):
        try:
            manifests = render(f"backup.enabled=true,clusterState=existing,{path}=null")
        except Refused as refusal:
            assert path in needed and path.split(".")[-1] in str(refusal), (path, refusal)
            continue
        assert path not in needed, path
        assert [each["spec"]["replicas"] for each in of_kind(manifests, "StatefulSet")] == [3], path
        assert not of_kind(manifests, "Job") and "no value" not in json.dumps(manifests), path

    # Keys without a default, and a values file, in which `time:` is null.
    plain = render("backup.enabled=true")
    maps = ["settings", "podLabels", "podAnnotations", "nodeSelector", "tls.certManager.issuerRef"]
    assert render("backup.enabled=true," + ",".join(f"{name}.gone=null" for name in maps)) == plain
    with tempfile.NamedTemporaryFile("w") as file:
        print("restore:\n  time:\n  revision:", file=file, flush=True)
        assert render("backup.enabled=true", "--values", file.name) == plain
    job = of_kind(render(f"{RESTORE},restore.time=null"), "Job")[0]
    assert "--revision=5" in job["spec"]["template"]["spec"]["containers"][0]["args"]


def jobs_reach_the_bucket_as_the_backup_does() -> None:
    access = "podLabels.egress=s3,podAnnotations.mesh=on,backup.secret=keys,backup.caSecret=ca,serviceAccountName=role"
    pods = [each["spec"]["template"] for each in of_kind(render(f"{BUCKET},{RESTORE},{access}"), "Deployment", "Job")]
    assert len(pods) == 4
    for pod in pods:
        assert pod["metadata"]["labels"]["egress"] == "s3" and pod["metadata"]["annotations"] == {"mesh": "on"}
        (container,) = pod["spec"]["containers"]
        assert container["envFrom"] == [{"secretRef": {"name": "keys"}}] and pod["spec"]["serviceAccountName"] == "role"
        (bundle,) = (Path(each["value"]) for each in container["env"] if each["name"] == "AWS_CA_BUNDLE")
        (mount,) = (each for each in container["volumeMounts"] if Path(each["mountPath"]) == bundle.parent)
        (volume,) = (each for each in pod["spec"]["volumes"] if each["name"] == mount["name"])
        assert volume["secret"] == {"secretName": "ca", "items": [{"key": "ca.crt", "path": bundle.name}]}


def only_the_jobs_get_the_private_key() -> None:
    manifests = render(f"{BUCKET},{RESTORE},backup.secret=keys,restore.secret=private,restore.series=498aeb94")
    for each in of_kind(manifests, "Deployment", "Job"):
        (container,) = each["spec"]["template"]["spec"]["containers"]
        is_job = each["kind"] == "Job"
        assert [secret["secretRef"]["name"] for secret in container["envFrom"]] == ["keys", "private"][: 1 + is_job]
        assert ("--series=498aeb94" in container["args"]) == is_job


def proxies(values: str, *flags: str) -> Manifest:
    """Their deployment."""
    (deployment,) = of_kind(render(f"proxy.enabled=true,{values}", *flags), "Deployment")
    return deployment["spec"]


def proxies_change_nothing_else() -> None:
    without, manifests = render(SECURE), render(f"{SECURE},proxy.enabled=true")
    added = [each for each in manifests if each not in without]
    assert len(manifests) == len(without) + len(added) and "proxy" not in json.dumps(without)
    assert sorted(each["kind"] for each in added) == ["Certificate"] * 2 + ["Deployment", "PodDisruptionBudget", "Service"]
    deployment = proxies(SECURE)
    labels = deployment["template"]["metadata"]["labels"]
    for each in of_kind(manifests, "Service", "PodDisruptionBudget"):
        selector = each["spec"]["selector"]
        assert (selector.get("matchLabels", selector).items() <= labels.items()) == (each in added), each
    for change in ["replicas=5", "readReplicas.count=0", RESTORE]:
        assert proxies(f"{SECURE},{change}") == deployment, f"{change} would restart the proxies"


def proxies_take_their_values() -> None:
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())["proxy"]
    for path in set(paths(defaults, "proxy.")) - {"proxy.enabled"}:
        manifests = render(f"{SECURE},proxy.enabled=true,{path}=null")
        assert [each["spec"]["replicas"] for each in of_kind(manifests, "Deployment")] == [2], path
        assert not any(word in json.dumps(manifests) for word in ["no value", "<nil>", "null"]), path
    deployment = proxies("proxy.replicas=0,proxy.secret=login,proxy.args={--log-level=debug},nodeSelector.disk=fast,"
                         "proxy.nodeSelector.edge=near,proxy.advertiseClientUrls=http://store.example.org:2379")
    pod = deployment["template"]["spec"]
    (container,) = pod["containers"]
    assert deployment["replicas"] == 0 and pod["nodeSelector"] == {"edge": "near"}
    assert container["envFrom"] == [{"secretRef": {"name": "login"}}]
    assert {"--log-level=debug", "--advertise-client-urls=http://store.example.org:2379"} <= set(container["args"])
    for version, can_sleep in [("1.29.9", False), ("1.30.0-gke.1", True)]:
        (container,) = proxies("replicas=3", "--kube-version", version)["template"]["spec"]["containers"]
        assert ("lifecycle" in container) == can_sleep, version


def proxies_have_a_certificate_of_their_own() -> None:
    values = f"{SECURE},proxy.tls.clientSecret=own,proxy.tls.commonName=edge,proxy.tls.dnsNames={{*.example.org}}"
    manifests = render(f"proxy.enabled=true,backup.enabled=true,readReplicas.count=1,{values}")
    issued = {each["spec"]["secretName"]: each["spec"] for each in of_kind(manifests, "Certificate")}
    assert issued["own"]["commonName"] == "edge" and "*.example.org" in issued["daymark-proxy-server-tls"]["dnsNames"]
    for each in of_kind(manifests, "StatefulSet", "Deployment", "Job"):
        secrets = {volume["secret"]["secretName"] for volume in each["spec"]["template"]["spec"]["volumes"] if "secret" in volume}
        assert secrets == {"own", "daymark-proxy-server-tls"} if each["metadata"]["name"] == "daymark-proxy" else "own" not in secrets
    for wrong in ["clientSecret=daymark-client-tls", "clientSecret=daymark-member-tls", "commonName=root", "commonName=*", "enabled=true"]:
        try:
            proxies(f"{SECURE},proxy.tls.{wrong}")
        except Refused as refusal:
            assert wrong.split("=")[0] in str(refusal), (wrong, refusal)
        else:
            raise AssertionError(wrong)


def wrong_values_are_refused() -> None:
    cases = [("image.repository=", "image.repository"), ("clusterState=old", "clusterState"), ("tls.enable=true", "enable"),
             ("tls.certManager.issuerRef.name=ca", "tls.enabled"), ("restore.revision=5", "clusterState=existing"),
             ("restore.time=2026-03-01T14:05Z", "clusterState=existing"), ("recovery.pod=daymark-2", "recovery.id"),
             ("recovery.pod=daymark-3,recovery.id=1", "pod of a voter"), ("recovery.pod=mark-2,recovery.id=1", "pod of a voter"),
             ("auth.rootPassword=x", "rootPassword"), ("tenants.blue.quota=1", "quota"), ("tenants={blue}", "tenants"),
             ("settings.ETCD_FORCE_NEW_CLUSTER=true", "recovery.pod"), ("settings.ETCD_FORCE_NEW_CLUSTER=T", "recovery.pod")]
    for values, word in cases:
        try:
            render(values)
        except Refused as refusal:
            assert word in str(refusal), (values, refusal)
        else:
            raise AssertionError(values)
    render("settings.ETCD_FORCE_NEW_CLUSTER=false,settings.ETCD_DATA_DIR=/var/lib/daymark/other")


def voter_pod(values: str) -> Manifest:
    (voters,) = (each for each in of_kind(render(values), "StatefulSet") if each["metadata"]["name"] == "daymark")
    return voters["spec"]["template"]


def scaling_and_recovery_restart_no_voter() -> None:
    for change in ["replicas=1", "readReplicas.count=2", "recovery.pod=daymark-2,recovery.id=1"]:
        assert voter_pod(change) == voter_pod("replicas=3"), change
    assert not of_kind(render("replicas=1"), "PodDisruptionBudget")


def cells_notify_idle_watchers() -> None:
    cell = "settings.ETCD_DAYMARK_PROXY_NAMES=fleet-proxy"
    interval = "WATCH_PROGRESS_NOTIFY_INTERVAL"
    for values, expected in [("replicas=3", []), (cell, ["1m"]), (f"{cell},settings.ETCD_{interval}=5s", ["5s"]),
                             (f"{cell},settings.ETCD_EXPERIMENTAL_{interval}=5s", ["5s"])]:
        variables = voter_pod(values)["spec"]["containers"][0]["env"]
        assert [each["value"] for each in variables if interval in each["name"]] == expected, values


def a_restore_leaves_tenants_out() -> None:
    job = of_kind(render(f"{RESTORE},restore.withoutTenants={{blue,red}},restore.allowIncomplete=true"), "Job")[0]
    (container,) = job["spec"]["template"]["spec"]["containers"]
    assert {"--without-tenant=blue", "--without-tenant=red", "--allow-incomplete"} <= set(container["args"])


def all_clients_but_the_proxies_log_in_as_root() -> None:
    values = "auth.rootPasswordSecret=login,auth.rootPasswordKey=word,tenants.a.open=true,readReplicas.count=1,proxy.enabled=true"
    for transport in [SECURE, "tls.enabled=false"]:
        workloads = of_kind(render(f"{values},{BUCKET},{transport}", "--api-versions=batch/v1/Job"), "StatefulSet", "Deployment", "Job")
        assert len(workloads) == 7
        for pod in (each["spec"]["template"]["spec"] for each in workloads):
            for container in pod["containers"] + pod.get("initContainers", []):
                login = [each.get("value") or each["valueFrom"] for each in container["env"]
                         if each["name"] in ["ETCD_ROOT_PASSWORD", "ETCDCTL_USER"]]
                expected = [{"secretKeyRef": {"name": "login", "key": "word"}}, "root:$(ETCD_ROOT_PASSWORD)"]
                assert login == ([] if container["name"] == "proxy" else expected), container
                mounted = {mount["name"] for mount in container.get("volumeMounts", [])}
                assert mounted - {"data"} == mounted & {volume["name"] for volume in pod.get("volumes", [])}, container


def a_hook_applies_tenants_and_never_prunes() -> None:
    tenants = '--set-json=tenants={"blue": {"quota_bytes": 4294967296, "weight": null}, "plain": {}, "gone": null}'
    without = render("replicas=3")
    file, job = (each for each in render("replicas=3", tenants) if each not in without)
    assert json.loads(file["data"]["tenants.json"], parse_float=str) == {"tenants": {"blue": {"quota_bytes": 4294967296}, "plain": {}}}
    assert "--prune" not in json.dumps(job) and "--allow-unprotected" not in json.dumps(job)
    assert "--allow-unprotected" in json.dumps(render("allowUnprotectedTenants=true", tenants))
    assert render(RESTORE, tenants) == render(RESTORE)


def the_chart_passes_helm_lint() -> None:
    for values in ["replicas=1", f"{SECURE},backup.enabled=true,proxy.enabled=true,readReplicas.count=2", f"{BUCKET},{RESTORE}"]:
        subprocess.run([HELM, "lint", "--quiet", "--strict", CHART, "--set", f"image.repository=r,{values}"], check=True)


null_removes_a_value_or_is_refused()
jobs_reach_the_bucket_as_the_backup_does()
only_the_jobs_get_the_private_key()
proxies_change_nothing_else()
proxies_take_their_values()
proxies_have_a_certificate_of_their_own()
wrong_values_are_refused()
scaling_and_recovery_restart_no_voter()
cells_notify_idle_watchers()
a_restore_leaves_tenants_out()
all_clients_but_the_proxies_log_in_as_root()
a_hook_applies_tenants_and_never_prunes()
the_chart_passes_helm_lint()
