"""A fleet with TLS and authentication, for tenant_walk.py and split_export.py."""
import base64
import contextlib
import http.client
import json
import ssl
from collections.abc import Sequence
from typing import Any

from harness.fixtures.gateway import Failed, connect, decoded, encoded, exchange, prefix
from harness.fixtures.apiserver import Certificates, TlsMember, start_host
from harness.fixtures.members import Server

# The gateway identifies no user by a certificate.
INSPECTOR = {"name": "inspector", "password": "secret"}
FLAGS = ("--daymark-proxy-names=member", "--bcrypt-cost=4", "--auth-token-ttl=86400")


class EcCertificates(Certificates):
    """Their keys and handshakes cost far less than those of RSA."""

    def issue(self, name: str, subject: str, *flags: str) -> None:
        super().issue(name, subject, "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", *flags)


class Proxy(TlsMember):
    def command(self) -> list[str]:
        flags = [flag for flag in self.flags if not flag.startswith("--peer-")]
        return [self.binary, "proxy", "--listen-client-urls", self.client_url(), *flags]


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
        self.program = program
        self.clusters = {name: start_host(program, name, size if name == "c1" else 1, certificates, cleanup, FLAGS)
                         for name in ("directory", "c1", "c2", *others)}
        self.directory = self.clusters["directory"]
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(certificates.cert("ca"))
        certificates.issue_signed("nameless", "/O=nameless")
        tls.load_cert_chain(certificates.cert("nameless"), certificates.key("nameless"))
        self.gateways = {name: Gateway(cluster.members[-1], tls) for name, cluster in self.clusters.items()}
        for name, gateway in self.gateways.items():
            self.clusters[name].daymark("user", "add", ":".join(INSPECTOR.values()))
            self.clusters[name].daymark("user", "grant-role", INSPECTOR["name"], "root")
            gateway.token = gateway.call("auth/authenticate", INSPECTOR)["token"]
        for line in ("role add proxy", "role grant-permission proxy read /daymark/fleet/ --prefix", "user add member --no-password",
                     "user grant-role member proxy", *(f"fleet add-cell {it} --at {self.clusters[it].endpoints}" for it in ("c1", "c2"))):
            self.directory.daymark(*line.split())
        self.proxy = Proxy("proxy", program, certificates.directory, "p", certificates, [
            "--endpoints", self.directory.endpoints, "--cacert", certificates.cert("ca"), "--cert", certificates.cert("member"),
            "--key", certificates.key("member")])
        cleanup.callback(self.proxy.kill)
        self.proxy.start()
        self.client = Gateway(self.proxy, tls)
