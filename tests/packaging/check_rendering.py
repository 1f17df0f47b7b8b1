"""What the chart renders, without running it. tests/system/tests/packaging.rs starts this as `CHECK HELM CHART`."""
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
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
        # Without the caller's variables and files, Helm knows no cluster but the one that `flags` names.
        variables = {"PATH": os.environ["PATH"], "HOME": home}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False, timeout=600)
    if done.returncode != 0:
        raise Refused(done.stderr)
    return [each for each in yaml.load_all(done.stdout, yaml.CSafeLoader) if each]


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


class ApiServer(BaseHTTPRequestHandler):
    """A stand-in for Kubernetes' API, just enough for Helm's `lookup`."""

    objects: dict[str, Manifest] = {}  # noqa: RUF012

    def do_GET(self) -> None:
        found = self.objects.get(self.path.split("?")[0])
        body = json.dumps(found or {"kind": "Status", "apiVersion": "v1", "reason": "NotFound", "code": 404}).encode()
        self.send_response(200 if found else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


def discovery() -> dict[str, Manifest]:
    kinds = {"v1": ["Pod", "Service", "ConfigMap"], "apps/v1": ["StatefulSet"], "batch/v1": ["Job"],
             "policy/v1": ["PodDisruptionBudget"]}
    groups = [{"name": name.split("/")[0], "versions": [{"groupVersion": name, "version": "v1"}]}
              for name in kinds if name != "v1"]
    pages: dict[str, Manifest] = {"/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
                                  "/api": {"versions": ["v1"]}, "/apis": {"groups": groups}}
    for name, members in kinds.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]}
                     for kind in members]
        pages["/api/v1" if name == "v1" else f"/apis/{name}"] = {"groupVersion": name, "resources": resources}
    return pages


def run_members(states: str) -> None:
    """Serves a release with one member for each letter: ready, down, terminating or missing."""
    (live,) = of_kind(render(f"replicas={len(states)}"), "StatefulSet")
    live["status"] = {"readyReplicas": states.count("r")}
    ApiServer.objects = discovery() | {"/apis/apps/v1/namespaces/store/statefulsets/daymark": live}
    for index, state in enumerate(states):
        metadata = {"name": f"daymark-{index}", "deletionTimestamp": "2026-03-01T14:05:00Z" if state == "t" else None}
        conditions = [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": str(state in "rt")}]
        if state != "m":
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "status": {"conditions": conditions}}
            ApiServer.objects[f"/api/v1/namespaces/store/pods/daymark-{index}"] = pod


def an_upgrade_keeps_the_quorum() -> None:
    server = ThreadingHTTPServer(("127.0.0.1", 0), ApiServer)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    restart = "image.tag=next"
    cases = [
        # The members, the change, and the pods for which it is refused.
        ("rrr", restart, None),
        ("drr", restart, "daymark-0"),
        ("rmr", "settings.ETCD_LOG_LEVEL=debug", "daymark-1"),
        ("trr", restart, "daymark-0"),
        ("rdrdr", restart, "daymark-1 and daymark-3"),
        ("drr", f"{restart},acceptOutageInRevision=2", "daymark-0"),
        ("drr", f"{restart},acceptOutageInRevision=1", None),
        # The quorum stays, or is gone already. The last member is replaced first, which undoes a bad upgrade.
        ("drrrr", restart, None),
        ("rrd", restart, None),
        ("ddd", restart, None),
        ("r", restart, None),
        # The repairs of docs/guides/helm.md.
        ("drr", "clusterState=existing", None),
        ("drr", "replicas=4,clusterState=existing", None),
        ("drr", RESTORE, None),
    ]
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "kubeconfig")
        config.write_text(json.dumps({
            "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{server.server_port}"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}], "current-context": "test"}))
        flags = ["--kubeconfig", str(config), "--dry-run=server", "--is-upgrade", "--disable-openapi-validation"]
        for states, change, down in cases:
            run_members(states)
            try:
                render(f"replicas={len(states)},{change}", *flags)
                assert down is None, (states, change)
            except Refused as refusal:
                assert f"not ready: {down}. " in str(refusal), (states, change, refusal)


null_removes_a_value_or_is_refused()
jobs_reach_the_bucket_as_the_backup_does()
only_the_jobs_get_the_private_key()
proxies_change_nothing_else()
proxies_take_their_values()
proxies_have_a_certificate_of_their_own()
an_upgrade_keeps_the_quorum()
