"""The entries of same_log.py. Each function writes just below, at and just above some limits that decide what apply does.

The limits and the sizes that count against them are stated here a second time, as docs/formats/commands.md has them. Each entry
names its expected outcome, so a generator that misses its limit fails, too."""
import contextlib
import itertools
import random
from collections.abc import Iterable, Sequence

from harness.fixtures.gateway import encoded, prefix
from harness.fixtures.grpc_client import field, varint
from harness.fixtures.members import Server
from harness.fixtures.waiting import eventually
from harness.models.same_log_cluster import Json, MixedCluster, Unexpected, digest

RESPONSE_BYTES_MAX = 64 << 20
REVISION_BYTES_MAX = 64 << 20
SEPARATE_VALUE_BYTES = 2 << 10
LARGE_VALUE_BYTES = 16 << 10
# Apply reads this much of the values in a response, and leaves the rest to the sender.
INLINE_BYTES = 32 << 10
OPS_MAX = 128
# Protobuf decodes 100 levels of messages, and each transaction takes two.
DEPTH_MAX = 49
TTL_SECS_MAX = 9_000_000_000
JOURNALS_OF_KEY_MAX = 8
# What a quota charges for a store, and for each change or lease in addition to its bytes.
EMPTY_STORE_BYTES, ENTRY_BYTES = 4096, 32

AROUND = (-1, 0, 1)
NO_SPACE = "database space exceeded"
TOO_MANY_OPS = "too many operations"


def text_len(field: str) -> int:
    """The length of what a field has in base64."""
    return len(field) // 4 * 3 - field[-2:].count("=")


def framed(length: int) -> int:
    """The bytes of a protobuf field with this much content."""
    return 1 + len(varint(length)) + length


def pair_bytes(pair: Json) -> int:
    """The bytes of a key-value pair in protobuf, without its own tag and length."""
    numbers = (int(pair.get(name, 0)) for name in ("create_revision", "mod_revision", "version", "lease"))
    texts = (text_len(pair.get(name, "")) for name in ("key", "value"))
    return sum(1 + len(varint(number % 2**64)) for number in numbers if number) + sum(framed(length) for length in texts if length)


def list_bytes(pairs: Iterable[Json]) -> int:
    return sum(framed(pair_bytes(pair)) for pair in pairs)


def new_pair(key: str, value_bytes: int, revision: int, lease: int = 0) -> Json:
    """As large as the pair that the first put of a key makes."""
    numbers = {"create_revision": revision, "mod_revision": revision, "version": 1, "lease": lease}
    return {"key": encoded(key), "value": encoded(bytes(value_bytes)), **numbers}


def put_event_bytes(pair: Json) -> int:
    return framed(framed(pair_bytes(pair)))


def delete_event_bytes(previous: Json, revision: int) -> int:
    """With the previous pair. The type of the event takes two bytes."""
    return framed(2 + list_bytes([{"key": previous["key"], "mod_revision": revision}, previous]))


def get(request: Json, **options: object) -> Json:
    return {"request_range": request | options}


def nested(ops: Sequence[Json]) -> Json:
    return {"request_txn": {"success": ops}}


def key(name: str) -> Json:
    return {"key": encoded(name)}


class Generator:
    """Writes to the current store of `cluster`."""

    def __init__(self, cluster: MixedCluster, rng: random.Random, many_keys: int) -> None:
        self.cluster, self.rng, self.many_keys = cluster, rng, many_keys
        self.lease_numbers = itertools.count(1)

    def value(self, length: int) -> bytes:
        """A long value repeats itself, which spares the disk."""
        block = self.rng.randbytes(min(length, 999))
        return (block * (length // 999 + 1))[:length]

    def pair(self, name: str, value_bytes: int, **options: object) -> Json:
        """The request of a put."""
        return key(name) | {"value": encoded(self.value(value_bytes))} | options

    def put(self, name: str, value_bytes: int, **options: object) -> Json:
        return {"request_put": self.pair(name, value_bytes, **options)}

    def grant(self, ttl_secs: int = 100_000) -> int:
        """Returns a new lease, whose id takes between two and nine bytes."""
        lease = (self.rng.getrandbits(self.rng.randrange(1, 55)) | 1) << 8 | next(self.lease_numbers)
        self.cluster.prepare("lease/grant", {"ID": lease, "TTL": ttl_secs})
        return lease

    def pairs(self, keys: Json) -> list[Json]:
        return self.cluster.read("kv/range", keys)["kvs"]

    def expect_lost(self, what: str, names: Iterable[str]) -> None:
        """Exactly these bookmarks must be lost."""
        bookmarks = self.cluster.agreed(f"after {what}", self.cluster.summary).values()
        lost = {it["name"] for it in bookmarks if isinstance(it, dict) and it.get("state") == "LOST"}
        if lost != set(names):
            raise Unexpected(f"{what}: expected the lost bookmarks {sorted(names)}, got {sorted(lost)}")

    def responses(self) -> None:
        """Transactions that write and return 64 MiB. Most of that is one value, read many times. The rest comes from one kind of
        operation, and from a value that fills the response to the byte."""
        cluster, rng, gets = self.cluster, self.rng, 60
        first_revision = cluster.revision() + 1
        cluster.prepare("kv/put", self.pair("large", (RESPONSE_BYTES_MAX - 60_000) // gets))
        large_bytes = gets * pair_bytes(self.pairs(key("large"))[0])
        kinds = len(self.returning("", [{}] * 3))
        for number, (kind, excess) in enumerate(itertools.product(range(kinds), AROUND)):
            home, lease = f"r{number}/", self.grant()
            sizes = rng.sample([0, 1, 127, 128, *(SEPARATE_VALUE_BYTES + step for step in AROUND)], 3)
            cluster.prepare("kv/txn", {"success": [self.put(f"{home}{n}", size, lease=lease) for n, size in enumerate(sizes)]})
            what, op, op_bytes = self.returning(home, self.pairs(prefix(home)))[kind]
            filler, rest_bytes = f"filler{number}", RESPONSE_BYTES_MAX + excess - large_bytes - op_bytes
            filler_bytes = rest_bytes - (pair_bytes(new_pair(filler, rest_bytes, cluster.revision() + 1)) - rest_bytes)
            cluster.prepare("kv/put", self.pair(filler, filler_bytes))
            ops = [*[get(key("large"))] * gets, get(key(filler)), self.put(f"written{number}", 1)]
            # If a refused transaction is not nested, its member proposes it again without the reads. A member that has not refused
            # it then applies it twice.
            is_flat = what == "a get, not nested" or (excess <= 0 and rng.random() < 0.25)
            ops.insert(rng.choice([0, len(ops)]), op if is_flat else nested([op]))
            refusal = f"more than {RESPONSE_BYTES_MAX} bytes" if excess > 0 and not is_flat else ""
            cluster.write(f"a response of 64 MiB {excess:+} with {what}", "kv/txn", {"success": ops}, refusal)
            cluster.prepare("lease/revoke", {"ID": lease})
        cluster.compare_history(first_revision)

    def returning(self, home: str, pairs: list[Json]) -> list[tuple[str, Json, int]]:
        """Each kind of operation that returns some of the three `pairs` below `home`, with the bytes that it counts."""
        one, every, bare = key(f"{home}0"), prefix(home or "/"), [pair | {"value": ""} for pair in pairs]
        return [
            ("a get", get(one), pair_bytes(pairs[0])),
            ("a get, not nested", get(one), pair_bytes(pairs[0])),
            ("a keys-only get of a leased key", get(one, keys_only=True), pair_bytes(bare[0])),
            ("a keys-only get, sorted by value", get(one, keys_only=True, sort_target="VALUE"), pair_bytes(bare[0])),
            ("a get at a revision", get(one, revision=pairs[0].get("mod_revision")), pair_bytes(pairs[0])),
            ("a range", get(every), list_bytes(pairs)),
            ("a keys-only range", get(every, keys_only=True), list_bytes(bare)),
            ("a count", get(every, count_only=True), 0),
            ("a descending range with a limit", get(every, limit=2, sort_order="DESCEND"), list_bytes(pairs[1:])),
            ("a sorted range with a limit", get(every, limit=1, sort_target="MOD", sort_order="ASCEND"), list_bytes(pairs[:2])),
            ("a keys-only range, sorted by value", get(every, keys_only=True, sort_target="VALUE"), list_bytes(pairs)),
            ("a put with prev_kv", {"request_put": one | {"prev_kv": True}}, list_bytes(pairs[:1])),
            ("a delete with prev_kv", {"request_delete_range": one | {"prev_kv": True}}, list_bytes(pairs[:1])),
            ("a range delete with prev_kv", {"request_delete_range": every | {"prev_kv": True}}, list_bytes(pairs)),
        ]

    def values(self) -> None:
        """Values around the sizes from which they are stored or read in another way replace each other, are copied and deleted."""
        cluster, rng = self.cluster, self.rng
        first_revision, lease = cluster.revision() + 1, self.grant()
        sizes = [0, *(size + step for size in (SEPARATE_VALUE_BYTES, LARGE_VALUE_BYTES, INLINE_BYTES) for step in AROUND)]
        for name, has_previous in (("plain", False), ("previous", True)):
            cluster.prepare("bookmark/create", {"name": name, "prev_kv": has_previous, **prefix("v/")})
        for size in rng.sample(sizes * 2, 2 * len(sizes)):
            name, wants_previous = f"v/{rng.randrange(3)}", rng.random() < 0.5
            request = self.pair(name, size, prev_kv=wants_previous, lease=rng.choice([0, lease]))
            cluster.write(f"a put of {size} bytes", "kv/put", request)
            is_same = key(name) | {"target": "VALUE", "value": request["value"]}
            op = rng.choice([{"request_put": key(name) | {"ignore_value": True, "prev_kv": wants_previous}},
                             {"request_delete_range": rng.choice([key(name), prefix("v/")]) | {"prev_kv": wants_previous}},
                             self.put(name, rng.choice(sizes), ignore_lease=True)])
            cluster.write(f"a change of a value of {size} bytes", "kv/txn", {"compare": [is_same], "success": [op]})
        cluster.compare_history(first_revision)
        revision = cluster.revision()
        cluster.write("a compaction of the future", "kv/compaction", {"revision": revision + 1}, "future revision")
        cluster.write("a compaction", "kv/compaction", {"revision": revision - 1})
        cluster.write("the same compaction", "kv/compaction", {"revision": revision - 1}, "compacted")
        for at, refusal in ((revision + 1, "future revision"), (revision, ""), (revision - 1, ""), (revision - 2, "compacted")):
            ops = [self.put("v/0", 1), get(prefix("v/"), revision=at)]
            cluster.write(f"a read at the revision {at - revision:+}", "kv/txn", {"success": ops}, refusal)

    def operations(self) -> None:
        """The widest, the largest and the deepest transaction. The proposer refuses what is above, and apply must take the rest."""
        cluster, half = self.cluster, OPS_MAX // 2
        first_revision = cluster.revision() + 1
        for excess in AROUND:
            refusal = TOO_MANY_OPS if excess > 0 else ""
            ops = [self.put(f"o/{n}", 9) for n in range(OPS_MAX + excess)]
            cluster.write(f"{len(ops)} operations", "kv/txn", {"success": ops}, refusal)
            ops = [nested([self.put(f"o/{n}/{m}", 1) for m in range(half + excess if n == 0 else 2)]) for n in range(half)]
            cluster.write(f"{half} transactions, one with {half + excess} operations", "kv/txn", {"success": ops}, refusal)
        # JSON allows less nesting than gRPC.
        for depth in (DEPTH_MAX + step for step in AROUND):
            txn = field(2, field(2, field(1, b"o/deep")))
            for _ in range(depth):
                txn = field(2, field(4, txn))
            cluster.write(f"{depth} nested transactions", "KV/Txn", txn, TOO_MANY_OPS * (depth > DEPTH_MAX))
        cluster.compare_history(first_revision)

    def leases(self) -> None:
        """The longest lease, and the shortest one, which expires."""
        cluster = self.cluster
        for excess in AROUND:
            request = {"ID": 10 + excess, "TTL": TTL_SECS_MAX + excess}
            cluster.write(f"the longest TTL {excess:+}", "lease/grant", request, "too large" if excess > 0 else "")
            cluster.write("a put with that lease", "kv/put", self.pair(f"l/{excess}", 1, lease=10 + excess), "not found" * (excess > 0))
        cluster.write("a second grant", "lease/grant", {"ID": 10, "TTL": 100_000}, "already exists")
        first_revision, short = cluster.revision() + 1, self.grant(0)
        cluster.prepare("kv/put", self.pair("l/short", SEPARATE_VALUE_BYTES, lease=short))
        eventually("the lease expires", lambda: "kvs" not in cluster.read("kv/range", key("l/short")))
        cluster.compare_history(first_revision)

    def lags(self) -> None:
        """Bookmarks whose maximum lag is just below, at and just above the same events, and the most journals of one key."""
        cluster, revisions = self.cluster, self.rng.randrange(3, 7)
        first_revision, sizes = cluster.revision() + 1, [self.rng.randrange(2 * SEPARATE_VALUE_BYTES) for _ in range(revisions)]
        lag_bytes = sum(put_event_bytes(new_pair(f"b/{n}", size, first_revision + n)) for n, size in enumerate(sizes))
        for (unit, lag), room in itertools.product((("revisions", revisions), ("bytes", lag_bytes)), AROUND):
            cluster.prepare("bookmark/create", {"name": f"{unit}{room:+}", "max_lag": {unit: lag + room}, **prefix("b/")})
        for n, size in enumerate(sizes):
            cluster.write("a put under bookmarks", "kv/put", self.pair(f"b/{n}", size))
        self.expect_lost("events up to the maximum lag", ["revisions-1", "bytes-1"])
        cluster.write("an advance into the future", "bookmark/advance", {"name": "bytes+0", "revision": first_revision + revisions},
                      "future revision")
        cluster.write("an advance", "bookmark/advance", {"name": "revisions+0", "revision": first_revision})
        cluster.write("a delete under bookmarks", "kv/deleterange", prefix("b/"))
        self.expect_lost("one more revision", ["revisions-1", "bytes-1", "bytes+0", "bytes+1"])
        for count in range(1, JOURNALS_OF_KEY_MAX + 2):
            request = {"name": f"overlap{count}", "key": encoded("c/"), "range_end": encoded(f"c/{count}")}
            cluster.write(f"{count} journals of one key", "bookmark/create", request, "other ranges" * (count > JOURNALS_OF_KEY_MAX))
        cluster.write("a put into all journals", "kv/put", self.pair("c/0", SEPARATE_VALUE_BYTES))

    def large_revision(self) -> None:
        """One revision deletes keys that give one bookmark 64 MiB of events, and another one a byte more."""
        cluster, lease, count = self.cluster, self.grant(), 48
        value_bytes, revision = (REVISION_BYTES_MAX - 40_000) // count, cluster.revision()
        # The two last puts are those of the keys that only one of the bookmarks has.
        deleted_at, shared_bytes = revision + count + 3, 0
        for n in range(count):
            # JSON would take several times as long.
            cluster.write("a large put", "KV/Put", field(1, f"j/m{n}".encode()) + field(2, self.value(value_bytes)) + field(3, lease))
            shared_bytes += delete_event_bytes(new_pair(f"j/m{n}", value_bytes, revision + n + 1, lease), deleted_at)
        for excess, name in enumerate(("j/a", "j/z")):
            rest_bytes = REVISION_BYTES_MAX + excess - shared_bytes
            overhead = delete_event_bytes(new_pair(name, rest_bytes, revision + count + excess + 1, lease), deleted_at) - rest_bytes
            cluster.prepare("kv/put", self.pair(name, rest_bytes - overhead, lease=lease))
        for name, first, end in (("at", "j/a", "j/n"), ("above", "j/m", "j0")):
            cluster.prepare("bookmark/create", {"name": name, "key": encoded(first), "range_end": encoded(end), "prev_kv": True})
        cluster.prepare("bookmark/create", {"name": "plain", **prefix("j/")})
        path = self.rng.choice(["lease/revoke", "kv/deleterange"])
        request = {"ID": lease} if path == "lease/revoke" else prefix("j/")
        cluster.write(f"{path} with 64 MiB of events", path, request)
        self.expect_lost("a revision with 64 MiB of events", ["above"])
        # HashKV would read all those values again.
        cluster.prepare("kv/compaction", {"revision": deleted_at})

    def large_deletes(self) -> None:
        """Revisions that delete many keys, with and without watchers and bookmarks, and with and without their previous pairs."""
        cluster, rng = self.cluster, self.rng
        # The values of `prev_kv` of the watchers, and of the bookmarks. The first round is the only one without events.
        both = [False, True]
        rounds: list[tuple[list[bool], list[bool]]] = [([], []), (both, rng.sample(both, rng.randrange(2))), ([], both)]
        paths = itertools.cycle(rng.sample(["lease/revoke", "kv/deleterange"], 2))
        for number, ((watchers, bookmarks), path) in enumerate(zip(rounds, paths)):
            home, lease = f"d{number}/", self.grant()
            self.fill(home, lease)
            for has_previous in bookmarks:
                cluster.prepare("bookmark/create", {"name": f"previous-{has_previous}", "prev_kv": has_previous, **prefix(home)})
            what = f"{path} of {self.many_keys} keys, with prev_kv of watchers {watchers} and of bookmarks {bookmarks}"
            request = {"ID": lease} if path == "lease/revoke" else prefix(home) | {"prev_kv": rng.random() < 0.5}
            self.write_watched(what, path, request, [prefix(home) | {"prev_kv": has_previous} for has_previous in watchers])
            if not watchers and not bookmarks:
                cluster.compare_history(cluster.revision())
            cluster.compare_journals()
            for has_previous in bookmarks:
                cluster.prepare("bookmark/delete", {"name": f"previous-{has_previous}"})

    def fill(self, home: str, lease: int) -> None:
        """Puts many keys, of which a few have separate values."""
        half, separate = OPS_MAX // 2, [SEPARATE_VALUE_BYTES + step for step in AROUND]
        sizes = (self.rng.choice(separate) if self.rng.random() < 0.01 else self.rng.randrange(20) for _ in range(self.many_keys))
        puts = [self.put(f"{home}{n}", size, lease=lease) for n, size in enumerate(sizes)]
        groups = [nested(puts[at:at + half]) for at in range(0, len(puts), half)]
        for at in range(0, len(groups), half):
            self.cluster.prepare("kv/txn", {"success": groups[at:at + half]})

    def write_watched(self, what: str, path: str, request: Json, watches: Sequence[Json]) -> None:
        """Writes while each member has these watchers, and compares what they receive."""
        cluster = self.cluster
        # A member that is still applying earlier writes would send those, too.
        cluster.at_each(cluster.revision)
        with contextlib.ExitStack() as opened:
            streams = {member: [opened.enter_context(cluster.watch(member, watch)) for watch in watches] for member in cluster.members}
            cluster.write(what, path, request)
            revision = cluster.revision()

            def received(member: Server) -> Json:
                return {f"watcher {n}": digest(stream.events(revision)) for n, stream in enumerate(streams[member])}

            cluster.agreed(f"in the events of {what}", received)

    def used_bytes(self) -> int:
        """What counts against the tenant's quota."""
        return int(self.cluster.read("tenant/list", {"name": self.cluster.tenant})["tenants"][0]["usage"]["bytes"])

    def set_limits(self, **limits: int) -> None:
        self.cluster.prepare("tenant/update", {"name": self.cluster.tenant, "settings": {"open": True, **limits}})

    def tenant_limits(self) -> None:
        """The most leases of a tenant, and each kind of write that fills its quota to the byte. Raising the quota ends the alarm."""
        cluster, leases_max = self.cluster, self.rng.randrange(2, 5)
        first_revision = cluster.revision() + 1
        self.set_limits(max_leases=leases_max)
        for count in range(1, leases_max + 2):
            cluster.write(f"lease {count} of {leases_max}", "lease/grant", {"ID": count, "TTL": 100_000}, "leases" * (count > leases_max))
        cluster.prepare("kv/put", self.pair("q/first", 100_000))
        for number, (kind, excess) in enumerate(itertools.product(range(4), AROUND)):
            name, size = f"q/{number}", self.rng.randrange(1, 2 * SEPARATE_VALUE_BYTES)
            path, request, added_bytes = [
                ("kv/put", self.pair(name, size), len(name) + size),
                ("kv/txn", {"success": [self.put(name, size)]}, framed(framed(framed(len(name)) + framed(size)))),
                ("lease/grant", {"ID": 100 + number, "TTL": 100_000}, 0),
                ("bookmark/create", {"name": name, **key(name)}, 0),
            ][kind]
            self.set_limits(quota_bytes=self.used_bytes() + ENTRY_BYTES + added_bytes - excess)
            cluster.write(f"{path} up to the quota {excess:+}", path, request, NO_SPACE * (excess > 0))
            if excess > 0:
                cluster.write("a put during the alarm", "kv/put", key("q"), NO_SPACE)
                cluster.write("a delete during the alarm", "kv/deleterange", key(f"q/{number - 1}"))
            self.set_limits()
        cluster.compare_history(first_revision)

    def held_events(self) -> None:
        """Bookmarks hold what the data leaves of 14 sixteenths of the quota, and one sixteenth in any case."""
        cluster, sixteenth = self.cluster, self.rng.randrange(90_000, 110_000)
        self.set_limits(quota_bytes=16 * sixteenth)
        # The bound applies from the leader's next tick on. Three copies of this value exceed it, and so show when that has come.
        for n in range(3):
            cluster.prepare("bookmark/create", {"name": f"probe{n}", "key": encoded("p"), "range_end": encoded(f"p{n}")})
        cluster.prepare("kv/put", self.pair("p", sixteenth * 36 // 10))
        eventually("a bookmark is lost", lambda: any(it.get("state") == "LOST" for it in cluster.read("bookmark/list", {})["bookmarks"]))
        for n in range(3):
            cluster.prepare("bookmark/delete", {"name": f"probe{n}"})
        # Each round leaves as much room as its bookmark has held, which the next one needs for a value and its copy.
        for excess, tenths in zip(AROUND, (47, 23, 11), strict=True):
            cluster.prepare("bookmark/create", {"name": "held", **prefix("h/")})
            cluster.prepare("kv/put", self.pair(f"h/{excess}", sixteenth * tenths // 10))
            name, room_bytes = f"filler{excess}", 14 * sixteenth - (self.used_bytes() - EMPTY_STORE_BYTES)
            what = f"data and events of 14 sixteenths of the quota {excess:+}"
            cluster.write(what, "kv/put", self.pair(name, room_bytes + excess - ENTRY_BYTES - len(name)))
            self.expect_lost(what, ["held"] if excess > 0 else [])
            cluster.prepare("bookmark/delete", {"name": "held"})
        cluster.prepare("kv/put", self.pair("more", sixteenth // 5))
        # The quota has no room for a third round.
        for excess in (0, 1):
            cluster.prepare("bookmark/create", {"name": "held", **prefix("s/")})
            name, what = f"s/{excess}", f"events of one sixteenth of the quota {excess:+}"
            overhead = put_event_bytes(new_pair(name, sixteenth, cluster.revision() + 1)) - sixteenth
            cluster.write(what, "kv/put", self.pair(name, sixteenth + excess - overhead))
            self.expect_lost(what, ["held"] if excess > 0 else [])
            cluster.prepare("bookmark/delete", {"name": "held"})
