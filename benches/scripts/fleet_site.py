"""A fleet on loopback for fleet.py: a directory, cells and proxies."""
import contextlib
import json
import tempfile
from collections.abc import Sequence
from typing import Any

from apiserver import Certificates, start_host
from members import Cluster, Server, free_port


class Proxy(Server):
    """A proxy of the fleet whose directory is `directory`. With certificates, its clients need one, too."""

    def __init__(self, binary: str, root: str, name: str, directory: Cluster, certificates: Certificates | None) -> None:
        super().__init__("proxy", binary, root, name)
        self.metrics_port, keeper = free_port()
        self.keepers.append(keeper)
        self.flags = ["--endpoints", directory.endpoints, "--listen-metrics-urls", self.metrics_url()]
        if certificates:
            self.scheme = "https"
            self.flags += ["--cacert", certificates.cert("ca"), "--cert", certificates.cert("proxy"),
                           "--key", certificates.key("proxy"), "--cert-file", certificates.cert("member"),
                           "--key-file", certificates.key("member"), "--trusted-ca-file", certificates.cert("ca"),
                           "--client-cert-auth"]

    def metrics_url(self) -> str:
        return f"http://127.0.0.1:{self.metrics_port}"

    def command(self) -> list[str]:
        return [self.binary, "proxy", "--listen-client-urls", self.client_url(), *self.flags]


class Fleet:
    """A directory, and cells `c0`, `c1` and so on of so many members. A secure one has TLS and authentication."""

    def __init__(self, binary: str, cleanup: contextlib.ExitStack, cells: int, members: int = 1, is_secure: bool = False) -> None:
        self.binary, self.cleanup = binary, cleanup
        self.root = cleanup.enter_context(tempfile.TemporaryDirectory())
        self.certificates = Certificates(self.root) if is_secure else None
        self.directory = self.start_cluster("directory", 1)
        self.cells = [self.start_cluster(f"c{number}-", members) for number in range(cells)]
        for number, cell in enumerate(self.cells):
            self.run("fleet", "add-cell", f"c{number}", "--at", cell.endpoints, "--allow-unprotected")
        if self.certificates:
            self.certificates.issue_signed("proxy", "/CN=proxy")
            self.run("role", "add", "proxy")
            self.run("role", "grant-permission", "proxy", "read", "/daymark/fleet/", "--prefix")
            self.run("user", "add", "proxy", "--no-password")
            self.run("user", "grant-role", "proxy", "proxy")

    def start_cluster(self, name: str, size: int) -> Cluster:
        if self.certificates:
            return start_host(self.binary, name, size, self.certificates, self.cleanup, ["--daymark-proxy-names=proxy"])
        flags = ["--daymark-proxy-names=*"]
        return Cluster([Server("daymark", self.binary, self.root, f"{name}{number}", flags=flags) for number in range(size)], self.cleanup)

    def proxy(self, name: str = "proxy", flags: Sequence[str] = ()) -> Proxy:
        """A proxy that has not started yet."""
        proxy = Proxy(self.binary, self.root, name, self.directory, self.certificates)
        proxy.flags += flags
        self.cleanup.callback(proxy.kill)
        return proxy

    def run(self, *arguments: str) -> str:
        return self.directory.daymark(*arguments)

    def json(self, *arguments: str) -> dict[str, Any]:
        answer: dict[str, Any] = json.loads(self.run(*arguments, "-w", "json"))
        return answer
