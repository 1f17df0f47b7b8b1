"""The clients of the generated take-overs: they make random calls, and read the whole state of etcd or Daymark."""
import bisect
import contextlib
import dataclasses
import http.client
import json
import random
import threading
from collections.abc import Callable, Iterator
from typing import Any

from harness.fixtures.gateway import EVERYTHING, Failed, connect, decoded, encoded, send
from harness.fixtures.members import Server
from harness.fixtures.waiting import polls

PASSWORDS = ("one", "two")
# How long any step may take. Only a failing round waits this long.
DEADLINE_SECS = 300


class Client:
    """Calls the JSON gateway of one member. The password of `user` is its name."""

    def __init__(self, member: Server, user: str, timeout: float) -> None:
        self.member, self.user, self.timeout = member, user, timeout
        self.token = ""

    def status_of(self, path: str) -> int:
        with contextlib.closing(connect(self.member, self.timeout)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    def stream(self, path: str, /, **request: object) -> Iterator[dict[str, Any]]:
        if self.user and not self.token and path != "auth/authenticate":
            self.token = self.call("auth/authenticate", name=self.user, password=self.user)["token"]
        try:
            with contextlib.closing(connect(self.member, self.timeout)) as connection:
                response = send(connection, path, request, token=self.token)
                if response.status == 200:
                    yield from map(json.loads, response)
                raise Failed(f"{path}: {response.read().decode(errors='replace')}")
        except (Failed, OSError, ValueError, http.client.HTTPException) as error:
            self.token = ""
            raise Failed(repr(error)) from error

    def call(self, path: str, /, **request: object) -> dict[str, Any]:
        return next(self.stream(path, **request))

    def is_refused(self, why: str, path: str, /, **request: object) -> bool:
        try:
            self.call(path, **request)
        except Failed as error:
            if why in str(error):
                return True
            raise
        return False


def eventually[T](attempt: Callable[[], T]) -> T:
    for _ in polls(DEADLINE_SECS, pause=0.25):
        with contextlib.suppress(Failed):
            return attempt()
    return attempt()


@contextlib.contextmanager
def repeated(attempt: Callable[[], object], pause: float) -> Iterator[None]:
    """Makes calls on another thread. They may fail."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(pause):
            try:
                attempt()
            except Failed as error:
                ended.wait(0.1 if "Connection" in str(error) else 0)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def random_call(client: Client, chance: random.Random, is_3_4: bool, administers: bool) -> Callable[[], object]:
    """Returns a function that makes one call of any kind that etcd writes to its log. etcd refuses many of them.

    After a restart, etcd 3.4 may carry out a put that it had refused for a missing lease or an alarm, which changes all later
    revisions. So it gets no such puts. Only a client that `administers` revokes leases, and changes users and roles."""
    call = client.call

    def key() -> str:
        return encoded(f"k{chance.randrange(10)}")

    def name() -> str:
        return chance.choice("xy")

    def put() -> dict[str, object]:
        value = chance.randbytes(chance.choice([0, 10, 10, 500, 9000]))
        return {"key": key(), "value": encoded(value), "lease": 0 if is_3_4 else chance.choice([0, 0, 0, 1, 2])}

    def txn(depth: int) -> dict[str, object]:
        operations = [{"request_put": put()}, {"request_delete_range": {"key": key()}}, {"request_range": {"key": key()}}]
        operations += [{"request_txn": txn(depth - 1)}] if depth else []
        # During a NOSPACE alarm, versions of etcd disagree on a transaction whose puts are all nested, so a take-over refuses it.
        outer_put = [{"request_put": {"key": encoded("k")}}] if depth else []
        return {"compare": [{"key": key(), "target": "VERSION", "result": "GREATER", "version": 1}],
                "success": chance.sample(operations, 2), "failure": [*chance.sample(operations, 1), *outer_put]}

    def raise_alarm() -> None:
        for action in ("DEACTIVATE",) if is_3_4 else ("ACTIVATE", "DEACTIVATE"):
            call("maintenance/alarm", action=action, memberID=7, alarm="NOSPACE")

    def use_new_lease() -> None:
        lease = call("lease/grant", TTL=3600)["ID"]
        call("kv/put", key=key(), lease=lease)
        if chance.random() < 0.7:
            call("lease/revoke", ID=lease)

    of_anybody: list[Callable[[], object]] = [
        lambda: call("kv/put", **put()),
        lambda: call("kv/put", **put()),
        lambda: call("kv/put", key=key(), ignore_value=True, ignore_lease=True),
        lambda: call("kv/deleterange", key=key(), range_end=chance.choice(["", "", key()])),
        lambda: call("lease/grant", ID=chance.randint(1, 3), TTL=3600),
    ]
    of_root: list[Callable[[], object]] = [
        *[lambda: call("kv/txn", **txn(1))] * 5,
        # Older versions of etcd lose a delete at the compact revision.
        lambda: chance.random() < 0.2 and call("kv/compaction", revision=call("kv/put", key=key())["header"]["revision"]),
        raise_alarm,
    ]
    of_root += administers * [
        lambda: call("lease/revoke", ID=chance.randint(1, 3)),
        use_new_lease,
        lambda: call("auth/user/add", name=name(), password=chance.choice(PASSWORDS)),
        lambda: call("auth/user/changepw", name=name(), password=chance.choice(PASSWORDS)),
        lambda: call("auth/user/grant", user=name(), role=name()),
        lambda: call("auth/user/revoke", name=name(), role=name()),
        lambda: call("auth/user/delete", name="x"),
        lambda: call("auth/role/add", name=name()),
        lambda: call("auth/role/grant", name=name(), perm={"permType": "WRITE", "key": encoded(name())}),
        lambda: call("auth/role/revoke", role=name(), key=encoded(name())),
        lambda: call("auth/role/delete", role="x"),
    ]
    return lambda: chance.choice(of_anybody if client.user == "guest" else 3 * of_anybody + of_root)()


@dataclasses.dataclass
class Dump:
    """The state of a cluster: the events after the compact revision, and everything else."""
    events: list[dict[str, Any]]
    tables: dict[str, object]

    def assert_continues(self, earlier: Dump) -> None:
        """Only the writers of unique keys may have changed something since."""
        for name in self.tables | earlier.tables:
            ours, theirs = self.tables.get(name), earlier.tables.get(name)
            assert ours == theirs, f"{name}: Daymark has {str(ours)[:2000]}, etcd {str(theirs)[:2000]}"
        for own, other in zip(self.events[:len(earlier.events)], earlier.events, strict=True):
            assert own == other, f"Daymark has the event {str(own)[:300]}, etcd {str(other)[:300]}"
        later = [decoded(event["kv"]["key"]) for event in self.events[len(earlier.events):]]
        assert all(key.startswith("unique/") for key in later), f"only Daymark has changed {later}"


def dump(client: Client) -> Dump:
    call = client.call
    header = call("kv/range", key=encoded("none"))["header"]
    revision = int(header["revision"])
    oldest = bisect.bisect(range(revision + 1), False, lo=1,
                           key=lambda at: not client.is_refused("compacted", "kv/range", key=encoded("none"), revision=at))
    events: list[dict[str, Any]] = []
    watch = client.stream("watch", create_request={**EVERYTHING, "start_revision": oldest + 1})
    while (int(events[-1]["kv"]["mod_revision"]) if events else oldest) < revision:
        events += next(watch)["result"].get("events", [])
    tables: dict[str, object] = {
        "cluster": header["cluster_id"],
        "compact revision": oldest,
        "oldest keys": call("kv/range", **EVERYTHING, revision=oldest).get("kvs"),
        "alarms": call("maintenance/alarm").get("alarms"),
        "members": sorted((it["ID"], it["peerURLs"], it.get("isLearner")) for it in call("cluster/member/list")["members"]),
    }
    for lease in call("lease/leases").get("leases", []):
        found = call("lease/timetolive", ID=lease["ID"], keys=True)
        tables[f"lease {lease['ID']}"] = (found["grantedTTL"], sorted(found.get("keys", [])))
    for role in call("auth/role/list").get("roles", []):
        # From 3.5 on, etcd shows a permission for root that it does not store.
        tables[f"role {role}"] = role == "root" or call("auth/role/get", role=role).get("perm", [])
    for user in call("auth/user/list").get("users", []):
        refused = [client.is_refused("authentication", "auth/authenticate", name=user, password=it) for it in PASSWORDS]
        tables[f"user {user}"] = (call("auth/user/get", name=user).get("roles"), refused)
    return Dump(events, tables)
