"""A fleet with TLS and authentication, for tenant_walk.py and split_export.py."""
import contextlib
import ssl
from collections.abc import Sequence
from typing import Any

from harness.fixtures.fleet import Fleet
from harness.fixtures.gateway import Failed, connect, decoded, encoded, exchange, prefix
from harness.fixtures.members import Server
from harness.fixtures.tls import Certificates

# The gateway identifies no user by a certificate.
INSPECTOR = {"name": "inspector", "password": "secret"}
FLAGS = ("--bcrypt-cost=4", "--auth-token-ttl=86400")


class Gateway:
    """Calls a member or a proxy in JSON."""

    def __init__(self, server: Server, tls: ssl.SSLContext) -> None:
        self.connection, self.token = connect(server, 60, tls), ""

    def call(self, method: str, body: object, tenant: str = "") -> dict[str, Any]:
        try:
            return exchange(self.connection, method, body, tenant, self.token, aware_of="parts,remains")
        except Failed as failure:
            raise AssertionError(f"{method} in {tenant!r}: {failure}") from failure

    def put(self, key: str, value: str, tenant: str = "") -> int:
        return int(self.call("kv/put", {"key": encoded(key), "value": encoded(value)}, tenant)["header"]["revision"])

    def keys(self, start: str, tenant: str = "") -> dict[str, str]:
        pairs = self.call("kv/range", prefix(start), tenant).get("kvs", [])
        return {decoded(pair["key"]): decoded(pair.get("value", "")) for pair in pairs}


class FleetSite:
    """A directory, the cells c1 and c2, a proxy, and `others` outside the fleet. Only c1 may have several members."""

    def __init__(self, program: str, certificates: Certificates, cleanup: contextlib.ExitStack, size: int = 1,
                 others: Sequence[str] = ()) -> None:
        fleet = Fleet(program, cleanup, cells=0, certificates=certificates, flags=FLAGS)
        self.program, self.directory = program, fleet.directory
        self.clusters = {"directory": fleet.directory, "c1": fleet.add_cell("c1", size), "c2": fleet.add_cell("c2", 1),
                         **{name: fleet.start_cluster(name, 1) for name in others}}
        certificates.issue("nameless", "/O=nameless")
        tls = certificates.client_context("nameless")
        self.gateways = {name: Gateway(cluster.members[-1], tls) for name, cluster in self.clusters.items()}
        for name, gateway in self.gateways.items():
            self.clusters[name].daymark("user", "add", ":".join(INSPECTOR.values()))
            self.clusters[name].daymark("user", "grant-role", INSPECTOR["name"], "root")
            gateway.token = gateway.call("auth/authenticate", INSPECTOR)["token"]
        self.proxy = fleet.proxy()
        self.proxy.start()
        self.client = Gateway(self.proxy, tls)
