"""Makes a member of single_faults.py sick for one spell, which is an uninterrupted period of a sickness."""
import asyncio
import contextlib
import random
import signal
from collections.abc import AsyncIterator, Sequence

from harness.fixtures.bad_link import Detour, Direction
from harness.fixtures.isolated import IsolatedMember, drop_connection
from harness.models.single_fault_ledger import Outcome
from harness.models.single_fault_sickness import BadLink, DeadConnection, Pauses, Sickness, SlowDisk


class Spells:
    """Causes the spells of one fault. `partners` are the members whose connections with the victim may die."""

    def __init__(self, detour: Detour, victim: IsolatedMember, members: Sequence[IsolatedMember], partners: Sequence[IsolatedMember],
                 outcome: Outcome) -> None:
        self.detour = detour
        self.victim = victim
        self.peers = [member for member in members if member is not victim]
        self.partners = partners
        self.outcome = outcome
        self.draw = random.Random(f"{outcome.fault.seed} spells {outcome.fault.number}")

    def of(self, sickness: Sickness) -> contextlib.AbstractAsyncContextManager[None]:
        """The victim is sick during the block."""
        match sickness:
            case BadLink():
                return self.bad_link(sickness)
            case Pauses():
                return self.pauses(sickness)
            case SlowDisk():
                return self.slow_disk(sickness)
            case DeadConnection():
                return self.dead_connection()

    @contextlib.asynccontextmanager
    async def bad_link(self, link: BadLink) -> AsyncIterator[None]:
        outbound = Direction(link.outbound, self.draw)
        inbound = Direction(link.inbound, self.draw)
        paths = {(self.victim.host, peer.host): outbound for peer in self.peers}
        async with self.detour.spoil(paths | {(peer.host, self.victim.host): inbound for peer in self.peers}):
            yield
        self.outcome.note(f"out: {outbound}; in: {inbound}")

    @contextlib.asynccontextmanager
    async def pauses(self, pauses: Pauses) -> AsyncIterator[None]:
        process = self.victim.running()

        async def take_turns() -> None:
            while True:
                process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(pauses.stopped)
                process.send_signal(signal.SIGCONT)
                await asyncio.sleep(pauses.running)

        task = asyncio.create_task(take_turns())
        try:
            yield
        finally:
            task.cancel()
            process.send_signal(signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def slow_disk(self, disk: SlowDisk) -> AsyncIterator[None]:
        self.victim.slow_file.write_text(str(round(disk.sync_seconds * 1e6)))
        try:
            yield
        finally:
            self.victim.slow_file.unlink()

    @contextlib.asynccontextmanager
    async def dead_connection(self) -> AsyncIterator[None]:
        connections = await asyncio.to_thread(self.victim.connections, self.partners)
        # An earlier spell can have ended the last one.
        if not connections:
            self.outcome.note(f"{self.victim.name} has no connection to drop")
            yield
            return
        # Most connections are idle, and nobody would notice their death.
        [ends] = self.draw.choices(list(connections), list(connections.values()))
        await asyncio.to_thread(drop_connection, "-A", ends)
        self.outcome.note(f"dropping the connection between {' and '.join(ends)}, which has carried {connections[ends]} "
                          f"of the {sum(connections.values())} packets of {len(connections)} connections")
        try:
            yield
        finally:
            await asyncio.to_thread(drop_connection, "-D", ends)
