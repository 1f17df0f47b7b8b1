"""One cluster of single_faults.py: causes a fault under load, ends it, waits for health, and checks the stores."""
import asyncio
import contextlib
import itertools
import json
import random
import re
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence

from harness.fixtures.async_gateway import CallError, Client, Message
from harness.fixtures.bad_link import Detour
from harness.fixtures.gateway import call, prefix
from harness.fixtures.isolated import IsolatedEtcd, IsolatedMember, start_cluster
from harness.fixtures.members import Server, run
from harness.models.single_fault_clients import Load, Shared, User, revision_of
from harness.models.single_fault_ledger import DEPOSED, DIVERGED, DUPLICATE, FAILED, LOST, UNHEALTHY, UNNAMED, WRONG, Event, Outcome, Store
from harness.models.single_fault_plan import Fault
from harness.models.single_fault_recovery import measure
from harness.models.single_fault_sickness import BadLink, Pauses, Sickness
from harness.models.single_fault_spells import Spells

TENANT = "blue"
RECOVERY_SECONDS = 60
# The load continues this long after all members serve again, because a member's return can disturb the others, too.
AFTERMATH_SECONDS = 0.5


class Unhealthy(Exception):
    """The cluster cannot be used for another fault."""


async def ask(member: Server, path: str, request: Mapping[str, object], tenant: str = "") -> Message:
    """A call that is not part of the load."""
    with contextlib.closing(Client(member)) as client:
        try:
            return await client.call(path, request, tenant)
        except CallError as error:
            error.add_note(f"{path} at {member.name}")
            raise


async def term_of(member: Server) -> int:
    return int((await ask(member, "maintenance/status", {}))["raftTerm"])


class Stage:
    """With `plain`, which is "etcd" or "daymark", the cluster has only what both stores have: no replica, tenant or `status`."""

    def __init__(self, binary: str, library: str, directory: str, voters: int, cleanup: contextlib.ExitStack, plain: str = "") -> None:
        self.detour = Detour(cleanup)
        self.plain = plain
        member_type = IsolatedEtcd if plain == "etcd" else IsolatedMember
        self.members = start_cluster(binary, library, directory, voters, 0 if plain else 1, cleanup, member_type)
        self.voters = self.members[:voters]
        first = self.members[0]
        if not plain:
            run([binary, "--endpoints", first.client_url(), "tenant", "create", TENANT, "--open", "--allow-unprotected"])
        tenants = [""] if plain else ["", TENANT]
        self.stores = [Store(tenant, revision_of(call(first, "kv/range", prefix("0/"), tenant))) for tenant in tenants]
        self.ids = {member: call(member, "maintenance/status", {})["header"]["member_id"] for member in self.members}
        self.rounds = itertools.count()
        self.resets = 0

    async def healthy_leader(self) -> IsolatedMember:
        """Waits until all members serve linearizable reads and know the same leader."""
        deadline = time.monotonic() + RECOVERY_SECONDS
        while True:
            for member in self.members:
                if (code := member.running().poll()) is not None:
                    raise Unhealthy(f"{member.name} has ended with {code}")
            try:
                for member, store in itertools.product(self.members, self.stores):
                    await ask(member, "kv/range", prefix("absent"), store.tenant)
                leaders = {(await ask(member, "maintenance/status", {})).get("leader") for member in self.members}
                for member in self.voters:
                    if leaders == {self.ids[member]}:
                        return member
                why = f"the members name the leaders {leaders}"
            except CallError as error:
                why = f"{error.__notes__[0]}: {error}"
            if time.monotonic() > deadline:
                raise Unhealthy(f"after {RECOVERY_SECONDS} s, {why}")
            await asyncio.sleep(0.1)

    async def play(self, fault: Fault, rate: float, is_last: bool) -> Outcome:
        outcome = Outcome(fault)
        draw = random.Random(f"{fault.seed} victim {fault.number}")
        try:
            leader = await self.healthy_leader()
            follower = draw.choice([member for member in self.voters if member is not leader])
            victim = {"leader": leader, "follower": follower, "replica": self.members[-1]}[fault.role]
            outcome.victim = victim.name
            outcome.note(f"{leader.name} leads")
            term = await term_of(leader)
            load = Load(self.members, self.stores, str(next(self.rounds)), rate, outcome)
            try:
                await load.start()
                await asyncio.sleep(fault.delay)
                began = time.monotonic()
                if fault.sickness:
                    await self.sicken(victim, leader, fault.sickness, load, outcome)
                else:
                    for seconds in fault.durations:
                        await self.strike(victim, leader, follower, seconds, load, outcome)
                ended = time.monotonic()
                outcome.note(f"all serve, and {(await self.healthy_leader()).name} leads")
                await asyncio.sleep(AFTERMATH_SECONDS)
                await load.finish()
                outcome.recovery = measure(load.timings_beside(victim.name), began, ended)
                await self.check_leader(leader, term, outcome)
                for shared, users in zip(load.shared, zip(*load.users, strict=True), strict=True):
                    await self.check_leases(shared, outcome)
                    await self.check_history(shared, users, outcome)
            finally:
                await load.close()
            if is_last:
                await self.check_hashes(outcome)
        except Unhealthy as error:
            outcome.add(UNHEALTHY, "cluster", "health", str(error))
        except CallError as error:
            outcome.add(UNHEALTHY, "cluster", "check", str(error), error.__notes__[0])
        return outcome

    def partners(self, victim: IsolatedMember, leader: IsolatedMember) -> list[IsolatedMember]:
        """The members whose connections with the victim carry requests."""
        return [member for member in self.members if member is not victim] if victim is leader else [leader]

    async def sicken(self, victim: IsolatedMember, leader: IsolatedMember, sickness: Sickness, load: Load, outcome: Outcome) -> None:
        """All spells of a sickness. Only the first has a surge, because many would overload the members of a small machine."""
        spells = Spells(self.detour, victim, self.members, self.partners(victim, leader), outcome)
        for number, seconds in enumerate(outcome.fault.durations):
            if number:
                await asyncio.sleep(outcome.fault.respite)
            async with contextlib.AsyncExitStack() as spell:
                async with contextlib.nullcontext() if number else load.surge():
                    outcome.note(f"{outcome.fault.kind} of {victim.name}")
                    await spell.enter_async_context(spells.of(sickness))
                await asyncio.sleep(seconds)
                if not outcome.fault.respite and not self.plain:
                    outcome.findings = await self.findings()
                    outcome.note(f"status: {outcome.findings}")
            outcome.note("ended")

    async def findings(self) -> list[tuple[str, str]]:
        endpoints = ",".join(member.client_url() for member in self.members)
        command = [self.members[0].binary, "status", "-w", "json", "--command-timeout=2s", "--endpoints", endpoints]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False)
        return [(finding["kind"], finding["summary"]) for finding in json.loads(done.stdout)["findings"]]

    async def strike(self, victim: IsolatedMember, leader: IsolatedMember, follower: IsolatedMember, seconds: float, load: Load,
                     outcome: Outcome) -> None:
        """One occurrence of an outage, from its beginning to its end."""
        kind = outcome.fault.kind
        async with load.surge():
            outcome.note(f"{kind} of {victim.name}")
            await self.cause(victim, leader, follower, outcome)
        await asyncio.sleep(seconds)
        match kind:
            case "kill" | "stop":
                victim.spawn(self.voters if victim in self.voters else self.members)
            case "freeze":
                async with load.surge():
                    victim.running().send_signal(signal.SIGCONT)
            case "cut-off":
                await asyncio.to_thread(victim.reconnect)
            case "hung-disk" | "stalls":
                await asyncio.to_thread(victim.volume.thaw)
            case "hung-sync":
                victim.hung_file.unlink()
        outcome.note("ended")
        if kind == "stalls":
            await asyncio.sleep(seconds)

    async def cause(self, victim: IsolatedMember, leader: IsolatedMember, follower: IsolatedMember, outcome: Outcome) -> None:
        match kind := outcome.fault.kind:
            case "kill" | "stop":
                victim.running().send_signal(signal.SIGKILL if kind == "kill" else signal.SIGTERM)
                deadline = time.monotonic() + RECOVERY_SECONDS
                while victim.running().poll() is None:
                    if time.monotonic() > deadline:
                        raise Unhealthy(f"{victim.name} has not ended {RECOVERY_SECONDS} s after the signal")
                    await asyncio.sleep(0.01)
                victim.stop()
            case "freeze":
                victim.running().send_signal(signal.SIGSTOP)
            case "cut-off":
                await asyncio.to_thread(victim.cut_off)
            case "reset":
                self.resets += await asyncio.to_thread(victim.reset_connections, self.partners(victim, leader))
                assert self.resets, "ss has reset no connection: the kernel needs CONFIG_INET_DIAG_DESTROY"
            case "hung-disk" | "stalls":
                await asyncio.to_thread(victim.volume.freeze)
            case "hung-sync":
                victim.hung_file.touch()
            case _:
                assert kind == "transfer", kind
                try:
                    await ask(victim, "maintenance/transfer-leadership", {"targetID": self.ids[follower]})
                except CallError as error:
                    outcome.add(FAILED, victim.name, "maintenance/transfer-leadership", str(error))

    async def check_leader(self, leader: IsolatedMember, term: int, outcome: Outcome) -> None:
        """Only its own sickness may depose a leader. The term also reveals a leader that has lost its office and regained it."""
        successor = await self.healthy_leader()
        outcome.elections = await term_of(successor) - term
        if outcome.elections and outcome.fault.sickness and outcome.victim != leader.name:
            outcome.add(DEPOSED, leader.name, "leadership", f"the sickness of a {outcome.fault.role} has ended the leader's term",
                        f"{leader.name} led in term {term}, and {successor.name} leads in term {term + outcome.elections}")
        # A slow disk and a dead connection harm nobody once the member only follows.
        if outcome.elections and outcome.findings is not None and isinstance(outcome.fault.sickness, BadLink | Pauses):
            words = {word for _, summary in outcome.findings for word in re.findall(r"\w+", summary)}
            if outcome.victim == leader.name and outcome.victim not in words:
                outcome.add(UNNAMED, outcome.victim, "status", "it was replaced as leader", str(outcome.findings))

    async def check_leases(self, shared: Shared, outcome: Outcome) -> None:
        """Only a failed request can have left a lease behind. Revokes those, so that the store comes to rest."""
        member = self.members[0]
        tenant = shared.store.tenant
        # The list of leases is not linearizable by itself.
        await ask(member, "kv/range", prefix("absent"), tenant)
        leases = {lease["ID"] for lease in (await ask(member, "lease/leases", {}, tenant)).get("leases", [])}
        if returned := leases & shared.revoked:
            outcome.add(LOST, member.name, "lease/revoke", "a revoked lease exists", str(returned))
        if len(unknown := leases - shared.granted) > shared.failed_grants:
            outcome.add(DUPLICATE, member.name, "lease/grant", "more leases than grants", str(unknown))
        for lease in leases:
            try:
                await ask(member, "lease/revoke", {"ID": lease}, tenant)
            except CallError as error:
                if "not found" not in str(error):
                    raise

    async def check_history(self, shared: Shared, users: Sequence[User], outcome: Outcome) -> None:
        """All watches have seen the same events, these agree with the responses, and each member has the keys that result."""
        store = shared.store
        revision = revision_of(await ask(self.members[0], "kv/range", prefix("absent"), store.tenant))
        deadline = time.monotonic() + RECOVERY_SECONDS
        while behind := [user.name for user in users if user.watched.revision < revision]:
            if time.monotonic() > deadline:
                raise Unhealthy(f"the watches at {behind} do not reach revision {revision}")
            await asyncio.sleep(0.02)
        histories = [[event for event in user.watched.events if event.revision <= revision] for user in users]
        store.check_writes(histories[0], outcome)
        store.checked_revision = revision
        latest = {event.key: event for event in histories[0] if event.key.startswith(shared.prefix)}
        expected = {event._replace(token=key) for key, event in latest.items() if event.version}
        for member, history in zip(self.members, histories, strict=True):
            if history != histories[0]:
                outcome.add(DIVERGED, member.name, "watch", f"other events than at {users[0].name}",
                            str(sorted(set(history) ^ set(histories[0]))[:4]))
            response = await ask(member, "kv/range", {**prefix(shared.prefix), "keys_only": True, "revision": revision}, store.tenant)
            if difference := expected ^ {Event.of(pair) for pair in response.get("kvs", [])}:
                outcome.add(WRONG, member.name, "kv/range", "the keys differ from the events", str(sorted(difference)[:4]))

    async def check_hashes(self, outcome: Outcome) -> None:
        for store in self.stores:
            request = {"revision": store.checked_revision}
            hashes = {member.name: (await ask(member, "maintenance/hashkv", request, store.tenant))["hash"] for member in self.members}
            if len(set(hashes.values())) > 1:
                outcome.add(DIVERGED, "cluster", "maintenance/hashkv", "the hashes differ", f"tenant {store.tenant!r}: {hashes}")
