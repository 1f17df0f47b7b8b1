"""The clients of single_faults.py during one fault. Each talks to one member, and never retries."""
import asyncio
import contextlib
import dataclasses
import itertools
import random
import time
from collections.abc import AsyncIterator, Coroutine, Mapping, Sequence

from harness.fixtures.async_gateway import CallError, Client, Message
from harness.fixtures.gateway import EVERYTHING, decoded, encoded
from harness.fixtures.members import Server
from harness.models.single_fault_ledger import DELAYED, DUPLICATE, EXPIRED, FAILED, TOKEN_BYTES, WRONG, Event, Outcome, Store, WatchLog
from harness.models.single_fault_plan import DELAYING, DISABLING
from harness.models.single_fault_recovery import Timing

# The default for each member. An operation has one to five requests.
OPERATIONS_PER_SECOND = 8
# A fault on loopback rarely meets a write in flight. So while it strikes, each member gets an operation at this interval.
SURGE_INTERVAL_SECONDS = 0.005
SURGE_OPERATIONS_MAX = 20
TENANT_SHARE = 0.3
LARGE_SHARE = 0.02
LARGE_BYTES = (50_000, 400_000)
SESSION_TTL = 4
RENEWAL_SECONDS = 0.5
# Longer than any fault with its recovery.
LONG_TTL = 300
# Applies while all members run and are connected. Without it, a member could wait seconds for its disk unnoticed.
DELAY_SECONDS_MAX = 3
# The gRPC codes that say nothing about the data: none, Canceled, Unknown, DeadlineExceeded and Unavailable.
TRANSIENT_CODES = (None, 1, 2, 4, 14)
# docs/reference/errors.md promises that a write with one of these errors was not applied.
REFUSALS = ("etcdserver: no leader", "etcdserver: leader changed", "etcdserver: too many requests")
WRITES = ("kv/put", "kv/txn", "lease/grant", "lease/revoke", "lock/unlock")
TOKENS = itertools.count()


@dataclasses.dataclass
class Shared:
    """What the clients of all members know about one store during one fault."""
    store: Store
    prefix: str
    lock_holder: str = ""
    granted: set[str] = dataclasses.field(default_factory=set)
    revoked: set[str] = dataclasses.field(default_factory=set)
    failed_grants: int = 0
    # Leases whose clients have failed, and which may hold the lock.
    abandoned: set[str] = dataclasses.field(default_factory=set)


class User:
    """The clients of one member in one store."""

    def __init__(self, member: Server, shared: Shared, outcome: Outcome) -> None:
        self.name = member.name
        self.client = Client(member)
        self.shared = shared
        self.store = shared.store
        self.outcome = outcome
        self.may_fail = self.name == outcome.victim and outcome.fault.kind in DISABLING
        self.draw = random.Random(f"{outcome.fault} {outcome.fault.seed} {self.name} {self.store.tenant}")
        self.watched = WatchLog(self.store.checked_revision)
        self.has_session = asyncio.Event()
        self.timings: list[Timing] = []

    def report(self, rule: str, request: str, error: object, details: str = "", is_allowed: bool = False) -> None:
        place = f"in tenant {self.store.tenant}" if self.store.tenant else "outside tenants"
        self.outcome.add(rule, self.name, request, str(error), f"{place}, {details}" if details else place, is_allowed)

    def report_error(self, request: str, error: CallError, details: str = "") -> None:
        is_transient = error.code in TRANSIENT_CODES and "not found" not in str(error)
        self.report(FAILED, request, error, details, is_allowed=self.may_fail and is_transient)

    async def call(self, path: str, request: Mapping[str, object], token: str = "") -> Message:
        """Counts and times the request, reports its error, and checks that its revision is not stale."""
        self.outcome.requests += 1
        floor = self.store.seen_revision
        began = time.monotonic()
        has_failed = False
        try:
            response = await self.client.call(path, request, self.store.tenant)
        except CallError as error:
            has_failed = True
            self.report_error(path, error, f"after {time.monotonic() - began:.2f} s {token}".strip())
            if token and str(error).startswith(REFUSALS):
                self.store.refused[token] = str(error)
            raise
        finally:
            # A lock rightly waits for its holder.
            if path != "lock/lock":
                self.timings.append(Timing(began, time.monotonic(), has_failed))
            if not self.may_fail and (path in WRITES or path == "kv/range"):
                kind = "victim" if self.name == self.outcome.victim else "write" if path in WRITES else "read"
                self.outcome.slowest[kind] = max(self.outcome.slowest[kind], time.monotonic() - began)
        seconds = time.monotonic() - began
        if seconds > DELAY_SECONDS_MAX and self.outcome.fault.kind not in DELAYING and path != "lock/lock":
            self.report(DELAYED, path, f"slower than {DELAY_SECONDS_MAX} s", f"{seconds:.2f} s")
        if path.startswith("kv/"):
            revision = revision_of(response)
            if revision < floor + (path in WRITES):
                self.report(WRONG, path, "stale revision", f"{revision}, although {floor} was seen before")
            self.store.seen_revision = max(self.store.seen_revision, revision)
        return response

    def new_write(self) -> tuple[str, str, str]:
        """A token, a key that is named after it, and the encoded value."""
        token = f"{self.name}-{next(TOKENS)}"
        self.store.senders[token] = self.name
        size = self.draw.randint(*LARGE_BYTES) if self.draw.random() < LARGE_SHARE else self.draw.randint(0, 500)
        return token, self.shared.prefix + token, encoded(token.ljust(TOKEN_BYTES).encode() + self.draw.randbytes(size))

    async def put(self, lease: str = "0") -> None:
        token, key, value = self.new_write()
        response = await self.call("kv/put", {"key": encoded(key), "value": value, "lease": lease, "prev_kv": True}, token)
        if "prev_kv" in response:
            self.report(DUPLICATE, "kv/put", "a new key has a previous value", key)
        event = Event(revision_of(response), key, 1, token)
        self.store.promised.append(event)
        if lease == "0":
            self.store.last_write = event

    async def read(self) -> None:
        """Reads the last write that any member has acknowledged."""
        expected = self.store.last_write
        response = await self.call("kv/range", {"key": encoded(expected.key if expected else "absent")})
        found = [Event.of(pair) for pair in response.get("kvs", [])]
        if found != ([expected] if expected else []):
            self.report(WRONG, "kv/range", "not the acknowledged write", f"{found} instead of {expected}")

    async def increment(self) -> None:
        """A guarded update of a key that all members share. If it loses, it puts another key, so it always has one event."""
        counter = self.shared.prefix + "counter"
        pairs = (await self.call("kv/range", {"key": encoded(counter)})).get("kvs", [])
        self.store.promised += map(Event.of, pairs)
        version = int(pairs[0]["version"]) if pairs else 0
        token, key, value = self.new_write()
        response = await self.call("kv/txn", {"compare": [{"key": encoded(counter), "target": "VERSION", "version": version}],
                                              "success": [{"request_put": {"key": encoded(counter), "value": value}}],
                                              "failure": [{"request_put": {"key": encoded(key), "value": value}}]}, token)
        revision = revision_of(response)
        self.store.promised.append(Event(revision, counter, version + 1, token) if response.get("succeeded")
                                   else Event(revision, key, 1, token))

    async def grant(self, ttl: int = LONG_TTL) -> str:
        try:
            lease: str = (await self.call("lease/grant", {"TTL": ttl}))["ID"]
        except CallError:
            self.shared.failed_grants += 1
            raise
        self.shared.granted.add(lease)
        return lease

    async def revoke(self, lease: str) -> None:
        await self.call("lease/revoke", {"ID": lease})
        self.shared.revoked.add(lease)

    async def use_lease(self) -> None:
        lease = await self.grant()
        await self.put(lease)
        await self.revoke(lease)

    async def use_lock(self) -> None:
        # A victim that goes down with the common lock would rightly keep all others waiting.
        shared = Shared(self.store, self.shared.prefix + "victim-") if self.may_fail else self.shared
        lease = await self.grant()
        try:
            key = (await self.call("lock/lock", {"name": encoded(shared.prefix + "lock"), "lease": lease}))["key"]
            if shared.lock_holder and not self.may_fail:
                self.report(WRONG, "lock/lock", "two holders", f"{shared.lock_holder} and {decoded(key)}")
            shared.lock_holder = decoded(key)
            try:
                await self.put()
            finally:
                shared.lock_holder = ""
            await self.call("lock/unlock", {"key": key})
        except CallError:
            self.shared.abandoned.add(lease)
            raise
        await self.revoke(lease)

    async def operate(self, delay: float = 0) -> None:
        [operation] = self.draw.choices([self.put, self.read, self.increment, self.use_lease, self.use_lock], [8, 6, 3, 2, 1])
        await asyncio.sleep(delay)
        with contextlib.suppress(CallError):
            await operation()

    async def keep_session(self, ending: asyncio.Event) -> None:
        """Renews a lease throughout the fault. Its revocation at the end fails if it has expired."""
        with contextlib.suppress(CallError):
            try:
                lease = await self.grant(LONG_TTL if self.may_fail else SESSION_TTL)
            finally:
                self.has_session.set()
            while not ending.is_set():
                await asyncio.sleep(RENEWAL_SECONDS * self.draw.uniform(0.5, 1))
                with contextlib.suppress(CallError):
                    if int((await self.call("lease/keepalive", {"ID": lease})).get("TTL", 0)) <= 0:
                        self.report(EXPIRED, "lease/keepalive", "TTL 0", f"lease {int(lease):x}")
                        return
            await self.revoke(lease)

    async def watch(self) -> None:
        """After an error, which is reported, a new watch continues, so that this member's history is still compared."""
        is_broken = False
        while True:
            self.outcome.requests += not is_broken
            try:
                request = {**EVERYTHING, "start_revision": self.watched.revision + 1}
                async with contextlib.aclosing(self.client.watch(request, self.store.tenant)) as messages:
                    async for message in messages:
                        is_broken = False
                        if wrong := self.watched.extend(Event.of(event["kv"]) for event in message.get("events", [])):
                            self.report(WRONG, "watch", "an event is missing, repeated or out of order", wrong)
            except CallError as error:
                if not is_broken:
                    self.report_error("watch", error)
                is_broken = True
            await asyncio.sleep(0.3)


def revision_of(response: Message) -> int:
    return int(response["header"]["revision"])


class Load:
    """The users of all members. Operations start at random times, whether or not earlier ones have ended."""

    def __init__(self, members: Sequence[Server], stores: Sequence[Store], name: str, rate: float, outcome: Outcome) -> None:
        self.rate = rate
        self.draw = random.Random(f"{outcome.fault} {outcome.fault.seed}")
        self.shared = [Shared(store, f"{name}/") for store in stores]
        # For each member, one user in each store.
        self.users = [[User(member, shared, outcome) for shared in self.shared] for member in members]
        self.bystander = Client(next(member for member in members if member.name != outcome.victim))
        self.ending = asyncio.Event()
        self.operations: list[asyncio.Task[None]] = []
        self.background: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        users = list(itertools.chain(*self.users))
        for user in users:
            self.background.append(asyncio.create_task(user.watch()))
            self.launch(user.keep_session(self.ending))
        for user in users:
            await user.has_session.wait()
        self.launch(self.arrive())
        self.background.append(asyncio.create_task(self.free_locks()))

    def launch(self, operation: Coroutine[None, None, None]) -> None:
        self.operations.append(asyncio.create_task(operation))

    def operate(self, users: Sequence[User], delay: float = 0) -> None:
        self.launch(users[-1 if self.draw.random() < TENANT_SHARE else 0].operate(delay))

    async def arrive(self) -> None:
        while not self.ending.is_set():
            self.operate(self.draw.choice(self.users))
            await asyncio.sleep(self.draw.expovariate(self.rate * len(self.users)))

    @contextlib.asynccontextmanager
    async def surge(self) -> AsyncIterator[None]:
        """A burst of operations, which begins just before the block and ends with it."""
        async def burst() -> None:
            for _ in range(SURGE_OPERATIONS_MAX):
                for users in self.users:
                    self.operate(users, self.draw.uniform(0, 2 * SURGE_INTERVAL_SECONDS))
                await asyncio.sleep(SURGE_INTERVAL_SECONDS)

        task = asyncio.create_task(burst())
        try:
            await asyncio.sleep(SURGE_INTERVAL_SECONDS * self.draw.uniform(1, 4))
            yield
        finally:
            task.cancel()

    async def free_locks(self) -> None:
        """Revokes abandoned leases, so that one failure does not cause many. These calls are not part of the load."""
        while True:
            await asyncio.sleep(0.2)
            for shared in self.shared:
                for lease in list(shared.abandoned):
                    with contextlib.suppress(CallError):
                        await self.bystander.call("lease/revoke", {"ID": lease}, shared.store.tenant)
                        shared.abandoned.discard(lease)

    async def finish(self) -> None:
        """Waits for all operations. The watches stay open."""
        self.ending.set()
        while self.operations:
            await self.operations.pop()
        for shared in self.shared:
            shared.abandoned.clear()

    def timings_beside(self, victim: str) -> list[Timing]:
        """The requests at all other members."""
        return [timing for user in itertools.chain(*self.users) if user.name != victim for timing in user.timings]

    async def close(self) -> None:
        tasks = self.operations + self.background
        for task in tasks:
            task.cancel()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        self.bystander.close()
        for user in itertools.chain(*self.users):
            user.client.close()
        for result in results:
            if isinstance(result, Exception):
                raise result
