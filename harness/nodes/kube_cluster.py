"""Kubernetes nodes with kubeadm, kubelet, containerd, kube-proxy and CoreDNS, each in namespaces of its own.

Three safeguards protect the machine:

- No route leaves the nodes. Their bridge is in the suite's own network namespace, which has no other interface.
- Their cgroups lie below those of the caller, whose limits therefore hold for them.
- The kubelet cannot change the machine's sysctls; see boot.sh.
"""
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from harness import TOOLS
from harness.fixtures import waiting
from harness.nodes.node_images import KUBERNETES, KUBERNETES_VERSION, REGISTRY, REPOSITORY, STOCK_ETCD

Manifest = dict[str, Any]
DEADLINE_SECONDS = 600
NUMBERS = range(1, 5)
# The suite's own address on the bridge.
SUITE_ADDRESS = "10.77.0.254"
RUNTIME = TOOLS / "containerd-1.6/usr"
CONTROLLERS = ["cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "systemd"]
TOKEN = "abcdef.0123456789abcdef"
CERTIFICATE_KEY = "ab" * 32
VOLUMES_PER_NODE = 24
# There is no systemd. boot.sh runs the kubelet whenever its configuration exists.
SYSTEMCTL = """systemctl() {
    case $* in
    'stop kubelet') mv /var/lib/kubelet/config.{yaml,stopped}; kill "$(pidof kubelet)"; while pidof -q kubelet; do sleep 0.2; done ;;
    'start kubelet') mv /var/lib/kubelet/config.{stopped,yaml} ;;
    *) return 1 ;;
    esac
}
"""
# There is no registry either. A pull succeeds if the node has imported the image.
CRICTL = """crictl() { [ "$1" = pull ] && ctr -n k8s.io images list -q | grep -Fx "$2"; }
"""


def say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, flush=True)


def eventually(what: str, holds: Callable[[], object]) -> None:
    waiting.eventually(what, holds, DEADLINE_SECONDS, pause=2)


def ip(*commands: str, namespace: str | None = None) -> None:
    flags = ["-n", namespace] if namespace else []
    subprocess.run(["ip", *flags, "-batch", "-"], input="\n".join(commands), text=True, check=True)


def prepare_network() -> None:
    """Makes the bridge, from which the suite reaches nodes, Pods and Services."""
    assert os.getpid() == 1 and not subprocess.check_output(["ip", "route"]), "the suite needs namespaces of its own"
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    # Without an address of its own, a bridge changes it as nodes come and go.
    ip("link set lo up", "link add lan address 02:00:00:00:00:fe up type bridge", f"address add {SUITE_ADDRESS}/24 dev lan",
       "route add 10.96.0.0/16 via 10.77.0.1", *(f"route add 10.244.{each}.0/24 via 10.77.0.{each}" for each in NUMBERS))


def own_cgroups() -> list[Path]:
    """One for each of CONTROLLERS that has a hierarchy of its own in cgroups v1."""
    listed = re.findall(r"^\d+:(?:name=)?(\w+):/(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    return [Path("/sys/fs/cgroup", controller, path) for controller, path in listed if controller in CONTROLLERS]


def remove_cgroups(files: Path) -> None:
    """Those of all nodes of this run. The kernel refuses until their killed processes have ended."""
    groups = [group for parent in own_cgroups() for group in parent.glob(f"{files.name}-n*")]

    def are_removed() -> bool:
        for directory, _, _ in (found for group in groups for found in os.walk(group, topdown=False)):
            with contextlib.suppress(OSError):
                os.rmdir(directory)
        return not any(group.exists() for group in groups)

    eventually("the cgroups are removed", are_removed)


class Node:
    """The node nNUMBER at 10.77.0.NUMBER. Its files outlive its processes."""

    def __init__(self, work: Path, number: int) -> None:
        self.work = work
        self.files = work.parent
        self.number = number
        self.name = f"n{number}"
        self.address = f"10.77.0.{number}"
        self.directory = work / self.name
        path = [self.files / "release", KUBERNETES, RUNTIME / "bin", RUNTIME / "sbin", TOOLS / "helm-4.2.0/bin",
                STOCK_ETCD, TOOLS / "etcd-3.7", "/usr/sbin", "/usr/bin", "/sbin", "/bin"]
        self.variables = {"PATH": ":".join(map(str, path)), "HOME": "/run", "KUBECONFIG": str(work / "admin.conf")}

    def boot(self) -> None:
        ip(f"netns add {self.name}", f"link add {self.name} up master lan type veth peer eth0 netns {self.name}")
        ip("link set lo up", f"link set eth0 address 02:00:00:00:00:0{self.number} up",
           f"address add {self.address}/24 dev eth0", "route add default dev eth0",
           *(f"route add 10.244.{each}.0/24 via 10.77.0.{each}" for each in NUMBERS if each != self.number), namespace=self.name)
        groups = [parent / f"{self.files.name}-{self.name}" for parent in own_cgroups()]
        for group in groups:
            group.mkdir(exist_ok=True)
            for file in [*group.glob("cpuset.cpus"), *group.glob("cpuset.mems")]:
                file.write_text((group.parent / file.name).read_text())
            # By default, all processes of a node together would weigh as much as a single other one.
            for file in group.glob("cpu.shares"):
                file.write_text("4096")
        self.directory.mkdir(parents=True, exist_ok=True)
        booted = self.directory / "booted"
        booted.unlink(missing_ok=True)
        enter_groups = "".join(f"echo $$ >'{group}/cgroup.procs'; " for group in groups) + 'exec "$@"'
        command = ["sh", "-ec", enter_groups, "-", "ip", "netns", "exec", self.name,
                   "unshare", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "--kill-child", "--mount-proc",
                   str(Path(__file__).with_name("boot.sh")), str(self.number), str(self.work), str(RUNTIME / "lib/cni"), *CONTROLLERS]
        with open(self.directory / "boot.log", "w") as log:
            parent = subprocess.Popen(command, env=self.variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        eventually(f"{self.name} boots", lambda: booted.exists() or parent.poll() is not None)
        assert booted.exists(), (self.directory / "boot.log").read_text()
        (self.directory / "pid").write_text(Path(f"/proc/{parent.pid}/task/{parent.pid}/children").read_text())

    def is_up(self) -> bool:
        return (self.directory / "pid").exists()

    def pid(self) -> int:
        return int((self.directory / "pid").read_text())

    def power_off(self) -> None:
        """The link goes first, so that no peer sees its connections being closed."""
        ip(f"link delete {self.name}", f"netns delete {self.name}")
        os.kill(self.pid(), signal.SIGKILL)
        eventually(f"{self.name} is off", lambda: not Path(f"/proc/{self.pid()}").exists())
        (self.directory / "pid").unlink()

    def load_images(self, *kinds: str) -> None:
        """Leaves the node as if it had pulled these images, and Daymark's from the manual's registry."""
        for kind in [*kinds, "release"]:
            for file in (self.files / kind).glob("*.tar"):
                self.run(f"ctr -n k8s.io images import '{file}'")
        for name in re.findall(r"docker.io/library/(\S+)", self.run("ctr -n k8s.io images list -q")):
            self.tag(f"docker.io/library/{name}", f"{REGISTRY}/{name}")

    def tag(self, image: str, alias: str) -> None:
        self.run(f"ctr -n k8s.io images tag --force {image} {alias}")

    def attempt(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a script as the node's root, in the directory that has the chart."""
        command = ["nsenter", f"--target={self.pid()}", "--mount", "--net", "--uts", "--ipc", "--pid",
                   "env", f"--chdir={self.files / 'release'}", "bash", "-euo", "pipefail", "-c", SYSTEMCTL + CRICTL + script]
        return subprocess.run(command, env=self.variables, input=stdin, capture_output=True, text=True, check=False,
                              timeout=2 * DEADLINE_SECONDS)

    def run(self, script: str, stdin: str = "") -> str:
        done = self.attempt(script, stdin)
        assert done.returncode == 0, f"on {self.name}: {script}\nexit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def succeeds_eventually(self, script: str) -> None:
        eventually(script, lambda: self.attempt(script).returncode == 0)


class Cluster:
    """Nodes below the directory `work`. Commands run on the first node, unless a scenario names another."""

    def __init__(self, work: Path) -> None:
        self.work = work
        self.nodes = [Node(work, number) for number in NUMBERS]
        self.first = self.nodes[0]
        self.run = self.first.run

    def init(self, store: Manifest) -> None:
        """`store` is the part of kubeadm's ClusterConfiguration that names etcd's image."""
        say("kubeadm init")
        self.first.boot()
        self.first.load_images("node", "control-plane")
        kubeadm = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
        configuration = [
            # The preflight checks look for systemd and for the kernel's configuration.
            kubeadm | {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": self.first.address},
                       "skipPhases": ["preflight"], "bootstrapTokens": [{"token": TOKEN}],
                       "certificateKey": CERTIFICATE_KEY, "nodeRegistration": {"taints": []}},
            kubeadm | {"kind": "ClusterConfiguration", "kubernetesVersion": f"v{KUBERNETES_VERSION}",
                       "imageRepository": REPOSITORY, "controlPlaneEndpoint": f"{self.first.address}:6443",
                       "networking": {"serviceSubnet": "10.96.0.0/16"}, "dns": {"imageTag": "v1.8.4"},
                       "proxy": {"disabled": True}} | store,
            {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "cgroupDriver": "cgroupfs",
             "failSwapOn": False, "oomScoreAdj": 0, "imageGCHighThresholdPercent": 100,
             "evictionHard": {"nodefs.available": "0%"}},
        ]
        self.run("cat >/etc/kubeadm.yaml; kubeadm init --config /etc/kubeadm.yaml --upload-certs", yaml.dump_all(configuration))
        self.run('cp /etc/kubernetes/admin.conf "$KUBECONFIG.new"; mv "$KUBECONFIG.new" "$KUBECONFIG"')
        # There is no name server to forward to. Answers are cached, and can be stale.
        corefile = ".:53 {\nerrors\nhealth\nready\nkubernetes cluster.local in-addr.arpa {\nttl 30\n}\ncache 30\nreload\n}\n"
        self.run("kubectl -n kube-system patch configmap coredns --patch-file /dev/stdin", json.dumps({"data": {"Corefile": corefile}}))
        self.apply({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "kubernetes.io/no-provisioner",
                    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
                    "volumeBindingMode": "WaitForFirstConsumer"})
        self.first.succeeds_eventually("kubectl get serviceaccount default")

    def join(self, node: Node, is_control_plane: bool = False) -> None:
        say(f"kubeadm join on {node.name}")
        node.boot()
        node.load_images("node", *(["control-plane"] if is_control_plane else []))
        role = f"--control-plane --apiserver-advertise-address {node.address} --certificate-key {CERTIFICATE_KEY}"
        node.run(f"kubeadm join {self.first.address}:6443 --token {TOKEN} --discovery-token-unsafe-skip-ca-verification "
                 f"--skip-phases preflight {role if is_control_plane else ''}")
        self.run(f"kubectl wait --for=condition=Ready node/{node.name} --timeout={DEADLINE_SECONDS}s")

    def add_volumes(self, node: Node) -> None:
        """There is no provisioner. A claim gets an unused local volume on the node of its Pod."""
        names = [f"{node.name}-{index}" for index in range(VOLUMES_PER_NODE)]
        node.run("mkdir -p " + " ".join(f"/var/volumes/{name}" for name in names))
        on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node.name]}]}
        self.apply(*({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
                      "spec": {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local",
                               "local": {"path": f"/var/volumes/{name}"},
                               "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}}}} for name in names))

    def apply(self, *manifests: Manifest) -> None:
        self.run("kubectl apply --server-side --validate=false -f -", json.dumps({"apiVersion": "v1", "kind": "List", "items": manifests}))

    def define(self, group: str, kind: str) -> None:
        """A custom resource with any fields."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        self.apply({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{group}"},
                    "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                             "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}]}})
        self.first.succeeds_eventually(f"kubectl get {plural}.{group}")

    def power_off(self) -> None:
        for node in filter(Node.is_up, self.nodes):
            node.power_off()

    def remove(self) -> None:
        self.power_off()
        remove_cgroups(self.work.parent)
        shutil.rmtree(self.work)
