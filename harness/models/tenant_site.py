"""A fleet with TLS and authentication, for tenant_walk.py and split_export.py."""
import base64
import contextlib
import http.client
import json
import ssl
from collections.abc import Sequence
from typing import Any

from harness.fixtures.apiserver import Certificates, TlsMember, start_host
from harness.fixtures.members import Server

# The gateway identifies no user by a certificate.
INSPECTOR = {"name": "inspector", "password": "secret"}
FLAGS = ("--daymark-proxy-names=member", "--bcrypt-cost=4", "--auth-token-ttl=86400")


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def key_range(prefix: str) -> dict[str, str]:
    return {"key": encoded(prefix), "range_end": encoded(prefix[:-1] + chr(ord(prefix[-1]) + 1))}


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
        self.connection = http.client.HTTPSConnection("127.0.0.1", server.client, timeout=60, context=tls)
        self.headers = {"grpc-metadata-daymark-aware": "parts,remains"}

    def call(self, method: str, body: object, tenant: str = "") -> dict[str, Any]:
        self.connection.request("POST", f"/v3/{method}", json.dumps(body).encode(), {**self.headers, "daymark-tenant": tenant})
        response = self.connection.getresponse()
        document = json.load(response)
        assert response.status == http.HTTPStatus.OK, f"{method} in {tenant!r}: {document}"
        return document

    def put(self, key: str, value: str, tenant: str = "") -> int:
        return int(self.call("kv/put", {"key": encoded(key), "value": encoded(value)}, tenant)["header"]["revision"])

    def keys(self, prefix: str, tenant: str = "") -> dict[str, str]:
        pairs = self.call("kv/range", key_range(prefix), tenant).get("kvs", [])
        return {base64.b64decode(pair["key"]).decode(): base64.b64decode(pair.get("value", "")).decode() for pair in pairs}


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
            gateway.headers["authorization"] = gateway.call("auth/authenticate", INSPECTOR)["token"]
        for line in ("role add proxy", "role grant-permission proxy read /daymark/fleet/ --prefix", "user add member --no-password",
                     "user grant-role member proxy", *(f"fleet add-cell {it} --at {self.clusters[it].endpoints}" for it in ("c1", "c2"))):
            self.directory.daymark(*line.split())
        self.proxy = Proxy("proxy", program, certificates.directory, "p", certificates, [
            "--endpoints", self.directory.endpoints, "--cacert", certificates.cert("ca"), "--cert", certificates.cert("member"),
            "--key", certificates.key("member")])
        cleanup.callback(self.proxy.kill)
        self.proxy.start()
        self.client = Gateway(self.proxy, tls)
