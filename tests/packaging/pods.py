"""A stand-in for Kubernetes, just enough for the chart: a pod is the image's files, read-only, with its volumes, user and
variables, in a network namespace with a new address. One hosts file stands for DNS."""
import itertools
import os
import re
import signal
import subprocess
import threading
import urllib.request
from pathlib import Path
from typing import Any

from sandbox import (
    WORK,
    add_kernel_files,
    bind,
    enter,
    run,
    start_container,
    stop,
    unpack_image,
)

Manifest = dict[str, Any]
HOSTS, VOLUMES, SECRETS = WORK / "hosts", WORK / "volumes", WORK / "secrets"
# The variables in secrets, by the name of the secret.
SECRET_VARIABLES: dict[str, dict[str, str]] = {}
IMAGE_ROOT, IMAGE = unpack_image()
numbers = itertools.count(2)
addresses = {"localhost": "127.0.0.1"}


def publish(host: str, address: str) -> None:
    addresses[host] = address
    # In place, because pods have this very file, and without a moment in which it is empty.
    with open(HOSTS, "r+") as file:
        file.write("".join(f"{address:<15} {host}\n" for host, address in addresses.items()))


def prepare_network() -> None:
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "add", "pods", "up", "type", "bridge")
    run("ip", "address", "add", "10.0.0.1/24", "dev", "pods")
    HOSTS.touch()
    bind(HOSTS, Path("/etc/hosts"))
    publish("localhost", "127.0.0.1")


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], text)


class Pod:
    def __init__(self, name: str, spec: Manifest, config_maps: dict[str, dict[str, str]], domain: str | None = None) -> None:
        number = next(numbers)
        self.name, self.address, network = name, f"10.0.0.{number}", f"pod{number}"
        self.domain = domain
        (self.container,) = spec["containers"]
        run("ip", "netns", "add", network)
        run("ip", "link", "add", network, "up", "master", "pods", "type", "veth", "peer", "name", "eth0", "netns", network)
        run("ip", "-n", network, "address", "add", f"{self.address}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            run("ip", "-n", network, "link", "set", device, "up")
        if domain:
            publish(f"{name}.{domain}", self.address)
        security = spec["securityContext"]
        user = f"{security['runAsUser']}:{security['runAsGroup']}"
        assert user == IMAGE["User"]
        root = self.mount(WORK / network, spec)

        def inside(variables: dict[str, str]) -> list[str | Path]:
            return ["nsenter", f"--net=/run/netns/{network}", *enter(root, user, variables, IMAGE["WorkingDir"])]

        def command(container: Manifest) -> list[str | Path]:
            variables = self.variables(container, config_maps)
            return [*inside(variables), *IMAGE["Entrypoint"], *(expand(each, variables) for each in container.get("args", []))]

        init_containers = spec.get("initContainers", [])
        for container in init_containers:
            # They run in the files of the main container, so they must not rely on a volume that they do not mount.
            mounted = tuple(mount["mountPath"] for mount in container["volumeMounts"])
            paths = [str(text).split("=")[-1] for text in command(container)]
            assert all(path.startswith(mounted) for path in paths if path.startswith(("/etc/", "/var/"))), paths
        self.inside = inside(self.variables(self.container, config_maps))
        self.log_start = self.log_path().stat().st_size if self.log_path().exists() else 0
        self.is_deleted, self.turn = threading.Event(), threading.Lock()
        self.is_initializing = bool(init_containers)
        containers = [*init_containers, self.container]
        self.process: subprocess.Popen[bytes] = start_container(name, command(containers[0]))

        def kubelet() -> None:
            """Repeats each init container until it succeeds."""
            while len(containers) > 1:
                if self.process.wait() == 0:
                    containers.pop(0)
                else:
                    self.is_deleted.wait(0.5)
                with self.turn:
                    if self.is_deleted.is_set():
                        return
                    self.process = start_container(name, command(containers[0]))
                    self.is_initializing = len(containers) > 1

        threading.Thread(target=kubelet, daemon=True).start()

    def log_path(self) -> Path:
        return WORK / f"{self.name}.log"

    def log(self) -> str:
        """What the containers of this pod have written, without that of earlier pods of the name."""
        return self.log_path().read_bytes()[self.log_start:].decode(errors="replace")

    def mount(self, root: Path, spec: Manifest) -> Path:
        run("cp", "-al", IMAGE_ROOT, root)
        bind(root, root)
        add_kernel_files(root)
        bind(HOSTS, root / "etc/hosts")
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in self.container["volumeMounts"]:
            volume = volumes[mount["name"]]
            if "secret" in volume:
                source = SECRETS / volume["secret"]["secretName"]
            else:
                source = VOLUMES / (f"{root.name}-{mount['name']}" if "emptyDir" in volume else volume["persistentVolumeClaim"]["claimName"])
                source.mkdir(parents=True, exist_ok=True)
                os.chown(source, 0, spec["securityContext"]["fsGroup"])
                source.chmod(0o2775)
            bind(source, root / mount["mountPath"][1:], mount.get("readOnly", False))
        run("mount", "-o", "remount,bind,ro", root)
        return root

    def variables(self, container: Manifest, config_maps: dict[str, dict[str, str]]) -> dict[str, str]:
        found = dict(pair.split("=", 1) for pair in IMAGE["Env"])
        for source in container.get("envFrom", []):
            if secret := source.get("secretRef"):
                assert secret.get("optional") or secret["name"] in SECRET_VARIABLES, secret
                found |= SECRET_VARIABLES.get(secret["name"], {})
            else:
                found |= config_maps[source["configMapRef"]["name"]]
        for variable in container.get("env", []):
            if reference := variable.get("valueFrom", {}).get("configMapKeyRef"):
                found[variable["name"]] = config_maps[reference["name"]][reference["key"]]
            elif "valueFrom" in variable:
                found[variable["name"]] = {"metadata.name": self.name}[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            else:
                found[variable["name"]] = expand(variable["value"], found)
        return found

    def get(self, port_name: str, path: str) -> str | None:
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == port_name)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.address}:{port}{path}", timeout=5) as answer:
                return answer.read().decode()
        except OSError:
            return None

    def passes(self, probe: str) -> bool:
        request = self.container[probe]["httpGet"]
        return self.get(request["port"], request["path"]) is not None

    def delete(self, number: int = signal.SIGTERM) -> None:
        with self.turn:
            self.is_deleted.set()
        if self.process.poll() is None:
            stop(self.process, number, may_fail=self.is_initializing)

    def kill(self) -> None:
        """Quicker for the last members of a cluster, which would try for seconds to hand leadership over."""
        self.delete(signal.SIGKILL)
