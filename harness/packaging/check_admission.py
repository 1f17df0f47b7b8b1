"""Installs each rendering of the chart into a real kube-apiserver with Helm, and submits each of its pods, also those of hooks.
The namespace has a ResourceQuota, later also a LimitRange, and the Pod Security level "restricted". Needs `tests/tools/install.sh api-server packaging`."""
import argparse
import contextlib
import json
import os
import re
import subprocess
import tempfile
from typing import Any

import yaml

from harness import ROOT, TOOLS
from harness.fixtures.apiserver import KUBE_APISERVER, ApiServer
from harness.fixtures.members import clean_up_at_sigterm, default_daymark
from harness.fixtures.tls import Certificates, TlsMember
from harness.fixtures.waiting import eventually

Manifest = dict[str, Any]
HELM = f"{TOOLS}/helm-4.2.0/bin/helm"
# 0.7.0, whose chart calls the container "member" if a setting replaces one of its variables.
RELEASED = "bef8fa54ddf23d2792e603a2c9196171d745fe53"
NAMESPACE = "/api/v1/namespaces/store"
VOTERS = "/apis/apps/v1/namespaces/store/statefulsets/daymark"
EQUAL = {"cpu": "1", "memory": "1Gi"}
RESOURCES = {"resources": {"limits": EQUAL, "requests": EQUAL}}
LIMITED = {"image": {"repository": "registry.example.org/daymark"}, **RESOURCES, "backup": RESOURCES, "proxy": RESOURCES}
EVERYTHING = "backup.enabled=true,proxy.enabled=true,readReplicas.count=2,tenants.blue.open=true"
SECURE = f"{EVERYTHING},tls.enabled=true,auth.rootPasswordSecret=login,backup.to=s3://bucket/prefix,backup.caSecret=ca"
RESTORE = "clusterState=existing,restore.revision=5,storage.directory=restored"
OWN = "readReplicas.resources.limits.cpu=2,readReplicas.resources.limits.memory=2Gi,hookResources.limits.cpu=1,hookResources.limits.memory=64Mi"
RENDERINGS = ["replicas=1", "antiAffinity=preferred,recovery.pod=daymark-2,recovery.id=1", EVERYTHING, f"{EVERYTHING},{RESTORE}",
              f"{SECURE},{RESTORE}", f"{SECURE},{OWN}", f"{EVERYTHING},hookResources.requests.cpu=20m",
              f"{EVERYTHING},hookResources.limits.cpu=null,hookResources.limits.memory=30Mi", f"{EVERYTHING},hookResources.requests.memory=2Gi",
              f"{SECURE},settings.ETCD_DAYMARK_PROXY_NAMES=fleet-proxy"]


class Kubernetes:
    """An API server without controllers."""

    def __init__(self, api: ApiServer, directory: str, chart: str) -> None:
        self.api, self.directory, self.chart = api, directory, chart
        files = api.certificates
        config = {"apiVersion": "v1", "kind": "Config", "current-context": "it",
                  "clusters": [{"name": "it", "cluster": {"server": f"https://{api.address()}", "certificate-authority": files.cert("ca")}}],
                  "users": [{"name": "it", "user": {"client-certificate": files.cert("client"), "client-key": files.key("client")}}],
                  "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": "store"}}]}
        self.variables = {"PATH": os.environ["PATH"], "HOME": directory, "KUBECONFIG": self.save("kubeconfig", config)}

    def save(self, name: str, content: object) -> str:
        path = os.path.join(self.directory, name)
        with open(path, "w", encoding="utf-8") as file:
            json.dump(content, file)
        return path

    def call(self, method: str, path: str, body: object = None) -> Manifest:
        """The object, or the `Status` of a refusal."""
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with contextlib.closing(self.api.connect()) as connection:
            connection.request(method, path, json.dumps(body) if body else None, {"Content-Type": content_type})
            response: Manifest = json.load(connection.getresponse())
            return response

    def must(self, method: str, path: str, body: object = None) -> Manifest:
        response = self.call(method, path, body)
        assert response["kind"] != "Status", response["message"]
        return response

    def restrict_namespace(self) -> None:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.must("POST", "/api/v1/namespaces", {"metadata": {"name": "store", "labels": labels}})
        self.must("POST", f"{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
        hard = {f"{kind}.{resource}": "100G" for kind in ("limits", "requests") for resource in ("cpu", "memory")}
        self.must("POST", f"{NAMESPACE}/resourcequotas", {"metadata": {"name": "team"}, "spec": {"hard": hard}})
        # A quota counts only once its controller has written this.
        self.must("PATCH", f"{NAMESPACE}/resourcequotas/team/status", {"status": {"hard": hard, "used": dict.fromkeys(hard, "0")}})

    def helm(self, *arguments: str) -> str:
        done = subprocess.run([HELM, *arguments], env=self.variables, capture_output=True, text=True, check=False, timeout=600)
        assert done.returncode == 0, f"helm {' '.join(arguments)}: {done.stderr}"
        return done.stdout

    def refusal(self, *arguments: str) -> str:
        done = subprocess.run([HELM, *arguments], env=self.variables, capture_output=True, text=True, check=False, timeout=600)
        assert done.returncode != 0, f"helm {' '.join(arguments)} has succeeded"
        return done.stderr

    def install_released(self, settings: dict[str, str]) -> None:
        """Installs or upgrades the release with the chart of 0.7.0. Later upgrades and rollbacks are client-side."""
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", RELEASED, "packaging/helm/daymark"])
        subprocess.run(["tar", "-x", "-C", self.directory], input=archive, check=True)
        self.helm("upgrade", "--install", "--no-hooks", "--server-side=false", "daymark", f"{self.directory}/packaging/helm/daymark",
                  "--set", SECURE, "--values", self.save("values.json", {**LIMITED, "settings": settings}))

    def upgrade_to(self, settings: dict[str, str]) -> list[str]:
        """The arguments of an upgrade to today's chart."""
        values = self.save("values.json", {**LIMITED, "settings": settings})
        return ["upgrade", "--install", "--no-hooks", "--server-side=false", "daymark", self.chart, "--set", SECURE, "--values", values]

    def environments(self) -> list[dict[str, str]]:
        return [expanded(variables) for variables in member_variables(self.workloads())]

    def workloads(self) -> list[Manifest]:
        return [each for kind in ("statefulsets", "deployments") for each in self.must("GET", f"/apis/apps/v1/namespaces/store/{kind}")["items"]]

    def install(self, values: str, more: Manifest) -> list[Manifest]:
        """Installs or upgrades the release. Returns its workloads as the API server has them, and its hooks, which do not run."""
        self.helm("upgrade", "--install", "--no-hooks", "--server-side=true", "daymark", self.chart, "--set", values,
                  "--values", self.save("values.json", more))
        hooks = [each for each in yaml.safe_load_all(self.helm("get", "hooks", "daymark")) if each]
        for hook in hooks:
            self.must("POST", "/apis/batch/v1/namespaces/store/jobs?dryRun=All&fieldValidation=Strict", hook)
        return self.workloads() + self.must("GET", "/apis/batch/v1/namespaces/store/jobs")["items"] + hooks

    def submit_pod(self, workload: Manifest) -> Manifest:
        """Does what the workload's controller would do, as a dry run."""
        template = workload["spec"]["template"]
        claims = [{"name": claim["metadata"]["name"], "persistentVolumeClaim": {"claimName": "any"}}
                  for claim in workload["spec"].get("volumeClaimTemplates", [])]
        spec = {**template["spec"], "volumes": [*template["spec"].get("volumes", []), *claims]}
        return self.call("POST", f"{NAMESPACE}/pods?dryRun=All", {"metadata": {**template["metadata"], "name": "pod"}, "spec": spec})


def expanded(variables: list[Manifest]) -> dict[str, str]:
    """The environment that a kubelet makes of a list of variables. Of two with the same name, the later one counts."""
    values = {"ETCD_INITIAL_CLUSTER": "the founders"}
    for variable in variables:
        value = variable.get("value") or json.dumps(variable.get("valueFrom"))
        values[variable["name"]] = re.sub(r"\$\$|\$\((\w+)\)", lambda found: values.get(found[1], found[0]), value)
    return {name: value for name, value in values.items() if not name.startswith("CHART_")}


def member_variables(workloads: list[Manifest]) -> list[list[Manifest]]:
    pods = [each["spec"]["template"]["spec"] for each in workloads if "volumeClaimTemplates" in each["spec"]]
    assert all(len(pod["containers"]) == 1 for pod in pods), [[each["name"] for each in pod["containers"]] for pod in pods]
    return [pod["containers"][0]["env"] for pod in pods]


def pods_without_limits_are_refused(kubernetes: Kubernetes) -> None:
    """Otherwise the other checks would prove nothing."""
    workload = kubernetes.install("replicas=3", {"image": LIMITED["image"]})[0]
    eventually("the quota is enforced", lambda: "must specify limits" in kubernetes.submit_pod(workload).get("message", ""))
    kubernetes.helm("uninstall", "--no-hooks", "daymark")


def every_pod_is_admitted(kubernetes: Kubernetes) -> None:
    containers = set()
    bounds = {"type": "Container", "maxLimitRequestRatio": {"cpu": "4", "memory": "4"}}
    kubernetes.must("POST", f"{NAMESPACE}/limitranges", {"metadata": {"name": "team"}, "spec": {"limits": [bounds]}})
    for values in RENDERINGS:
        for workload in kubernetes.install(values, LIMITED):
            pod = kubernetes.submit_pod(workload)
            assert pod["kind"] == "Pod", f"{values}: {workload['metadata']['name']}: {pod['message']}"
            names = {each["name"] for each in pod["spec"]["containers"] + pod["spec"].get("initContainers", [])}
            assert "join" not in names or pod["status"]["qosClass"] == "Guaranteed", values
            containers |= names
        kubernetes.helm("uninstall", "--no-hooks", "daymark")
    assert containers == {"daymark", "join", "backup", "restore", "proxy", "tenants", "prune", "scale-down"}, containers


def a_setting_replaces_the_variable_of_its_name(kubernetes: Kubernetes) -> None:
    defaults = member_variables(kubernetes.install(SECURE, LIMITED))
    names = {each["name"] for variables in defaults for each in variables}
    extended = {name: f"$({name}),$$({name})" for name in names} | {"ETCD_DATA_DIR": "/var/lib/daymark/$(ETCD_NAME)"}
    for settings in [dict.fromkeys(names, "own"), extended, {"ETCD_NAME": "x-$(ETCD_NAME)", "ETCD_WAL_DIR": "/var/lib/daymark/$(ETCD_NAME)"}]:
        appended = [{"name": name, "value": value} for name, value in sorted(settings.items())]
        merged = member_variables(kubernetes.install(SECURE, {**LIMITED, "settings": settings}))
        for before, after in zip(defaults, merged, strict=True):
            assert expanded(after) == expanded(before + appended), (settings, after)
    assert member_variables(kubernetes.install(SECURE, LIMITED)) == defaults
    kubernetes.helm("uninstall", "--no-hooks", "daymark")


def join_looks_where_the_member_writes(kubernetes: Kubernetes) -> None:
    settings = {"ETCD_NAME": "x-$(ETCD_NAME)", "ETCD_DATA_DIR": "/data/$(ETCD_NAME)", "ETCD_WAL_DIR": "/wal/$(ETCD_NAME)"}
    pod = kubernetes.install("replicas=3", {**LIMITED, "settings": settings})[0]["spec"]["template"]["spec"]
    [join], member = pod["initContainers"], expanded(pod["containers"][0]["env"])
    flags = expanded(join["env"] + [dict(zip(("name", "value"), flag.split("=", 1))) for flag in join["args"]])
    assert (flags["--data-dir"], flags["--wal-dir"]) == (member["ETCD_DATA_DIR"], member["ETCD_WAL_DIR"]), join["args"]
    kubernetes.helm("uninstall", "--no-hooks", "daymark")
    assert "ETCD_DATA_DIR is empty" in kubernetes.refusal(*kubernetes.upgrade_to({"ETCD_DATA_DIR": ""}))


def a_restore_can_be_retried_in_another_directory(kubernetes: Kubernetes) -> None:
    for settings in [{"ETCD_DATA_DIR": "/a"}, {"ETCD_DATA_DIR": "/b"}, {"ETCD_DATA_DIR": "/b", "ETCD_WAL_DIR": "/c"}]:
        kubernetes.install(f"{EVERYTHING},{RESTORE}", {**LIMITED, "settings": settings})
    kubernetes.helm("uninstall", "--no-hooks", "daymark")


def variables_survive_client_side_upgrades_and_rollbacks(kubernetes: Kubernetes) -> None:
    kubernetes.helm(*kubernetes.upgrade_to({}))
    defaults = kubernetes.environments()
    kubernetes.helm("uninstall", "--no-hooks", "daymark")
    settings = {"ETCD_DATA_DIR": "/var/lib/daymark/$(ETCD_NAME)", "ETCD_PEER_CERT_ALLOWED_HOSTNAME": "peer.example.org"}
    # Each number is a revision to roll back to.
    histories: list[list[dict[str, str] | int]] = [[settings, 1], [{}, 1, 2], [settings, {}, 1, 3, 2]]
    for history in histories:
        kubernetes.install_released(settings)
        revisions = [kubernetes.environments()]
        assert [variables["ETCD_PEER_CERT_ALLOWED_HOSTNAME"] for variables in revisions[0]] == ["peer.example.org"] * 2
        for step in history:
            if isinstance(step, int):
                kubernetes.helm("rollback", "--no-hooks", "daymark", str(step))
                revisions.append(revisions[step - 1])
            else:
                kubernetes.helm(*kubernetes.upgrade_to(step))
                revisions.append(revisions[0] if step else defaults)
            assert kubernetes.environments() == revisions[-1], (history, step, kubernetes.environments())
        kubernetes.helm("uninstall", "--no-hooks", "daymark")


def a_failed_upgrade_leaves_no_second_container(kubernetes: Kubernetes) -> None:
    kubernetes.helm(*kubernetes.upgrade_to({}))
    before = kubernetes.environments()
    # Without controllers, no pod gets ready.
    kubernetes.refusal(*kubernetes.upgrade_to({"ETCD_LISTEN_CLIENT_URLS": "http://typo:2379"}), "--wait", "--timeout=2s")
    assert kubernetes.environments() != before
    kubernetes.helm(*kubernetes.upgrade_to({}))
    assert kubernetes.environments() == before
    kubernetes.helm("uninstall", "--no-hooks", "daymark")


def a_released_container_keeps_its_name(kubernetes: Kubernetes) -> None:
    for settings, name in [({}, "daymark"), ({"ETCD_DATA_DIR": "/var/lib/daymark/own"}, "member")]:
        kubernetes.install_released(settings)
        before = kubernetes.environments()
        kubernetes.helm(*kubernetes.upgrade_to(settings))
        assert kubernetes.environments() == before
        voters = kubernetes.must("GET", VOTERS)
        assert voters["spec"]["template"]["spec"]["containers"][0]["name"] == name
        kubernetes.helm("uninstall", "--no-hooks", "daymark")


def only_a_skipped_version_prevents_an_upgrade(kubernetes: Kubernetes) -> None:
    upgrade = kubernetes.upgrade_to({})
    kubernetes.helm(*upgrade)
    kubernetes.must("PATCH", VOTERS, {"metadata": {"labels": {"app.kubernetes.io/version": "0.6.0"}}})
    assert "first upgrade to the chart of 0.7.0" in kubernetes.refusal(*upgrade)
    kubernetes.must("PATCH", VOTERS, {"metadata": {"labels": {"app.kubernetes.io/version": "main"}}})
    kubernetes.helm(*upgrade)
    kubernetes.helm("uninstall", "--no-hooks", "daymark")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--daymark", metavar="FILE", default=default_daymark())
    parser.add_argument("--chart", metavar="DIRECTORY", default=str(ROOT / "packaging/helm/daymark"))
    options = parser.parse_args()
    clean_up_at_sigterm()
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as servers:
        certificates = Certificates(directory)
        member = TlsMember("daymark", options.daymark, directory, "m", certificates)
        api = ApiServer(KUBE_APISERVER, directory, [member], certificates)
        for server in (member, api):
            servers.callback(server.kill)
            server.start()
        kubernetes = Kubernetes(api, directory, options.chart)
        kubernetes.restrict_namespace()
        for check in (pods_without_limits_are_refused, every_pod_is_admitted, a_setting_replaces_the_variable_of_its_name,
                      join_looks_where_the_member_writes, a_restore_can_be_retried_in_another_directory,
                      variables_survive_client_side_upgrades_and_rollbacks, a_failed_upgrade_leaves_no_second_container,
                      a_released_container_keeps_its_name, only_a_skipped_version_prevents_an_upgrade):
            check(kubernetes)
            print(f"ok: {check.__name__}", flush=True)


if __name__ == "__main__":
    main()
