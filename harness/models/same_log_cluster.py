"""The cluster of same_log.py: one member of a release and one of today's program. Sends each write through the next member, and
compares what the two hold."""
import concurrent.futures
import contextlib
import hashlib
import http.client
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from harness.fixtures import gateway
from harness.fixtures.gateway import EVERYTHING
from harness.fixtures.grpc_client import Connection
from harness.fixtures.members import Cluster, Server
from harness.fixtures.waiting import DEADLINE_SECONDS

Json = dict[str, Any]

# The fields of a tenant's usage that are replicated, and that no member counts in the background.
REPLICATED_USAGE = ("revision", "compact_revision", "bytes", "leases", "held_bytes", "alarms", "lost_bookmarks")
# Of a bookmark that holds more, only the size is compared. Reading it would take seconds.
JOURNAL_READ_BYTES_MAX = 32 << 20


class Difference(Exception):
    """The two members hold something else, or one has changed by replaying its log."""


class Unexpected(Exception):
    """The members agree, but an entry was not on the side of its limit for which it was made."""


def digest(items: Iterable[object]) -> str:
    """Stands for a list that is too long to keep or to print."""
    listed = list(items)
    return f"{len(listed)} with the hash {hashlib.sha1(json.dumps(listed, sort_keys=True).encode()).hexdigest()[:12]}"


def require_equal(when: str, one: tuple[str, Json], other: tuple[str, Json]) -> None:
    """Each side has a name and a state."""
    (name, state), (other_name, other_state) = one, other
    parts = [part for part in state | other_state if state.get(part) != other_state.get(part)]
    if parts:
        lines = (f"\n  {part}\n    {name}: {state.get(part)}\n    {other_name}: {other_state.get(part)}" for part in parts)
        raise Difference(when + "".join(lines))


class Stream(contextlib.AbstractContextManager["Stream"]):
    """A watch of keys or of a bookmark, which the member has confirmed."""

    def __init__(self, member: Server, tenant: str, path: str, request: Json) -> None:
        self.connection = gateway.connect(member, DEADLINE_SECONDS)
        self.responses = self.results(gateway.send(self.connection, path, request, tenant))
        assert next(self.responses).get("created"), request

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    @staticmethod
    def results(response: http.client.HTTPResponse) -> Iterator[Json]:
        for line in response:
            message = json.loads(line)
            if "result" not in message or message["result"].get("canceled"):
                raise gateway.Failed(line.decode())
            yield message["result"]

    def events(self, last_revision: int | None = None) -> Iterator[Json]:
        """Those up to `last_revision`, which must have one, or up to the end of the stream."""
        for response in self.responses:
            events = response.get("events", [])
            yield from events
            if events and int(events[-1]["kv"]["mod_revision"]) == last_revision:
                return


class MixedCluster:
    """Two voters, so that both have each entry. All calls go to the store `tenant`, which is empty outside the tenants."""

    def __init__(self, released: Server, today: Server, cleanup: contextlib.ExitStack) -> None:
        self.members = (released, today)
        self.threads = cleanup.enter_context(concurrent.futures.ThreadPoolExecutor(len(self.members)))
        Cluster(self.members, cleanup)
        self.turns = itertools.cycle(self.members)
        self.tenant = ""
        self.writes = self.refusals = 0

    def begin_with(self, member: Server) -> None:
        """Lets this member take the next write."""
        self.turns = itertools.cycle(self.members if member is self.members[0] else reversed(self.members))

    def at_each[T](self, ask: Callable[[Server], T]) -> list[T]:
        return list(self.threads.map(ask, self.members))

    def agreed(self, when: str, ask: Callable[[Server], Json]) -> Json:
        """What both members say."""
        one, other = zip((member.name for member in self.members), self.at_each(ask), strict=True)
        require_equal(when, one, other)
        return one[1]

    def ask(self, member: Server, path: str, request: Mapping[str, object]) -> Json:
        return gateway.call(member, path, request, "" if path.startswith("tenant/") else self.tenant, DEADLINE_SECONDS)

    def read(self, path: str, request: Mapping[str, object]) -> Json:
        """Asks the release, whose behaviour is the reference."""
        return self.ask(self.members[0], path, request)

    def prepare(self, path: str, request: Mapping[str, object]) -> Json:
        """A write that is not at a limit."""
        self.writes += 1
        return self.ask(next(self.turns), path, request)

    def write(self, what: str, path: str, request: Json | bytes, refusal: str = "") -> None:
        """A write at a limit, after which the members must agree. It must fail with the text `refusal`, if there is one.
        A request in protobuf goes to the gRPC method `path`."""
        member = next(self.turns)
        error = self.send_protobuf(member, path, request) if isinstance(request, bytes) else self.send_json(member, path, request)
        self.writes += 1
        self.refusals += bool(error)
        what = f"{what}, through {member.name}"
        self.agreed(f"after {what}", self.summary)
        if bool(error) != bool(refusal) or refusal not in error:
            raise Unexpected(f"{what}: expected {refusal or 'success'}, got {error or 'success'}")

    def send_json(self, member: Server, path: str, request: Json) -> str:
        """Returns the error, if there is one. Any other response is left unread, because it may have 64 MiB."""
        with contextlib.closing(gateway.connect(member, DEADLINE_SECONDS)) as connection:
            response = gateway.send(connection, path, request, self.tenant)
            return "" if response.status == http.HTTPStatus.OK else response.read().decode()

    def send_protobuf(self, member: Server, method: str, request: bytes) -> str:
        """Returns the error, if there is one."""
        with contextlib.closing(Connection(member.client, {"daymark-tenant": self.tenant} if self.tenant else {})) as connection:
            try:
                connection.call(method, request)
            except ConnectionError as error:
                return str(error)
        return ""

    def revision(self, member: Server | None = None) -> int:
        """The read is linearizable, so the member has then applied all writes so far."""
        return int(self.ask(member or self.members[0], "kv/range", {"key": gateway.encoded("none")})["header"]["revision"])

    def summary(self, member: Server) -> Json:
        """All that is quick to read. It leaves out what depends on a clock: the remaining time of leases, and lags in seconds."""
        state: Json = {"revision": self.revision(member), "alarms": self.ask(member, "maintenance/alarm", {}).get("alarms")}
        state["leases"] = sorted(lease["ID"] for lease in self.ask(member, "lease/leases", {}).get("leases", []))
        for bookmark in self.ask(member, "bookmark/list", {}).get("bookmarks", []):
            bookmark.setdefault("lag", {}).pop("seconds", None)
            state[f"bookmark {bookmark['name']}"] = bookmark
        for listed in self.ask(member, "tenant/list", {}).get("tenants", []):
            state[f"tenant {listed['tenant']['name']}"] = listed["tenant"], {name: listed["usage"].get(name) for name in REPLICATED_USAGE}
        return state

    def state(self, member: Server) -> Json:
        """The summary, the hash of the history, the keys, and each lease with its keys."""
        state = self.summary(member)
        hashed = self.ask(member, "maintenance/hashkv", {"revision": state["revision"]})
        state["HashKV"] = hashed["hash"], hashed.get("compact_revision")
        state["keys"] = digest(self.ask(member, "kv/range", EVERYTHING).get("kvs", []))
        for lease in state["leases"]:
            found = self.ask(member, "lease/timetolive", {"ID": lease, "keys": True})
            state[f"lease {lease}"] = found["grantedTTL"], digest(sorted(found.get("keys", [])))
        return state

    def watch(self, member: Server, request: Json) -> Stream:
        return Stream(member, self.tenant, "watch", {"create_request": request})

    def compare_history(self, first_revision: int) -> None:
        """Compares all events from this revision on, with their previous pairs."""
        def history(member: Server) -> Json:
            last_revision = self.revision(member)
            with self.watch(member, EVERYTHING | {"start_revision": first_revision, "prev_kv": True}) as stream:
                return {"events": digest(stream.events(last_revision))}

        if first_revision <= self.revision():
            self.agreed(f"in the history from revision {first_revision} on", history)

    def compare_journals(self) -> None:
        """Compares the events that each bookmark holds."""
        def journals(member: Server) -> Json:
            held = {}
            for bookmark in self.ask(member, "bookmark/list", {}).get("bookmarks", []):
                if bookmark.get("state") != "LOST" and int(bookmark.get("lag", {}).get("bytes", 0)) <= JOURNAL_READ_BYTES_MAX:
                    with Stream(member, self.tenant, "bookmark/watch", {"start": {"name": bookmark["name"], "peek": True}}) as stream:
                        held[bookmark["name"]] = digest(stream.events())
            return held

        self.agreed("in the events of bookmarks", journals)

    def compare_across_kill(self) -> None:
        """Compares the members, kills them, and compares each with what it held before. A member that starts applies again all
        entries since its last flush."""
        before = self.agreed("at the end", self.state)
        self.at_each(Server.kill)
        for member in self.members:
            member.spawn(self.members)
        for member in self.members:
            member.wait()
        for member, after in zip(self.members, self.at_each(self.state), strict=True):
            require_equal(f"after {member.name} has replayed its log", ("before", before), ("after", after))

    def empty_store(self) -> None:
        """Deletes all that the current store holds, so that later comparisons need not read it."""
        if self.tenant:
            self.prepare("tenant/delete", {"name": self.tenant})
            return
        for bookmark in self.read("bookmark/list", {}).get("bookmarks", []):
            self.prepare("bookmark/delete", {"name": bookmark["name"]})
        for lease in self.read("lease/leases", {}).get("leases", []):
            self.prepare("lease/revoke", lease)
        # The put makes a revision that is not compacted yet.
        self.prepare("kv/put", {"key": gateway.encoded("last")})
        self.prepare("kv/compaction", {"revision": self.prepare("kv/deleterange", EVERYTHING)["header"]["revision"]})
