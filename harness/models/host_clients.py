"""The clients of host_lives.py. They write, read and watch through the JSON gateway, and report what they have seen."""
import http.client
import itertools
import json
import ssl
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from harness.fixtures.gateway import EVERYTHING, Failed, connect, decoded, encoded, exchange, send
from harness.fixtures.members import Server

# Nothing is expected to take nearly this long, even on a busy machine.
WAIT_SECONDS_MAX = 60
# The certificate of the clients that name their tenant. It has no common name, or the gateway would refuse it.
GUEST = "guest"
# The key whose value tells the tenants apart, and the states of one tenant.
MARKER = "marker"
# The codes DeadlineExceeded, ResourceExhausted and Unavailable of gRPC.
PASSING_CODES = (4, 8, 14)

# The value and the revision of each key.
Keys = dict[str, tuple[str, int]]


def keys_of(pairs: list[dict[str, str]]) -> Keys:
    return {decoded(pair["key"]): (decoded(pair["value"]), int(pair["mod_revision"])) for pair in pairs}


class Door(NamedTuple):
    """A way into a cluster: the common name of a certificate, the name of a tenant, or both."""
    cluster: str
    client: str = GUEST
    tenant: str = ""

    def __str__(self) -> str:
        parts = [f"CN={self.client}"] * (self.client != GUEST) + [f"tenant {self.tenant}"] * bool(self.tenant)
        return f"{' with '.join(parts)} in {self.cluster}"


class Seen(NamedTuple):
    """An answered call. `marker` is the one that it has found, and `content` stands for the keys at its revision."""
    door: Door
    begun: float
    ended: float
    revision: int
    marker: str
    content: str
    written: str | None


class Refused(Exception):
    """A call has failed. A write may still have been made."""

    def __init__(self, text: str, may_pass: bool) -> None:
        super().__init__(text)
        self.may_pass = may_pass


class Gateway:
    """The connections of all clients to one cluster, for one thread at a time."""

    def __init__(self, cluster: str, member: Server, contexts: Mapping[str, ssl.SSLContext]) -> None:
        self.cluster, self.member, self.contexts = cluster, member, contexts
        self.connections = {client: self.connect(client) for client in contexts}
        self.token = ""
        self.unique = (f"{cluster}-{number}" for number in itertools.count())

    def another(self) -> Gateway:
        """For another thread, which writes no keys."""
        return Gateway(self.cluster, self.member, self.contexts)

    def connect(self, client: str) -> http.client.HTTPConnection:
        return connect(self.member, WAIT_SECONDS_MAX, self.contexts[client])

    def close(self) -> None:
        for connection in self.connections.values():
            connection.close()

    def call(self, door: Door, path: str, body: object) -> dict[str, Any]:
        try:
            return exchange(self.connections[door.client], path, body, door.tenant, self.token)
        except Failed as failure:
            text, cause = str(failure), failure.__cause__
            if cause:
                # No member is started again, so one that is gone stays so.
                raise Refused(text, may_pass=not isinstance(cause, ConnectionRefusedError)) from cause
            answer = json.loads(text) if text.startswith("{") else {"message": text}
            raise Refused(answer.get("message", ""), answer.get("code") in PASSING_CODES) from None

    def visit(self, door: Door, writes: bool, new_marker: str = "") -> Seen:
        """One transaction that reads the marker, may write a new key and a new marker, and counts the keys."""
        key = next(self.unique) if writes else None
        puts = [{"request_put": {"key": encoded(name), "value": encoded(value)}}
                for name, value in ((key, key), (MARKER, new_marker)) if name and value]
        steps = [{"request_range": {"key": encoded(MARKER)}}, *puts, {"request_range": {**EVERYTHING, "count_only": True}}]
        begun = time.monotonic()
        answer = self.call(door, "kv/txn", {"success": steps})
        first, last = (answer["responses"][place]["response_range"] for place in (0, -1))
        marker = keys_of(first.get("kvs", [])).get(MARKER, ("", 0))[0]
        content = f"{last.get('count', 0)} keys and the marker {new_marker or marker!r}"
        return Seen(door, begun, time.monotonic(), int(answer["header"]["revision"]), marker, content, key)

    def read_all(self, door: Door) -> tuple[Keys, int]:
        answer = self.call(door, "kv/range", EVERYTHING)
        return keys_of(answer.get("kvs", [])), int(answer["header"]["revision"])

    def disarm(self, door: Door) -> None:
        """What `etcdctl alarm disarm` does."""
        for alarm in self.call(door, "maintenance/alarm", {"action": "GET"}).get("alarms", []):
            self.call(door, "maintenance/alarm", {**alarm, "action": "DEACTIVATE"})


class Watcher:
    """A cache of all keys, as an API server keeps it. Its stream stays open while the host works. When that ends, it resumes
    after its last revision, and it lists again only if it is told that this is compacted."""

    def __init__(self, keys: Keys, revision: int) -> None:
        self.keys, self.revision = dict(keys), revision
        self.stream: tuple[http.client.HTTPConnection, http.client.HTTPResponse] | None = None

    def close(self) -> None:
        for part in self.stream or ():
            part.close()
        self.stream = None

    def catch_up(self, gateway: Gateway, door: Door, keys: Keys, revision: int) -> str | None:
        """Follows the tenant to its last write, which has left `keys` at `revision`. Returns what is wrong, if anything."""
        start, deadline = self.revision, time.monotonic() + WAIT_SECONDS_MAX
        while self.revision < revision:
            if time.monotonic() > deadline:
                return f"gets no event after revision {self.revision}, though the tenant is at {revision}"
            result = self.receive(gateway, door)
            if int(result.get("compact_revision", 0)):
                self.close()
                self.keys, self.revision = dict(keys), revision
                return None
            if not result or result.get("canceled"):
                self.close()
                time.sleep(0.002)
            events = [event["kv"] for event in result.get("events", [])]
            if events and int(events[0]["mod_revision"]) <= self.revision:
                return f"gets revision {events[0]['mod_revision']} after {self.revision}"
            self.keys.update(keys_of(events))
            self.revision = int(events[-1]["mod_revision"]) if events else self.revision
        if self.keys == keys:
            return None
        wrong = sorted({key for key, _ in self.keys.items() ^ keys.items()})
        return f"goes from revision {start} to {self.revision} without a new list, and at {revision} is wrong about {wrong[:5]}"

    def receive(self, gateway: Gateway, door: Door) -> dict[str, Any]:
        """The next response; an empty one if the stream has ended."""
        connection = self.stream[0] if self.stream else gateway.connect(door.client)
        try:
            if not self.stream:
                request = {"create_request": {**EVERYTHING, "start_revision": self.revision + 1}}
                self.stream = connection, send(connection, "watch", request, door.tenant, gateway.token)
            return json.loads(self.stream[1].readline()).get("result", {})
        except (OSError, http.client.HTTPException, json.JSONDecodeError):
            connection.close()
            return {}
